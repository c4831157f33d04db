"""What a user or a peer gets from the steps of the daemon's round, and from their order.

``tests/round_steps`` shows that each of these tests fails without its step.
"""

import asyncio
import dataclasses
from unittest import mock

import pytest

from kvtierd.base.http import fetch_text
from kvtierd.base.sockets import listeners_on
from kvtierd.base.state_formats import HISTORY, MAINTENANCE
from kvtierd.cluster.leadership import LeadershipState
from kvtierd.cluster.membership import Membership
from kvtierd.cluster.peers.facts import Incident, NodeFacts, PlacedEngine
from kvtierd.cluster.peers.marks import MaintenanceMark
from kvtierd.endpoint.control import EndpointControl
from kvtierd.engines.drain import DrainResult
from kvtierd.gateway.workers import Confirmation
from kvtierd.node.history.entries import Entry
from kvtierd.node.history.reading import read_history
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import PlanState
from kvtierd.plan.gateway import GatewayPlan, Worker
from kvtierd.plan.inventory import Disk, Npu
from kvtierd.plan.model import HugepagePlan, KeyPlan, PoolPlan, SsdDisk, SsdPlan
from kvtierd.pool.client_recovery import PoolClient
from kvtierd.pool.failover import switchover
from kvtierd.pool.link import PoolLink
from kvtierd.pool.state_machine import PoolView
from kvtierd.revisions.signature import sign_revision
from kvtierd.settings.copies import load_and_copy
from kvtierd.workload.demo import free_ports
from tests.support.fake_kernel import MIB2, FakeKernel
from tests.support.mentions import InOrder
from tests.support.mocks import mock_of
from tests.support.node_lab import event_kinds, unit_spec
from tests.support.waiting import until
from tests.unit.daemon.round_lab import FOLLOWER, open_labs
from tests.unit.revisions.revision_lab import make_revision

pytestmark = pytest.mark.slow

ENGINE = unit_spec("kvtier-engine-one")
SECOND_ENGINE = unit_spec("kvtier-engine-two")
POOL_USER = unit_spec("kvtier-engine-one", uses_pool=True)
HOLDER = unit_spec("kvtier-pool-0")
META = unit_spec("kvtier-meta-main")
INCIDENT = Incident(plugin="", weights="", cause="a failed load on b", number=1, opened_by="b")


@pytest.fixture
async def make_lab(tmp_path, monkeypatch):
    async with open_labs(tmp_path, monkeypatch) as make:
        yield make


# -- without a plan


async def test_without_a_plan_an_adopted_unit_can_be_stopped(make_lab):
    lab = make_lab()
    await lab.adopt(ENGINE)
    lab.node.supervisor.request_stop(ENGINE.id)
    await lab.run_until(lambda: not lab.backend.pid(ENGINE.id))


async def test_without_a_plan_a_restart_that_cannot_be_made_gets_its_answer(make_lab):
    lab = make_lab()
    await lab.adopt(ENGINE)
    restart = lab.node.queue_restart(Restart(ENGINE.id, "settings", "changed"))
    lab.node.supervisor.request_stop(ENGINE.id)
    await lab.run_until(lambda: restart.state == "dropped")


def accept_settings(lab):
    lab.node.settings_file.write_text('[pool]\ndram = "1GiB"\n')
    _, lab.node.settings_copies = load_and_copy(lab.node.settings_file)
    accepted = Entry(at_unix_seconds=0, digest="accepted", files=lab.node.settings_copies)
    lab.node.history.settings = lab.node.history.settings.with_accepted(accepted, {})


def stored_good_settings(lab):
    """Returns the entries that ``kvtierctl rollback`` can return to."""
    return read_history(lab.node.state_dir, lab.node.settings_file).good


async def test_a_witness_keeps_its_settings_for_a_rollback(make_lab):
    lab = make_lab(witness=True)
    accept_settings(lab)
    await lab.run_until(lambda: stored_good_settings(lab))


# -- units and their restarts


async def test_a_planned_unit_starts(make_lab):
    lab = make_lab()
    lab.plan(ENGINE)
    await lab.run_until(lambda: lab.backend.pid(ENGINE.id))


async def test_an_engine_that_has_started_without_the_pool_is_a_problem(make_lab, monkeypatch):
    monkeypatch.setattr("kvtierd.engines.pool_wait.pool_wait_seconds", lambda *_: 0.0)
    monkeypatch.setattr("kvtierd.engines.pool_wait.action_after_wait", lambda *_, **__: "join")
    lab = make_lab()
    lab.plan(unit_spec(ENGINE.id, uses_pool=True, after=(HOLDER.id,)))
    await lab.run_until(lambda: lab.state(ENGINE.id) == "degraded")
    assert InOrder(ENGINE.id, "without the pool") in (await lab.status()).problems


