"""Every action: done and seen to work, undone, half done, out of time, cut off; here and on another node."""

import asyncio
import threading
from typing import Any

import pytest

from kvtierd.base.deadline import WaitLimit
from kvtierd.errors import ClusterError
from kvtierd.observe.snapshot import SegmentSnapshot
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, AddedHolder, Adjustments
from kvtierd.policy.executor import ActionOutcome, Executor, action_time_limit
from kvtierd.policy.interface import PartiallyAppliedError, UnitCondition
from kvtierd.policy.pool_sizer import PoolSizer
from kvtierd.policy.proposals import (
    Action,
    AddHolder,
    Advise,
    AttachL3,
    DetachL3,
    Purge,
    Rebalance,
    RemoveHolder,
    ResizeEngine,
    RestartUnit,
    SetThresholds,
)
from kvtierd.settings.policy import PolicySettings
from tests.support.act_lab import GIB, FakeActions, FakeRecord, fault, proposal, use_loop_clock
from tests.support.mentions import InOrder

pytestmark = pytest.mark.usefixtures("virtual_time")

UNIT = "kvtier-pool-added-0"
META = "kvtier-meta-main"
ENGINE = "kvtier-engine-e"
ONE = Adjustments(holders=(AddedHolder(index=0, dram_bytes=4 * GIB),))
HERE, THERE = AddHolder("a", 4 * GIB), AddHolder("b", 4 * GIB)
AWAY = RemoveHolder("b", UNIT, 4 * GIB)
LOWER = SetThresholds(70, 60)
ROLL = RestartUnit(ENGINE, drained=True, rolling=True)


class World:
    """An executor over a node that remembers."""

    def __init__(self) -> None:
        self.actions, self.record = FakeActions(), FakeRecord()
        self.executor = Executor(
            self.actions, PoolSizer(self.actions), self.record, action_time_limit(PolicySettings())
        )

    async def carry_out(self, action: Action) -> ActionOutcome:
        outcome = await self.executor.execute(proposal(action))
        number, state, text = self.record.ended[-1]
        assert (number, state, text) == (len(self.record.begun), outcome.state, outcome.text), (
            "as it is written down"
        )
        assert outcome.text, "something is said of it"
        return outcome

    def grows(self, call: str, by_bytes: int = 4 * GIB) -> None:
        """The pool follows what is done."""

        def react(done: tuple[Any, ...]) -> None:
            pool = self.actions.pool
            assert pool is not None
            assert pool.capacity_bytes is not None
            if done[0] == call:
                self.actions.show(capacity_bytes=pool.capacity_bytes + by_bytes)

        self.actions.react = react

    def with_one(self) -> None:
        self.actions.kept, self.actions.units[UNIT] = ONE, UnitCondition("ready", "1")


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    use_loop_clock(monkeypatch)
    return World()


# -- thresholds


async def test_thresholds_that_the_metaservice_took_over(world: World) -> None:
    world.actions.react = lambda _: world.actions.show(told_thresholds=(70, 60))
    outcome = await world.carry_out(LOWER)
    assert outcome == ActionOutcome("done", InOrder("70/60", "log"))
    assert world.actions.kept.thresholds == (70, 60)
    assert world.record.begun[0][1] == InOrder("64 GiB", "50 %", "90/80")


async def test_thresholds_that_it_refused_are_taken_back(world: World) -> None:
    world.actions.kept = Adjustments(evict_high=85, evict_low=75)
    world.actions.show(log_errors={"config": 3})
    world.actions.react = lambda _: world.actions.show(log_errors={"config": 4})
    outcome = await world.carry_out(LOWER)
    assert outcome == ActionOutcome("undone", InOrder("refused", "70/60"))
    assert world.actions.kept.thresholds == (85, 75)


async def test_refusals_of_before_do_not_count(world: World) -> None:
    world.actions.show(log_errors={"config": 3})
    assert (await world.carry_out(LOWER)).text == InOrder("written", "50 %", "70/60")


async def test_what_its_log_said_before_proves_nothing(world: World) -> None:
    world.actions.show(told_thresholds=(70, 60))
    assert (await world.carry_out(LOWER)).text == InOrder("written", "50 %", "70/60")


async def test_a_pool_that_stays_above_has_not_taken_them(world: World) -> None:
    world.actions.show(used_bytes=60 * GIB)
    outcome = await world.carry_out(LOWER)
    assert (outcome.state, outcome.text == InOrder("94 %")) == ("undone", True)
    assert world.actions.kept == NO_ADJUSTMENTS


