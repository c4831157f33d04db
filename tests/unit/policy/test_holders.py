"""Adding and removing pool holders: ready or undone, and what could not be undone is said."""

import asyncio

import pytest

from kvtierd.cluster.peers.server import HolderChange
from kvtierd.errors import ActionError, KvtierError
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, AddedHolder, Adjustments
from kvtierd.policy.interface import PartiallyAppliedError, UndoneError, UnitCondition
from kvtierd.policy.pool_sizer import ADJUST_SECONDS, HolderRequests, PoolSizer
from tests.support.act_lab import GIB, FakeActions, fault, use_loop_clock
from tests.support.mentions import InOrder, raises_code

pytestmark = pytest.mark.usefixtures("virtual_time")


UNIT = "kvtier-pool-added-0"
ONE = Adjustments(holders=(AddedHolder(index=0, dram_bytes=2 * GIB),))


@pytest.fixture
def actions(monkeypatch: pytest.MonkeyPatch) -> FakeActions:
    use_loop_clock(monkeypatch)
    return FakeActions()


def asked_for(token, add_bytes, remove_unit):
    return HolderChange("m", 1, token, "why not", add_bytes, remove_unit)


def with_one(actions: FakeActions) -> FakeActions:
    actions.kept, actions.units[UNIT] = ONE, UnitCondition("ready", "1")
    return actions


async def test_one_that_is_ready_is_there_with_the_lowest_free_number(actions: FakeActions) -> None:
    holders = PoolSizer(actions)
    assert await holders.add_holder(4 * GIB) == (UNIT, 4 * GIB)
    assert await holders.add_holder(2 * GIB) == ("kvtier-pool-added-1", 2 * GIB)
    await holders.remove_holder(UNIT)
    assert await holders.add_holder(1 * GIB) == (UNIT, 1 * GIB)


async def test_no_room_in_the_plan(actions: FakeActions) -> None:
    actions.room = False
    with pytest.raises(ActionError, match="no room") as raised:
        await PoolSizer(actions).add_holder(GIB)
    assert raised.value.stable_code == "act.no-room"
    assert actions.kept == NO_ADJUSTMENTS


async def test_hugepages_that_cannot_be_had(actions: FakeActions) -> None:
    actions.short = "asked for 512 pages, got 3"
    with raises_code(ActionError, "act.hugepages", actions.short):
        await PoolSizer(actions).add_holder(GIB)
    assert actions.kept == NO_ADJUSTMENTS, "the pages that were had are given back with the plan"
    assert ("stop", UNIT) in actions.calls


@pytest.mark.parametrize(
    ("state", "code", "told"),
    [
        (UnitCondition("failed", reason="no such device"), "act.holder-failed", "has failed"),
        (UnitCondition("backoff", reason="no memory"), "act.holder-late", "did not join within"),
    ],
)
async def test_one_that_does_not_come_up_is_taken_away(
    actions: FakeActions, state: UnitCondition, code: str, told: str
) -> None:
    actions.starts_as = state
    with pytest.raises(ActionError, match=told) as raised:
        await PoolSizer(actions).add_holder(GIB)
    assert (raised.value.stable_code, state.reason in raised.value.why) == (code, True)
    assert (actions.kept, actions.units) == (NO_ADJUSTMENTS, {})
    assert [c[0] for c in actions.calls] == ["adjust", "stop", "adjust"], "stopped before the plan forgets it"


async def test_what_never_became_part_of_the_plan_is_not_taken_away(actions: FakeActions) -> None:
    actions.fails["adjust"] = fault("the plan is refused", "plan.refused")
    with pytest.raises(KvtierError, match="the plan is refused"):
        await PoolSizer(actions).add_holder(GIB)
    assert [c[0] for c in actions.calls] == ["adjust"]


async def test_an_undo_that_does_not_undo_is_half_done(actions: FakeActions) -> None:
    actions.starts_as = UnitCondition("failed", reason="no such device")
    actions.fails["stop"] = fault("it did not stop")
    with raises_code(PartiallyAppliedError, "act.half-done", UNIT, "it did not stop") as raised:
        await PoolSizer(actions).add_holder(GIB)
    assert "no such device" in raised.value.why
    assert actions.kept.holders, "and that is true"


async def test_a_caller_that_gives_up_leaves_nothing(actions: FakeActions) -> None:
    actions.starts_as = UnitCondition("starting", "1")
    adding = asyncio.ensure_future(PoolSizer(actions).add_holder(GIB))
    await asyncio.sleep(0.02)
    assert actions.kept.holders
    adding.cancel()
    with pytest.raises(asyncio.CancelledError):
        await adding
    assert (actions.kept, actions.units) == (NO_ADJUSTMENTS, {})