async def test_settings_are_kept_for_a_rollback_once_their_units_are_ready(make_lab):
    lab = make_lab()
    accept_settings(lab)
    lab.plan(HOLDER)
    await lab.run_until_ready()
    await lab.round()
    assert not lab.daemon.parts.settings_recorder.history.good, (
        "the lab has no MetaService, so its pool is down"
    )
    with mock.patch.object(PoolLink, "pool_view", PoolView("joinable", ())):
        await lab.run_until(lambda: stored_good_settings(lab))
    assert lab.state(HOLDER.id) == "ready"


async def restart_automatically(lab, spec):
    await lab.run_until_ready()
    restart = lab.node.queue_restart(Restart(spec.id, "policy", "a rule has asked", drain=False))
    await lab.run_until(lambda: restart.state == "done")


async def test_a_queued_restart_replaces_the_process(make_lab):
    lab = make_lab()
    await lab.adopt(HOLDER)
    before = lab.backend.pid(HOLDER.id)
    lab.plan(HOLDER)
    await restart_automatically(lab, HOLDER)
    assert lab.backend.pid(HOLDER.id) not in {None, before}


async def test_the_next_daemon_shows_the_restarts_of_the_last_one(make_lab):
    lab = make_lab()
    lab.plan(HOLDER)
    await restart_automatically(lab, HOLDER)
    successor = make_lab()
    await successor.adopt()
    successor.plan(HOLDER)
    await successor.run_until_ready()
    assert [unit.automatic_restarts for unit in (await successor.status()).units] == [1]


async def test_an_engine_whose_weights_change_during_its_start_is_restarted(make_lab, tmp_path):
    weights = tmp_path / "model" / "model.bin"
    weights.parent.mkdir()
    weights.write_text("old")
    lab = make_lab()
    lab.plan(unit_spec(ENGINE.id, kv_keys=KeyPlan(weights=(str(weights.parent),))))
    lab.backend.may_start.clear()
    await lab.run_until(lambda: lab.backend.starting)
    weights.write_text("new")
    lab.backend.may_start.set()
    first_pid = await until(lambda: lab.backend.pid(ENGINE.id))
    await lab.run_until_ready()
    assert lab.backend.pid(ENGINE.id) != first_pid


# -- the host


async def test_a_holder_starts_once_its_disk_has_been_checked(make_lab, monkeypatch):
    disk = Disk(name="/dev/scripted", path="/dev/scripted", identity="one", size_bytes=1 << 40, ours=True)
    monkeypatch.setattr("kvtierd.pool.ssd.monitor.inspect_disk", mock.AsyncMock(return_value=disk))
    monkeypatch.setattr("kvtierd.pool.ssd.monitor.is_same_disk", lambda *_: True)
    planned = SsdDisk(name=disk.name, path=disk.path, identity=disk.identity, unit=HOLDER.id)
    lab = make_lab()
    lab.plan(unit_spec(HOLDER.id, disks=(disk.path,)), ssd=SsdPlan(disks=(planned,)))
    await lab.run_until_ready()


async def test_a_card_that_fails_while_nothing_starts_is_a_problem(make_lab, monkeypatch):
    listing = ((Npu(device=3, card=1, health="Critical"),), [], (), None)
    monkeypatch.setattr("kvtierd.observe.host.read_npus", mock.AsyncMock(return_value=listing))
    lab = make_lab()
    lab.plan(emulated=False, series="A3")
    await lab.run_until(lambda: "card.unhealthy" in event_kinds(lab.node))
    assert any("device 3 has health Critical" in problem for problem in (await lab.status()).problems)


async def test_a_pool_outside_its_hugepages_is_named(make_lab, monkeypatch, tmp_path):
    kernel = FakeKernel(tmp_path / "root")
    kernel.write(MIB2, None, 512)
    monkeypatch.setattr("kvtierd.pool.memory.HugepageFiles", lambda: kernel)
    lab = make_lab()
    await lab.adopt(HOLDER)
    joined = {
        HOLDER.id: PoolClient(HOLDER.id, lab.backend.units[HOLDER.id].instance, holder=True, linked=True)
    }
    lab.daemon.parts.pool.recovery.clients = joined
    monkeypatch.setattr("kvtierd.pool.clients.watch.find_clients", mock.AsyncMock(return_value=joined))
    hugepages = HugepagePlan(page_size_bytes=MIB2, pages=512)
    lab.plan(HOLDER, pool=PoolPlan(capacity_bytes=512 * MIB2), hugepages=hugepages)
    await lab.run_until(lambda: "hugepages.unused" in event_kinds(lab.node))


