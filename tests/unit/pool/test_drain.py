"""Who is asked for which step of a drain, and what happens when one cannot take it."""

import asyncio
import functools
import os

import pytest

from kvtierd.cluster.leadership import LeadershipState
from kvtierd.cluster.peers.facts import PoolDrain
from kvtierd.cluster.peers.link import PeerLink
from kvtierd.errors import ClusterError, UnitError
from kvtierd.memcache.rest_replies import Segment
from kvtierd.plan.units import META_ID
from kvtierd.pool import drain
from kvtierd.pool.client_recovery import MetaServiceState
from kvtierd.pool.clients.watch import ClientWatcher
from kvtierd.pool.endpoint_events import EndpointEvents
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.state_machine import PoolView
from tests.support.mocks import mock_of
from tests.support.node_lab import event_kinds, join_cluster, make_node, make_pool, unit_spec

pytestmark = pytest.mark.usefixtures("virtual_time")
ENGINE = unit_spec("engine-e", on_failed_load="recomputes")


class Lab:
    """Node a, whose engine holds rank 3. It stands in for endpoint and keeper too. ``steps`` has each node's."""

    path = ""
    is_busy = False
    begin_seconds = 0.0
    view = PoolView("joinable")

    def __init__(self, directory):
        self.steps = {name: [] for name in "abc"}
        self.unreachable = ""
        self.row = {"pid": os.getpid(), "rank": 3, "provider": True, "connected": True, "joined": True}
        self.answer = {"drains": 0, "clients": [self.row]}
        self.segments = []
        self.node = make_node(directory, ENGINE, META_ID)
        self.node.supervisor.show(ENGINE.id, pid=os.getpid())
        self.pool = make_pool(self.node, keeper=self, endpoint=self)

    def follow_b(self):
        links = {name: mock_of(PeerLink, drain_pool=functools.partial(self.at_peer, name)) for name in "bc"}
        join_cluster(self.node, LeadershipState("follower", 4, "b"), links=links)

    async def at_peer(self, name, step, *_):
        self.steps[name].append(step)
        if name == self.unreachable:
            raise ClusterError("no answer")

    async def status(self):
        return self.answer

    async def begin_drain(self, _name, seconds):
        await asyncio.sleep(self.begin_seconds)
        self.expires_at = asyncio.get_running_loop().time() + seconds
        self.steps["a"].append("begin")

    async def wait_drained(self):
        self.steps["a"].append("wait")

    async def end_drain(self, _name):
        self.steps["a"].append("end")

    async def set_recomputing(self, pids):
        self.steps["a"].append(pids)

    async def close(self):
        pass

    async def fetch_pool(self):
        return self

    async def stop(self, spec=ENGINE, error=None):
        async with self.pool.drains.drain_while_leaving(spec, 30.0):
            for steps in self.steps.values():
                steps.append("STOP")
            if error is not None:
                raise error
        await asyncio.sleep(0.1)
        return [" ".join(steps) for steps in self.steps.values()]


@pytest.fixture
def lab(tmp_path, monkeypatch):
    made = Lab(tmp_path)
    monkeypatch.setattr(drain, "EndpointControl", lambda _path: made)
    return made


@pytest.mark.parametrize("spec", [ENGINE, unit_spec("endpoint-main")], ids=["engine", "endpoint"])
async def test_all_nodes_drain_until_the_master_has_forgotten_the_memory(lab, spec):
    lab.follow_b()
    assert await lab.stop(spec) == [
        "begin wait STOP end",
        "begin wait STOP forget end",
        "begin wait STOP end",
    ]


@pytest.mark.parametrize("client", [{"provider": False}, {"stranded": True}], ids=["no-memory", "fenced"])
async def test_a_stop_that_takes_no_blocks_away_does_not_wait(lab, client):
    lab.follow_b()
    lab.row |= client
    assert await lab.stop() == ["STOP"] * 3


@pytest.mark.parametrize(("unreachable", "events"), [("c", []), ("b", ["tier.drain-failed"])])
async def test_only_a_master_that_does_not_drain_is_reported(lab, unreachable, events):
    lab.follow_b()
    lab.unreachable = unreachable
    assert (await lab.stop())[0] == "begin wait STOP end"
    assert "wait" not in lab.steps[unreachable]
    assert lab.steps[unreachable][-1] == "end"
    assert event_kinds(lab.node) == events


async def test_the_drain_for_an_endpoint_lasts_until_its_clients_are_back(lab):
    lab.follow_b()
    lab.answer["survivors"] = {"expected": 1, "back": 0}
    await lab.stop(unit_spec("endpoint-main"))
    assert "end" not in lab.steps["b"]
    lab.answer["survivors"]["back"] = 1
    await asyncio.sleep(1)
    assert lab.steps["b"][-1] == "end"