async def test_a_pool_that_empties_itself_has_taken_them(world: World) -> None:
    world.actions.show(used_bytes=60 * GIB)
    world.actions.react = lambda _: world.actions.show(used_bytes=40 * GIB)
    assert await world.carry_out(LOWER) == ActionOutcome("done", InOrder("94", "62 %"))


async def test_thresholds_that_cannot_be_taken_back_are_half_done(world: World) -> None:
    def refuse(_: tuple[Any, ...]) -> None:
        world.actions.show(log_errors={"config": 1})
        world.actions.fails["adjust"] = fault("the disk is full")

    world.actions.react = refuse
    outcome = await world.carry_out(LOWER)
    assert outcome.state == "half done"
    assert "refused" in outcome.text
    assert outcome.text == InOrder("rolled back", "the disk is full")


async def test_a_pool_that_cannot_be_seen_proves_nothing(world: World) -> None:
    world.actions.no_snapshot = True
    outcome = await world.carry_out(LOWER)
    assert (outcome.state, "cannot be seen" in outcome.text) == ("done", True)


@pytest.mark.parametrize(("high", "low"), [(60, 60), (60, 70), (100, 50), (50, 0)])
async def test_what_are_no_thresholds_is_not_written(world: World, high: int, low: int) -> None:
    assert (await world.carry_out(SetThresholds(high, low))).state == "failed"
    assert world.actions.calls == []


async def test_a_change_that_is_refused_has_failed(world: World) -> None:
    world.actions.fails["adjust"] = fault("the plan is refused")
    assert await world.carry_out(LOWER) == ActionOutcome(
        "failed", InOrder("the plan is refused", "as it is here")
    )


# -- holders here


async def test_a_holder_that_the_pool_grows_by(world: World) -> None:
    world.grows("adjust")
    assert await world.carry_out(HERE) == ActionOutcome("done", InOrder(UNIT, "on a", "4 GiB", "68 GiB"))
    assert [h.dram_bytes for h in world.actions.kept.holders] == [4 * GIB]


async def test_a_holder_that_the_pool_does_not_grow_by_is_removed(world: World) -> None:
    outcome = await world.carry_out(HERE)
    assert outcome.state == "undone"
    assert outcome.text == InOrder("not grow", "60 s", UNIT, "removed")
    assert (world.actions.kept, world.actions.units) == (NO_ADJUSTMENTS, {})


async def test_a_holder_that_does_not_grow_the_pool_and_does_not_go_is_half_done(world: World) -> None:
    world.actions.fails["stop"] = fault("it did not stop")
    outcome = await world.carry_out(HERE)
    assert outcome.state == "half done"
    assert "did not grow" in outcome.text
    assert "it did not stop" in outcome.text


async def test_a_holder_that_fails_is_undone(world: World) -> None:
    world.actions.starts_as = UnitCondition("failed", reason="no device")
    assert await world.carry_out(HERE) == ActionOutcome("undone", f"{UNIT} has failed (no device)")
    world.actions.fails["stop"] = fault("it did not stop")
    assert (await world.carry_out(HERE)).state == "half done", "it is still there"


async def test_a_pool_without_a_figure_is_said_to_be_unseen(world: World) -> None:
    world.actions.pool = None
    outcome = await world.carry_out(HERE)
    assert outcome == ActionOutcome("done", InOrder(UNIT, "4 GiB", "cannot be seen"))


async def test_a_removed_holder_leaves_a_smaller_pool(world: World) -> None:
    world.with_one()
    world.grows("stop", -4 * GIB)
    outcome = await world.carry_out(RemoveHolder("a", UNIT, 4 * GIB))
    assert outcome == ActionOutcome("done", InOrder(UNIT, "on a", "60 GiB"))
    assert world.record.begun[0][1].endswith("added holders added-0")


async def test_memory_that_is_still_counted_is_half_done(world: World) -> None:
    world.with_one()
    outcome = await world.carry_out(RemoveHolder("a", UNIT, 4 * GIB))
    assert outcome == ActionOutcome("half done", InOrder(UNIT, "MetaService", "memory"))


async def test_a_holder_of_the_settings_is_not_removed(world: World) -> None:
    outcome = await world.carry_out(RemoveHolder("a", "kvtier-pool-0", 4 * GIB))
    assert (outcome.state, world.actions.calls) == ("failed", [])


# -- holders on another node