async def test_metrics_are_served(make_lab):
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    lab = make_lab(observe={"exporter": address})
    lab.plan(HOLDER)
    await lab.run_until(lambda: listeners_on([port]))
    assert "kvtier" in await fetch_text(f"http://{address}/metrics")


# -- the cluster


async def test_a_follower_ends_the_metaservice_that_it_still_runs(make_lab, monkeypatch):
    monkeypatch.setattr(Membership, "leadership", LeadershipState("follower", 1, "b"))
    lab = make_lab(cluster=FOLLOWER)
    await lab.adopt(META)
    lab.plan(META, master="b")
    await lab.run_until(lambda: not lab.backend.pid(META.id))


async def test_an_engine_that_a_peer_expects_here_is_missed(make_lab):
    lab = make_lab(cluster=FOLLOWER)
    lab.plan(master="b")
    lab.hear(NodeFacts("b", placed_engines=(PlacedEngine(ENGINE.id, ("a", "b")),)))
    await lab.round()
    assert InOrder("lacks engine-one") in (await lab.status()).notes


@pytest.mark.parametrize("has_plan", [True, False])
async def test_a_mark_of_maintenance_outlives_the_daemon_that_has_heard_it(make_lab, has_plan):
    lab = make_lab(cluster=FOLLOWER)
    lab.plan(master="b")
    if not has_plan:
        lab.node.set_plan(None)
    mark = MaintenanceMark("b", 1, True, 5.0, "ann@b")
    lab.hear(NodeFacts("b", marks=(mark,)))
    await lab.run_until((lab.node.state_dir / MAINTENANCE.name).exists)
    assert make_lab(cluster=FOLLOWER).node.membership.marks == {"b": mark}


@pytest.mark.parametrize("has_plan", [True, False])
async def test_a_new_daemon_goes_on_with_the_stored_revision(make_lab, has_plan):
    node = make_lab(cluster=FOLLOWER).node
    signed = sign_revision(
        make_revision(1, cluster=node.settings.cluster.name), lambda _: b"checked when it came"
    )
    (node.state_dir / HISTORY.name).write_bytes(
        HISTORY.encode({"revisions": {"entries": [{"number": 1, "signed": signed.model_dump()}]}})
    )
    lab = make_lab(cluster=FOLLOWER)
    lab.plan(master="b")
    lab.node.plan_state = PlanState.COMPLETE
    if not has_plan:
        lab.node.set_plan(None)
    await lab.run_until(lambda: list(lab.daemon.parts.revisions.problems()))
    (problem,) = lab.daemon.parts.revisions.problems()
    assert (problem.code, problem.cause) == ("revision.differs", "this host does not allow revisions")


async def test_no_unit_starts_while_a_switchover_holds_the_calls(make_lab, monkeypatch):
    monkeypatch.setattr(switchover, "HOLD_SECONDS", 3600.0)
    monkeypatch.setattr(switchover, "MAX_ROUND_DELAY_SECONDS", 3600.0)
    monkeypatch.setattr(Membership, "is_known_master", lambda *_: True)
    lab = make_lab(cluster=FOLLOWER)
    await lab.adopt(HOLDER)  # on a follower, the first member of the pool would wait for the master
    lab.plan(HOLDER, ENGINE, master="b")

    async def take(step):
        with mock.patch.object(lab.daemon.parts.pool, "endpoint", mock_of(EndpointControl)):
            await lab.daemon.parts.switchover.take_step("b", 1, step, "a")

    await take(switchover.Step.HOLD)
    looping = asyncio.create_task(lab.run_until(lambda: lab.backend.starting))
    await asyncio.wait([looping], timeout=1.0)  # real time: a start takes a few rounds of 20 ms
    started_during_the_hold = set(lab.backend.starting)
    await take(switchover.Step.RELEASE)
    await looping
    assert started_during_the_hold == set()


def open_incidents(lab):
    """Returns the open incidents that the node's next heartbeat reports."""
    return [incident for incident in lab.daemon.parts.facts().incidents if not incident.healed]