@pytest.mark.parametrize(
    ("error", "last_step"), [(UnitError("refused"), "end"), (asyncio.CancelledError(), "STOP")]
)
async def test_a_failed_stop_ends_its_drain_but_one_that_outlives_the_daemon_does_not(lab, error, last_step):
    with pytest.raises(type(error)):
        await lab.stop(error=error)
    assert lab.steps["a"][-1] == last_step


async def test_a_drain_is_short_and_renewed_for_as_long_as_its_action_lasts(lab):
    loop = asyncio.get_running_loop()
    async with lab.pool.drains.drain_at_master("a purge"):
        for _ in range(100):
            assert drain.DRAIN_SECONDS < lab.expires_at - loop.time() <= drain.EXPIRY_SECONDS
            await asyncio.sleep(1)
        assert lab.pool.drains.actions == ["a purge"]
    await asyncio.sleep(100)
    assert (lab.steps["a"][-1], lab.pool.drains.actions) == ("end", [])


async def test_peers_are_renewed_too_and_a_cancelled_stop_is_covered_but_not_renewed(lab):
    async def stop_slowly():
        async with lab.pool.drains.drain_while_leaving(ENGINE, 30.0):
            await asyncio.sleep(1000)

    lab.follow_b()
    lab.unreachable = "c"
    stopping = asyncio.create_task(stop_slowly())
    await asyncio.sleep(3.9 * drain.RENEW_SECONDS)
    stopping.cancel()
    assert lab.expires_at - asyncio.get_running_loop().time() >= 30.0 + drain.FORGET_SECONDS
    await asyncio.sleep(100)
    assert [steps.count("begin") for steps in lab.steps.values()] == [4, 4, 4]
    assert lab.pool.drains.actions == []


async def test_no_renewal_arrives_after_the_end(lab):
    async with lab.pool.drains.drain_at_master("a purge"):
        lab.begin_seconds = 2.0
        await asyncio.sleep(drain.RENEW_SECONDS + 1)
    await asyncio.sleep(100)
    assert lab.steps["a"] == ["begin", "wait", "begin", "end"]


@pytest.mark.parametrize("forgets", [True, False])
async def test_lookups_miss_while_the_metaservice_has_the_memory_up_to_a_deadline(lab, forgets):
    lab.segments = [mock_of(Segment, rank=rank, total_bytes=1) for rank in (1, 3)]
    await lab.pool.drains.take_step("end-later", PoolDrain("x", 10.0, (3,)))
    await asyncio.sleep(5)
    assert lab.steps["a"] == []
    if forgets:
        lab.segments.pop()
    await asyncio.sleep(1 if forgets else 6)
    assert lab.steps["a"] == ["end"]
    assert event_kinds(lab.node) == ([] if forgets else ["tier.drain-overdue"])


async def test_at_a_shutdown_the_master_ends_the_drain(lab):
    lab.follow_b()
    await lab.pool.drains.drain_before_shutdown()
    assert lab.steps == {"a": ["begin", "wait"], "b": ["begin", "wait", "end-later"], "c": []}


@pytest.mark.parametrize(
    ("started_as", "pids"), [("recomputes", [os.getpid()]), ("ignores", []), ("unknown", [])]
)
async def test_the_endpoint_learns_what_an_engine_was_started_as(lab, started_as, pids):
    lab.node.supervisor.running_spec = lambda spec: spec.model_copy(update={"on_failed_load": started_as})
    lab.row["recomputes"] = not pids
    lab.pool.status = EndpointStatus.model_validate(lab.answer)
    await ClientWatcher(lab.node, lab.pool, None).sample(lab.node.plan, MetaServiceState(0), 0)
    assert lab.steps["a"] == [pids]


@pytest.mark.parametrize("waiting_loads", [0, 1])
async def test_a_waiting_load_excuses_a_stalled_engine(lab, waiting_loads):
    lab.pool.recovery.meta = MetaServiceState(0, True, True)
    lab.pool.status = EndpointStatus(waiting_loads=waiting_loads)
    assert lab.pool.may_block_calls == bool(waiting_loads)


async def test_each_passed_deadline_is_reported_once(lab):
    overdue = EndpointEvents(lab.node.events)
    for started, loads, drains in ((1, 5, 5), (1, 6, 5), (1, 6, 5), (2, 0, 1)):
        overdue.report_changes(
            EndpointStatus(started_unix_seconds=started, overdue_loads=loads, overdue_drains=drains)
        )
    assert event_kinds(lab.node) == ["tier.load-overdue", "tier.drain-overdue"]