async def test_a_holder_of_another_node(world: World) -> None:
    world.grows("add there")
    assert await world.carry_out(THERE) == ActionOutcome("done", InOrder(UNIT, "b", "4 GiB", "68 GiB"))
    assert world.actions.calls == [("add there", "b", "add-7", 4 * GIB)]
    world.grows("remove there", -4 * GIB)
    assert await world.carry_out(AWAY) == ActionOutcome("done", InOrder(UNIT, "b", "64 GiB"))
    assert world.actions.calls[1:] == [("remove there", "b", f"remove-7-{UNIT}", UNIT)]


async def test_another_node_that_refuses(world: World) -> None:
    world.actions.fails["add there"] = fault("b is paused by an operator", "act.paused")
    assert await world.carry_out(THERE) == ActionOutcome("failed", InOrder("b is paused", "as it is here"))


@pytest.mark.parametrize("code", ["cluster.unreachable", "cluster.malformed"])
async def test_an_answer_that_is_lost_is_neither_failed_nor_asked_for_again(world: World, code: str) -> None:
    world.actions.fails["add there"] = ClusterError("b cannot be reached", why="no answer", code=code)
    outcome = await world.carry_out(THERE)
    assert outcome == ActionOutcome("half done", InOrder("not known", "b cannot be reached", "no answer"))
    assert len(world.actions.calls) == 1


async def test_what_another_node_has_half_done_is_half_done(world: World) -> None:
    world.actions.fails["remove there"] = ClusterError("it was told to stop", code="act.half-done")
    assert await world.carry_out(AWAY) == ActionOutcome("half done", InOrder("b", "told to stop"))


async def test_a_holder_elsewhere_that_does_not_grow_the_pool(world: World) -> None:
    assert (await world.carry_out(THERE)).state == "undone"
    assert [c[0] for c in world.actions.calls] == ["add there", "remove there"]
    world.actions.fails["remove there"] = fault("this node is not the master any more")
    outcome = await world.carry_out(THERE)
    assert outcome.state == "half done"
    assert outcome.text == InOrder("removed", "not the master")


# -- rebalance


def rebalance(world: World) -> None:
    """Grows by the new one, shrinks by the old one."""
    world.with_one()

    def react(done: tuple[Any, ...]) -> None:
        world.actions.show(capacity_bytes=(68 if done[0] == "add there" else 64) * GIB)

    world.actions.react = react


async def test_a_rebalance_adds_first(world: World) -> None:
    rebalance(world)
    outcome = await world.carry_out(Rebalance(THERE, RemoveHolder("a", UNIT, 4 * GIB)))
    assert outcome.state == "done"
    assert [c[0] for c in world.actions.calls] == ["add there", "stop", "adjust"]
    assert outcome.text == (InOrder(UNIT, "b", "4 GiB", "68 GiB", UNIT, "on a", "64 GiB"))


async def test_nothing_is_removed_when_nothing_could_be_added(world: World) -> None:
    rebalance(world)
    world.actions.fails["add there"] = fault("no room")
    assert (await world.carry_out(Rebalance(THERE, RemoveHolder("a", UNIT, 4 * GIB)))).state == "failed"
    assert UNIT in world.actions.units


async def test_a_rebalance_whose_old_holder_stays_is_half_done(world: World) -> None:
    rebalance(world)
    world.actions.fails["stop"] = fault("it did not stop")
    outcome = await world.carry_out(Rebalance(THERE, RemoveHolder("a", UNIT, 4 * GIB)))
    assert outcome.state == "half done"
    assert f"but {UNIT} is not gone" in outcome.text


# -- units


async def test_a_restart_ends_as_the_queue_says(world: World) -> None:
    assert await world.carry_out(RestartUnit(META)) == ActionOutcome("done", "ready again")
    assert world.actions.calls == [("restart", META, "why not")]
    world.actions.fails["restart"] = PartiallyAppliedError("it does not come back")
    assert await world.carry_out(ROLL) == ActionOutcome("half done", "it does not come back")


# -- L3 and purge


@pytest.mark.parametrize(("action", "on"), [(DetachL3(ENGINE), False), (AttachL3(ENGINE), True)])
async def test_l3_is_switched(world: World, action: Action, on: bool) -> None:
    assert await world.carry_out(action) == ActionOutcome("done", "as was wanted")
    assert world.actions.calls == [("l3", ENGINE, on)]
    world.actions.fails["l3"] = fault("the engine was busy all the time")
    assert (await world.carry_out(action)).state == "failed"