async def test_a_caller_that_gives_up_while_the_plan_is_taken_over(actions: FakeActions) -> None:
    go_on = asyncio.Event()
    adjust = actions.adjust

    async def slow(change):  # type: ignore[no-untyped-def]
        if not actions.kept.holders:
            await go_on.wait()
        await adjust(change)

    actions.adjust = slow  # type: ignore[method-assign]
    adding = asyncio.ensure_future(PoolSizer(actions).add_holder(GIB))
    await asyncio.sleep(0.02)
    adding.cancel()
    await asyncio.sleep(0.02)
    assert not adding.done(), "what is being applied is waited for, or nobody would undo it"
    go_on.set()
    with pytest.raises(asyncio.CancelledError):
        await adding
    assert actions.kept == NO_ADJUSTMENTS


async def test_a_plan_that_is_never_taken_over_is_not_waited_for_without_end(actions: FakeActions) -> None:
    actions.hangs.add("adjust")
    adding = asyncio.ensure_future(PoolSizer(actions).add_holder(GIB))
    await asyncio.sleep(0.02)
    adding.cancel()
    with pytest.raises(PartiallyAppliedError, match="still being applied"):
        await asyncio.wait_for(adding, ADJUST_SECONDS + 1)


async def test_a_daemon_that_ends_does_not_wait_for_units_that_nobody_stops(actions: FakeActions) -> None:
    actions.starts_as = UnitCondition("starting", "1")
    actions.hangs.add("stop")
    holders = PoolSizer(actions)
    adding = asyncio.ensure_future(holders.add_holder(GIB))
    await asyncio.sleep(0.02)
    holders.closing = True
    adding.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.wait_for(adding, 1.0)
    assert actions.kept.holders, "the next daemon goes on with it"


async def test_only_what_was_added_is_removed(actions: FakeActions) -> None:
    with raises_code(ActionError, "act.not-added", "kvtier-pool-0"):
        await PoolSizer(with_one(actions)).remove_holder("kvtier-pool-0")
    assert actions.calls == []
    assert await PoolSizer(actions).remove_holder(UNIT) == (UNIT, 2 * GIB)
    assert (actions.kept, actions.units) == (NO_ADJUSTMENTS, {})


async def test_one_that_the_plan_left_out_can_be_removed(actions: FakeActions) -> None:
    actions.kept, actions.room = ONE, False
    assert await PoolSizer(actions).remove_holder(UNIT) == (UNIT, 2 * GIB)
    assert actions.kept == NO_ADJUSTMENTS


@pytest.mark.parametrize("call", ["stop", "adjust"])
async def test_a_removal_that_stops_half_way_is_half_done(actions: FakeActions, call: str) -> None:
    with_one(actions).fails[call] = fault("it did not work")
    with raises_code(PartiallyAppliedError, "act.half-done", UNIT, "it did not work"):
        await PoolSizer(actions).remove_holder(UNIT)
    assert actions.kept == ONE


async def test_one_change_at_a_time(actions: FakeActions) -> None:
    actions.starts_as = UnitCondition("planned")
    holders = PoolSizer(actions, join_seconds=0.05)
    first, second = (
        asyncio.ensure_future(holders.add_holder(GIB)),
        asyncio.ensure_future(holders.add_holder(GIB)),
    )
    await asyncio.sleep(0.02)
    assert len(actions.kept.holders) == 1
    await asyncio.gather(first, second, return_exceptions=True)
    assert actions.kept == NO_ADJUSTMENTS


async def test_the_64_numbers_run_out_with_words() -> None:
    full = Adjustments(holders=tuple(AddedHolder(index=i, dram_bytes=1) for i in range(64)))
    with pytest.raises(KvtierError, match="64 pool holders"):
        full.with_holder(1)


# -- what a master asks for


async def test_a_request_that_is_repeated_gets_the_first_answer(actions: FakeActions) -> None:
    said: list[str] = []
    requests = HolderRequests(PoolSizer(actions))
    asked = [requests.execute_once(asked_for("t", GIB, ""), said.append) for _ in range(2)]
    assert await asyncio.gather(*asked) == [(UNIT, GIB), (UNIT, GIB)]
    assert await requests.execute_once(asked_for("t", GIB, ""), said.append) == (UNIT, GIB)
    assert (len(actions.kept.holders), said) == (1, [f"{UNIT} was added (1 GiB)"])
    await requests.execute_once(asked_for("u", 0, UNIT), said.append)
    assert said[1:] == [f"{UNIT} was removed (1 GiB)"]