@pytest.mark.parametrize("starts", ["after", "before"])
async def test_only_an_engine_that_ran_before_a_healing_has_missed_it(make_lab, starts):
    """The later process appears while the supervisor's step waits for its samples of the other unit."""
    lab = make_lab(cluster=FOLLOWER)
    await lab.adopt(HOLDER)
    lab.plan(HOLDER, POOL_USER, master="b")
    lab.backend.may_start.clear()
    await lab.run_until(lambda: lab.backend.starting)
    lab.backend.may_start.set()
    if starts == "before":
        await lab.run_until_ready()
    lab.hear(NodeFacts("b", incidents=(dataclasses.replace(INCIDENT, healed=True),)))
    await lab.round()
    assert lab.node.view(POOL_USER.id).pid
    assert bool(open_incidents(lab)) == (starts == "before")


async def test_peers_hear_that_a_suspect_has_ended_in_the_round_that_finds_it(make_lab):
    lab = make_lab(cluster=FOLLOWER)
    await lab.adopt(POOL_USER)
    lab.plan(POOL_USER, master="b")
    lab.hear(NodeFacts("b", incidents=(INCIDENT,)))
    await lab.run_until(lambda: any(incident.suspects for incident in open_incidents(lab)))
    lab.backend.end(POOL_USER.id)
    await lab.run_until(lambda: lab.node.view(POOL_USER.id).pid is None)
    assert [incident.suspects for incident in open_incidents(lab)] == [{}]


# -- gateways


class FakeGateway:
    """The gateway on node ``host``. It routes to the workers that are reported as in, until it ``lags``."""

    def __init__(self, lab, host):
        self.reports = []
        self.routed = {}
        self.lags = False
        self._host = host
        workers = {
            spec.id: Worker(id=f"a/{spec.name}", url=f"http://{spec.name}.invalid")
            for spec in (ENGINE, SECOND_ENGINE)
        }
        self.plan = GatewayPlan(driver="smg", nodes=(host,), workers=workers)
        lab.daemon.parts.gateway._deliver_report = self._deliver

    async def _deliver(self, name, report):
        if name != self._host:
            return Confirmation(running=False)
        self.reports.append(report)
        listed = {entry.worker.id for entry in report.engines if entry.listing == "in"}
        self.routed = dict.fromkeys(listed & self.routed.keys() if self.lags else listed, 0)
        return Confirmation(routed=self.routed)


async def test_the_last_routed_engine_stays_until_the_gateway_routes_to_its_restarted_twin(
    make_lab, monkeypatch
):
    monkeypatch.setattr("kvtierd.gateway.membership.CONFIRM_SECONDS", 3600.0)
    monkeypatch.setattr("kvtierd.gateway.membership.drain", mock.AsyncMock(return_value=DrainResult(0.0, 0)))
    lab = make_lab()
    gateway = FakeGateway(lab, "a")
    lab.plan(ENGINE, SECOND_ENGINE, gateway=gateway.plan)
    await lab.run_until(lambda: len(gateway.routed) == 2)
    gateway.lags = True
    old_pid = lab.backend.pid(ENGINE.id)
    lab.node.queue_restart(Restart(ENGINE.id, "operator", "asked"))
    second = lab.node.queue_restart(Restart(SECOND_ENGINE.id, "operator", "asked"))
    await lab.run_until(lambda: lab.backend.pid(ENGINE.id) != old_pid and lab.state(ENGINE.id) == "ready")
    assert (second.state, len(gateway.routed)) == ("waiting", 1)
    gateway.lags = False
    await lab.run_until(lambda: second.state == "done")


async def test_a_renamed_engine_is_routed_to_until_its_turn(make_lab, monkeypatch):
    monkeypatch.setattr("kvtierd.gateway.membership.drain", mock.AsyncMock(return_value=DrainResult(0.0, 0)))
    monkeypatch.setattr("kvtierd.rollout.renames.is_single_engine_node", lambda _: False)
    lab = make_lab()
    gateway = FakeGateway(lab, "a")
    lab.plan(ENGINE, gateway=gateway.plan)
    await lab.run_until(
        lambda: gateway.routed and lab.daemon.parts.attempts.record.get_or_empty(ENGINE.id).good
    )
    workers = {SECOND_ENGINE.id: gateway.plan.workers[SECOND_ENGINE.id]}
    lab.plan(SECOND_ENGINE, gateway=gateway.plan.model_copy(update={"workers": workers}))
    assert ENGINE.id in lab.node.plan.gateway.workers
    await lab.run_until(lambda: lab.backend.pid(SECOND_ENGINE.id))
    assert lab.backend.pid(ENGINE.id) is None
