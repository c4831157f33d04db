"""What actions do to a node: by the operators' ways, each bounded."""

import asyncio
import functools
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvtierd.cluster.leadership import LeadershipState
from kvtierd.engines.l3 import L3Control
from kvtierd.errors import ActionError, ClusterError, UnitError
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.host_setup import HugepageState
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, AddedHolder, Adjustments
from kvtierd.plan.model import PoolPlan
from kvtierd.policy import actions as actions_module
from kvtierd.policy.actions import NodeActions
from kvtierd.policy.interface import UnitCondition
from kvtierd.pool.link import PoolLink
from tests.support.act_lab import use_loop_clock
from tests.support.mentions import raises_code
from tests.support.mocks import mock_of
from tests.support.node_lab import (
    change_plan,
    join_cluster,
    make_node,
    unit_spec,
)

pytestmark = pytest.mark.usefixtures("virtual_time")

GIB = 1024**3
UNIT = "kvtier-pool-added-1"
KEPT = Adjustments(
    holders=(AddedHolder(index=1, dram_bytes=2 * GIB), AddedHolder(index=11, dram_bytes=9 * GIB))
)


class FakeServices:
    """The applier, verbs and network that a node's ``actions`` call; they record the calls."""

    def __init__(self, directory: Path) -> None:
        self.node = make_node(directory, adjusted=KEPT)
        self.calls = self.node.supervisor.calls
        units = tuple(map(unit_spec, (UNIT, "kvtier-pool-added-11", "kvtier-pool-0")))
        change_plan(self.node, units=units, pool=PoolPlan(dram_bytes_per_provider=8 * GIB))
        self.go_on = asyncio.Event()
        self.go_on.set()
        self.actions = NodeActions(
            self.node,
            mock_of(SettingsApplier, adjust=self._adjust),
            mock_of(PoolLink, purge=self._purge),
            mock_of(L3Control, switch=self._l3),
            lambda: None,
        )

    async def _adjust(self, change: Any) -> None:
        await self.go_on.wait()
        self.node.adjusted = change(self.node.adjusted)

    async def _l3(self, unit: str, *, on: bool, wait_seconds: float, by: str) -> Any:
        self.calls.append(("l3", unit, on, wait_seconds, by))
        return SimpleNamespace(note="as it is")

    async def _purge(self, by: str) -> Any:
        self.calls.append(("purge", by))
        return 2.5

    async def _change(self, *call: Any, **more: Any) -> tuple[str, int]:
        self.calls.append((*call, more))
        return UNIT, GIB

    def join(self, *, is_master: bool = True) -> None:
        leadership = LeadershipState("master" if is_master else "follower", 4)
        link = SimpleNamespace(change_holders=functools.partial(self._change, "b"))
        join_cluster(self.node, leadership, links={"b": link})

    def view(self, state: str, pid: int | None = None, instance: str | None = "1") -> None:
        self.node.supervisor.show(UNIT, state, instance, pid, "so it is")


@pytest.fixture
async def services(tmp_path: Path) -> FakeServices:
    return FakeServices(tmp_path)


async def test_what_it_says_of_the_node(services: FakeServices) -> None:
    actions = services.actions
    assert (actions.node, actions.adjustments(), actions.hugepage_shortage(), actions.snapshot()) == (
        "a",
        KEPT,
        "",
        None,
    )
    services.node.hugepages = HugepageState(problem="asked 512, got 3\nnode 0: 1\nnode 1: 2")
    assert actions.hugepage_shortage() == "asked 512, got 3"
    assert actions.planned_bytes(UNIT) == 2 * GIB
    assert actions.planned_bytes("kvtier-pool-added-11") == 8 * GIB, "no rank brings more than the plan says"
    assert actions.planned_bytes("kvtier-pool-0") is None, "it was not added"
    change_plan(services.node, units=())
    assert actions.planned_bytes(UNIT) is None, "the plan has left it out"
    services.node.plan = None
    assert (actions.node, actions.planned_bytes(UNIT)) == ("", None)


async def test_a_unit_s_run_counts_only_while_it_runs(services: FakeServices) -> None:
    assert services.actions.unit(UNIT) is None
    services.view("ready", pid=7)
    assert services.actions.unit(UNIT) == UnitCondition("ready", "1", "so it is")
    services.view("stopped")
    assert services.actions.unit(UNIT) == UnitCondition("stopped", None, "so it is")


async def test_a_plan_that_is_being_taken_over_is_taken_over_whole(services: FakeServices) -> None:
    services.go_on.clear()
    adjusting = asyncio.ensure_future(services.actions.adjust(lambda _: NO_ADJUSTMENTS))
    await asyncio.sleep(0)
    adjusting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await adjusting
    services.go_on.set()
    await asyncio.sleep(0.01)
    assert services.node.adjusted == NO_ADJUSTMENTS
    wakes = services.node.supervisor.wakes
    await services.actions.adjust(lambda _: KEPT)
    assert services.node.supervisor.wakes == wakes + 1


async def test_a_stop_waits_until_it_has_ended_and_is_not_the_operator_s(services: FakeServices) -> None:
    services.view("ready", pid=7)
    stopping = asyncio.ensure_future(services.actions.stop_unit(UNIT))
    await asyncio.sleep(0.02)
    assert services.calls == [("stop", UNIT, False)]
    services.view("stopping")
    await asyncio.sleep(0.02)
    assert not stopping.done()
    services.view("stopped")
    await stopping


async def test_a_stop_that_does_not_end_is_given_up(
    services: FakeServices, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_loop_clock(monkeypatch, actions_module)
    services.view("stopping", pid=7)
    with raises_code(UnitError, "unit.stop-late", UNIT):
        await services.actions.stop_unit(UNIT)


async def test_l3_and_purge(services: FakeServices) -> None:
    assert await services.actions.switch_l3("kvtier-engine-e", on=False) == "as it is"
    assert services.calls == [("l3", "kvtier-engine-e", False, actions_module.L3_WAIT_SECONDS, "the policy")]
    assert await services.actions.purge() == 2.5
    assert services.calls[-1] == ("purge", "the policy")


async def test_only_the_master_has_holders_changed_elsewhere(services: FakeServices) -> None:
    services.join(is_master=False)
    with raises_code(ActionError, "act.not-master"):
        await services.actions.change_remote_holder("b", "add-1", "why", add_bytes=GIB)
    services.join()
    with raises_code(ClusterError, "cluster.no-such-node", "c"):
        await services.actions.change_remote_holder("c", "add-1", "why", add_bytes=GIB)
    assert services.calls == []
    assert await services.actions.change_remote_holder("b", "add-1", "why", add_bytes=GIB) == (UNIT, GIB)
    (name, epoch, token, reason, seconds, more) = services.calls[-1]
    assert (name, epoch, reason, seconds) == ("b", 4, "why", actions_module.LONGEST_WAIT_SECONDS)
    assert more == {"add_bytes": GIB, "remove_unit": "", "resize_unit": ""}
    assert token.startswith("4-")
    assert token.endswith("-add-1")


async def test_a_daemon_that_counts_anew_does_not_repeat_an_earlier_one_s_tokens(
    services: FakeServices,
) -> None:
    tokens = set()
    for one in (services, FakeServices(services.node.state_dir)):
        one.join()
        for _ in range(2):
            await one.actions.change_remote_holder("b", "add-1", "why", add_bytes=GIB)
        tokens |= {call[2] for call in one.calls}
    assert len(tokens) == 2