async def test_a_refusal_is_repeated_too_and_said_once(actions: FakeActions) -> None:
    actions.room, said = False, []
    requests = HolderRequests(PoolSizer(actions))
    for _ in range(2):
        with pytest.raises(ActionError, match="no room"):
            await requests.execute_once(asked_for("t", GIB, ""), said.append)
    assert said == [InOrder("changed nothing", "no room")]


async def test_half_done_is_not_called_undone(actions: FakeActions) -> None:
    said: list[str] = []
    with_one(actions).fails["stop"] = fault("it did not stop")
    with pytest.raises(PartiallyAppliedError):
        await HolderRequests(PoolSizer(actions)).execute_once(asked_for("t", 0, UNIT), said.append)
    assert "is partially applied" in said[0]


async def test_a_caller_that_hangs_up_does_not_stop_it(actions: FakeActions) -> None:
    actions.starts_as = UnitCondition("starting", "1")
    requests = HolderRequests(PoolSizer(actions))
    first = asyncio.ensure_future(requests.execute_once(asked_for("t", GIB, ""), lambda _: None))
    await asyncio.sleep(0.02)
    first.cancel()
    await asyncio.sleep(0.02)
    actions.units[UNIT] = UnitCondition("ready", "1")
    assert await requests.execute_once(asked_for("t", GIB, ""), lambda _: None) == (UNIT, GIB)
    assert len(actions.kept.holders) == 1


async def test_answers_are_not_kept_without_end(actions: FakeActions) -> None:
    requests = HolderRequests(PoolSizer(actions))
    for number in range(HolderRequests.MAX_KEPT + 5):
        await requests.execute_once(asked_for(f"add {number}", GIB, ""), lambda _: None)
        await requests.execute_once(asked_for(f"remove {number}", 0, UNIT), lambda _: None)
    assert len(requests._tasks_by_token) <= HolderRequests.MAX_KEPT
    actions.hangs.add("adjust")
    hanging = [
        asyncio.ensure_future(requests.execute_once(asked_for(f"{n}", GIB, ""), lambda _: None))
        for n in range(HolderRequests.MAX_KEPT)
    ]
    await asyncio.sleep(0.02)
    with raises_code(ActionError, "act.busy"):
        await requests.execute_once(asked_for("one more", GIB, ""), lambda _: None)
    for task in (*hanging, *requests._tasks_by_token.values()):
        task.cancel()
    await asyncio.gather(*hanging, *requests._tasks_by_token.values(), return_exceptions=True)


ENGINE = "kvtier-engine-a"


def with_engine(actions):
    actions.units[ENGINE] = UnitCondition("ready", "1")
    return actions


def steps(actions):
    return [call[0] for call in actions.calls]


async def test_an_engine_is_restarted_after_the_plan_has_its_new_size(actions):
    assert await PoolSizer(with_engine(actions)).resize_engine(ENGINE, 8 * GIB, "why") == (ENGINE, 8 * GIB)
    assert (steps(actions), actions.kept.engine_bytes) == (["adjust", "restart"], {ENGINE: 8 * GIB})


@pytest.mark.parametrize("obstacle", [{"short": "asked for 512 pages, got 3"}, {"room": False}])
async def test_an_engine_is_not_restarted_for_memory_that_it_would_not_get(actions, obstacle):
    vars(with_engine(actions)).update(obstacle)
    with pytest.raises(UndoneError, match="has its old size"):
        await PoolSizer(actions).resize_engine(ENGINE, 8 * GIB, "why")
    assert (steps(actions), actions.kept) == (["adjust", "adjust"], NO_ADJUSTMENTS)


async def test_an_engine_that_fails_with_its_new_size_is_started_with_the_old_one(actions):
    def fail_once(call):
        if steps(actions) == ["adjust", "restart"]:
            actions.units[ENGINE] = UnitCondition("failed")
            raise PartiallyAppliedError("it does not come back")

    with_engine(actions).react = fail_once
    with pytest.raises(UndoneError, match="does not come back"):
        await PoolSizer(actions).resize_engine(ENGINE, 8 * GIB, "why")
    assert (steps(actions), actions.kept) == (["adjust", "restart"] * 2, NO_ADJUSTMENTS)


async def test_an_engine_whose_turn_never_comes_keeps_its_size(actions):
    with_engine(actions).hangs.add("restart")
    with pytest.raises(UndoneError, match="too long"):
        await PoolSizer(actions).resize_engine(ENGINE, 8 * GIB, "why")
    assert (steps(actions), actions.kept) == (["adjust", "restart", "adjust"], NO_ADJUSTMENTS)
