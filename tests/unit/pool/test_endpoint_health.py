"""What status, events and peers learn of drains, the reuse gate and a pause of saves."""

import pytest

from kvtierd import __version__
from kvtierd.cluster.leadership import ClusterView, LeadershipState
from kvtierd.cluster.peers import wire
from kvtierd.cluster.peers.leader_cache import LeaderCache
from kvtierd.pool import endpoint_events
from kvtierd.pool.controller import PoolController
from kvtierd.pool.drain import PoolDrains
from kvtierd.pool.endpoint_health import BATCH_LIMIT_NOTE, LONG_DRAIN_SECONDS, SAVES_PAUSED_NOTE
from kvtierd.pool.state_machine import PoolView
from tests.support.mentions import InOrder
from tests.support.mocks import mock_of
from tests.support.node_lab import event_kinds, event_messages, join_cluster, make_node, make_pool


class HealthLab:
    """A ready pool whose endpoint answers what the test says."""

    def __init__(self, directory, monkeypatch):
        self.now = 0.0
        monkeypatch.setattr(endpoint_events, "monotonic_seconds", lambda: self.now)
        monkeypatch.setattr(endpoint_events, "unix_seconds", float)
        self.node = make_node(directory)
        keeper = mock_of(PoolController, is_busy=False, view=PoolView("joinable"), doubt="")
        self.pool = make_pool(self.node, keeper, endpoint=self)

    async def status(self):
        return self.answer

    async def sample(self, after_seconds=2.0, **answer):
        """Returns the problems and the notes."""
        self.now += after_seconds
        self.answer = {"version": __version__, "gate": {"on": True}} | answer
        await self.pool.refresh()
        return [problem.text for problem in self.pool.problems([])], self.pool.notes()


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return HealthLab(tmp_path, monkeypatch)


async def test_a_drain_is_a_note_until_it_lasts_and_names_its_action(lab):
    assert await lab.sample(drains=0) == ([], [])
    assert await lab.sample(drains=1, draining_seconds=19) == ([], [InOrder("miss", "another node")])
    lasting = {"drains": 1, "draining_seconds": LONG_DRAIN_SECONDS}
    assert await lab.sample(**lasting) == ([InOrder("missed", "restart endpoint")], [])
    lab.pool.drains = mock_of(PoolDrains, actions=["a purge"])
    assert await lab.sample(**lasting) == ([InOrder("missed", "for a purge")], [])


async def test_a_gate_that_has_turned_itself_off_is_a_problem_and_makes_a_crash_purge(lab):
    assert await lab.sample(gate={"on": False}) == ([], [])
    for _ in range(2):
        problems, _notes = await lab.sample(gate={"on": False, "off_reason": "opcode 99"})
    assert problems == [InOrder("opcode 99", "restart endpoint", "reuse_gate = false")]
    assert event_kinds(lab.node) == [problem.code for problem in lab.pool.problems([])] == ["tier.gate-off"]
    assert lab.pool.why_crash_purges() == InOrder("opcode 99")


async def test_a_busy_gate_is_a_note_that_names_the_master_and_blames_no_provider(lab):
    master = f"the master {lab.node.membership.name}"
    assert await lab.sample(gate={"on": True, "load": 0.49}) == ([], [])
    assert await lab.sample(gate={"on": True, "load": 0.5}) == ([], [InOrder(master, "half busy")])
    _, notes = await lab.sample(gate={"on": True, "load": 0.95, "outdated_lists": 97})
    assert notes == [
        InOrder(master, "full", "turns itself off"),
        InOrder("97 providers", "that thread is behind"),
    ]
    _, notes = await lab.sample(gate={"on": True, "load": 0.1, "outdated_lists": 1})
    assert notes == [InOrder("1 provider", "not confirmed in time")]


async def test_a_gate_that_has_stepped_aside_says_how_it_comes_back(lab):
    problems, notes = await lab.sample(gate={"off_reason": "full", "was_overloaded": True, "load": 0.6})
    master = f"the master {lab.node.membership.name}"
    assert (problems, notes) == ([InOrder("empties the pool", master, "restart endpoint", "only that")], [])
    assert lab.pool.why_crash_purges() == InOrder("turned itself off")


async def test_a_master_without_disks_says_that_its_batches_are_too_large_for_other_nodes(lab):
    lab.node.plan = lab.node.plan.model_copy(update={"memcache_version": "1.3.0"})
    assert await lab.sample(gate={"on": True}) == ([], [])
    assert await lab.sample(gate={"on": True, "has_seen_ssds": True}) == ([], [BATCH_LIMIT_NOTE])


async def test_peers_hear_of_a_doubt_so_that_the_next_master_purges(lab):
    lab.pool.controller.doubt = "a late save"
    assert lab.pool.why_crash_purges() == "a late save"


async def test_single_refusals_are_events_at_a_limited_rate_and_no_problem(lab):
    for refused in range(1, 5):
        assert await lab.sample(20, gate={"refused_saves": refused}) == ([], [])
    assert event_messages(lab.node, "tier.saves-refused") == [InOrder("1 save"), InOrder("3 saves")]


async def test_refusals_are_a_problem_while_they_go_on(lab):
    has_problem = [
        bool((await lab.sample(5, gate={"refused_saves": refused}))[0])
        for refused in (1, 2, 3, 4, 4, 4, 4, 5)
    ]
    assert has_problem == [False, False, False, True, True, True, False, False]


async def test_a_pause_of_saves_is_no_problem(lab):
    assert await lab.sample(saves_paused_seconds=7.5) == ([], [SAVES_PAUSED_NOTE])
    assert lab.pool.saves_paused


async def test_a_follower_shows_what_the_master_publishes(lab):
    view = ClusterView(4, "b", tier_state="joinable", endpoint_problems=("it fails",), saves_paused=True)
    received = wire.view_from_wire(wire.view_to_wire("cluster", view, 1, 0.0))
    cache = mock_of(LeaderCache, newest=received, age_seconds=lambda: 0.5)
    join_cluster(lab.node, LeadershipState("follower", 4, "b"), leader_cache=cache)
    assert await lab.sample() == ([InOrder("on the master b, it fails")], [SAVES_PAUSED_NOTE])


@pytest.mark.parametrize(
    ("changes", "admission", "is_named"),
    [
        ({}, "all", True),
        ({"back": True}, "all", False),
        ({"connected": False}, "all", False),
        ({}, "survivors", False),
    ],
)
async def test_a_client_that_does_not_reconnect_is_named(lab, changes, admission, is_named):
    answer = {"clients": [{"pid": 77, "joined": True, "connected": True} | changes], "admission": admission}
    assert await lab.sample(**answer) == ([], [])
    problems, _notes = await lab.sample(endpoint_events.UNLINKED_SECONDS, **answer)
    assert problems == [InOrder("process 77", "restart that process")] * is_named
