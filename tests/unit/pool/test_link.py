"""What the daemon makes of an endpoint that does not reach the MetaService of a ready pool."""

import pytest

from kvtierd.plan.units import META_ID
from kvtierd.pool import link
from kvtierd.pool.controller import PoolController
from kvtierd.pool.state_machine import PoolView
from tests.support.mocks import mock_of
from tests.support.node_lab import make_node, make_pool

LOCAL = {"meta": "127.0.0.1:5001"}
IGNORED = "it is silent"


class LinkLab:
    def __init__(self, directory, monkeypatch):
        self.now = 0.0
        monkeypatch.setattr(link, "monotonic_seconds", lambda: self.now)
        self.node = make_node(directory, META_ID)
        keeper = mock_of(PoolController, is_busy=False, view=PoolView("joinable"))
        self.pool = make_pool(self.node, keeper, endpoint=self)

    async def status(self):
        return self.answer

    async def run(self, seconds, error, target=LOCAL):
        backend = {"reachable": error is None, "last_error": error, "handshake_timed_out": error == IGNORED}
        self.answer = {"target": target, "backend": backend}
        await self.pool.refresh()
        self.now += seconds
        await self.pool.refresh()


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return LinkLab(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("error", "target", "hung_seconds"),
    [(IGNORED, LOCAL, 10), (IGNORED, {"peer": "b"}, 0), ("Connection refused", LOCAL, 0)],
)
async def test_a_lasting_gap_is_a_problem_and_only_a_local_silence_is_a_hang(
    lab, error, target, hung_seconds
):
    await lab.run(100, None, target)
    await lab.run(9, error, target)
    assert lab.pool.problems([]) == []

    await lab.run(1, error, target)
    (problem,) = lab.pool.problems([])
    assert problem.code == "tier.unreached"
    assert error in problem.text
    assert lab.pool.ignored_handshakes_seconds == hung_seconds

    await lab.run(100, None, target)
    assert (lab.pool.problems([]), lab.pool.ignored_handshakes_seconds) == ([], 0)


@pytest.mark.parametrize(
    ("state", "code"), [("down", "tier.down"), ("meta_up", "tier.not-ready"), ("pool_ready", "tier.closed")]
)
def test_a_pool_that_takes_no_clients_is_a_problem_unless_the_operator_has_stopped_it(tmp_path, state, code):
    node = make_node(tmp_path, META_ID, "kvtier-engine-a")
    pool = make_pool(node, mock_of(PoolController, is_busy=False, view=PoolView(state)))
    assert [problem.code for problem in pool.problems(node.supervisor.views())] == [code]
    for unit in (META_ID, "kvtier-engine-a"):
        node.supervisor.show(unit, "stopped", pid=None)
        assert pool.problems(node.supervisor.views()) == []


async def test_a_new_meta_service_does_not_inherit_the_hang(lab):
    await lab.run(40, IGNORED)
    lab.node.supervisor.show(META_ID, run="2")
    await lab.run(1, IGNORED)
    assert lab.pool.ignored_handshakes_seconds == 1


async def test_a_replay_is_no_hang(lab):
    lab.pool.controller.is_busy = True
    await lab.run(40, IGNORED)
    assert lab.pool.ignored_handshakes_seconds == 0