async def test_a_purge_that_emptied_the_pool(world: World) -> None:
    world.actions.react = lambda _: world.actions.show(stored_keys=3)
    assert await world.carry_out(Purge()) == ActionOutcome("done", InOrder("1.5 s", "1000 keys"))


async def test_a_purge_after_which_the_keys_are_there_is_half_done(world: World) -> None:
    assert await world.carry_out(Purge()) == ActionOutcome("half done", InOrder("purge", "keys"))
    world.actions.fails["purge"] = fault("the MetaService refused")
    assert (await world.carry_out(Purge())).state == "failed"


# -- bounds


@pytest.mark.parametrize(
    ("action", "call"),
    [
        (LOWER, "adjust"),
        (THERE, "add there"),
        (AWAY, "remove there"),
        (DetachL3(ENGINE), "l3"),
        (Purge(), "purge"),
    ],
)
async def test_what_hangs_is_ended_and_said_to_be_half_done(world: World, action: Action, call: str) -> None:
    world.executor.limit = WaitLimit(5.0, follows_starts=True)
    world.actions.hangs.add(call)
    assert await world.carry_out(action) == ActionOutcome("half done", InOrder("5 s"))


async def test_a_holder_that_is_out_of_time_is_undone_before_it_is_said(world: World) -> None:
    world.executor.limit = WaitLimit(5.0, follows_starts=True)
    world.actions.starts_as = UnitCondition("planned")
    assert not (await world.carry_out(HERE)).ok
    assert world.actions.kept == NO_ADJUSTMENTS


@pytest.mark.slow
@pytest.mark.parametrize(("written", "succeeds"), [({}, True), ({"deadline": "900s"}, False)])
async def test_only_a_written_deadline_ends_the_start_of_a_holder(world, written, succeeds):
    world.executor.limit = action_time_limit(PolicySettings(**written))
    actions = world.actions
    actions.no_snapshot = True
    actions.starts_as = UnitCondition("starting", "1")
    ready = {"kvtier-pool-added-0": UnitCondition("ready", "1")}
    asyncio.get_running_loop().call_later(1000, actions.units.update, ready)
    assert (await world.carry_out(HERE)).ok is succeeds


async def test_a_daemon_that_ends_writes_down_what_it_leaves(world: World) -> None:
    world.actions.hangs.add("purge")
    acting = asyncio.ensure_future(world.executor.execute(proposal(Purge())))
    await asyncio.sleep(0.03)
    acting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await acting
    assert world.record.ended == [(1, "half done", "kvtierd was stopped meanwhile")]


async def test_a_fault_of_ours_has_an_end_in_the_record(world: World) -> None:
    world.actions.fails["purge"] = ZeroDivisionError("by zero")  # type: ignore[assignment]
    assert await world.carry_out(Purge()) == ActionOutcome(
        "half done", InOrder("internal", "ZeroDivisionError", "by zero")
    )


async def test_a_record_on_a_disk_that_hangs_does_not_hang_the_loop(world: World) -> None:
    loop_thread, threads = threading.get_ident(), []
    for name in ("begin", "end"):
        write = getattr(world.record, name)
        setattr(
            world.record, name,
            lambda *a, _write=write, **k: (threads.append(threading.get_ident()), _write(*a, **k))[1],
        )  # fmt: skip
    await world.carry_out(Purge())
    assert len(threads) == 2
    assert loop_thread not in threads


async def test_advice_is_not_carried_out(world: World) -> None:
    assert (await world.carry_out(Advise("buy more memory"))).state == "failed"


async def test_unknown_use_is_not_no_use(world: World) -> None:
    world.actions.show(used_bytes=None)
    await world.carry_out(DetachL3(ENGINE))
    assert world.record.begun[0][1] == InOrder("64 GiB", "unknown")


@pytest.mark.parametrize("node", ["a", "b"])
@pytest.mark.parametrize(("joined_gib", "state"), [(8, "done"), (0, "undone")])
async def test_a_larger_engine_counts_once_its_memory_is_in_the_pool(world, node, joined_gib, state):
    actions = world.actions
    unit = "kvtier-engine-x"
    actions.units[unit] = UnitCondition("ready", "1")
    actions.show(segments=(SegmentSnapshot("s", "DRAM", 0, joined_gib * GIB, 0, node=node, unit=unit),))
    outcome = await world.carry_out(ResizeEngine(node, unit, 4 * GIB, 8 * GIB))
    restarts = [call for call in actions.calls if call[0] == ("restart" if node == "a" else "resize there")]
    assert (outcome.state, len(restarts)) == (state, 1 if joined_gib else 2)
