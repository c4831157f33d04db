"""Judges one change of the settings: measures the traffic, has the change applied, waits, and compares."""

import asyncio
import dataclasses
from asyncio import sleep
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.deadline import Deadline, WaitLimit
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import StateError
from kvtierd.rollout.verdict import readiness
from kvtierd.rollout.verdict.change_state import (
    ChangeState,
    NodeReading,
    changed_units,
    has_unit_or_file_changes,
)
from kvtierd.rollout.verdict.checks import (
    ChangeJudgement,
    RolloutCheck,
    RolloutResult,
    RolloutVerdict,
    Thresholds,
    verdict_of,
)
from kvtierd.rollout.verdict.comparison import TrafficComparison, needs_longer_baseline
from kvtierd.rollout.verdict.traffic_checks import BATCHES_PER_WINDOW
from kvtierd.rollout.verdict.window_traffic import Scrape
from kvtierd.traffic.counts import WINDOW_SECONDS

if TYPE_CHECKING:
    from kvtierd.rollout.settings_recorder import SettingsRecorder
    from kvtierd.rollout.verdict.sources import VerdictSources

POLL_SECONDS: Final = 0.5
WATCH_SECONDS: Final = 5.0  # between the looks at the units during a window
DEAD_END_SECONDS: Final = 20.0  # for what ends by itself, such as the start of a gateway on another node
HALT_SECONDS: Final = 6.0  # for a halt to be lifted after a try has served; daemons ask each other every 5 s
# The others prove nothing, so an earlier verdict stands.
RECORDED_VERDICTS: Final = frozenset({RolloutVerdict.GOOD, RolloutVerdict.READY, RolloutVerdict.BAD})


class ChangeJudge:
    """Gives the verdicts on this node's changes, and records them in the settings history."""

    def __init__(self, sources: VerdictSources, recorder: SettingsRecorder) -> None:
        self._sources = sources
        self._recorder = recorder
        self._watches: set[_ChangeWatch] = set()

    def is_judging(self, unit: str) -> bool:
        """Returns whether a change of the unit has been applied, and has no verdict yet."""
        return any(unit in watch.changed_units for watch in self._watches)

    async def judge_change(
        self,
        preview: pb.ReloadReply,
        apply: Callable[[], Awaitable[pb.ReloadReply]],
        limits: Thresholds,
        *,
        retired_names: Sequence[str] = (),
        on_progress: Callable[[str], None],
        is_rollback: bool = False,
    ) -> ChangeJudgement:
        """Measures the traffic if ``preview`` changes something, awaits ``apply``, and returns the verdict.

        It may be cancelled at any await; ``apply`` must shield itself. An error of ``apply`` passes through.

        Args:
            retired_names: The served names that are meant to lose their last engine.
            is_rollback: The settings have run before, so a stopped unit need not try them, and nothing is recorded.
        """
        watch = _ChangeWatch(self._sources, limits, on_progress)
        # The clients of a retired name are meant to fail, so the traffic before is no measure.
        compares_traffic = limits.window_seconds > 0 and not retired_names
        if compares_traffic and has_unit_or_file_changes(preview):
            await watch.measure_baseline()
        reply = await watch.apply(apply)
        change_number = self._recorder.refreshed_history().in_force.id
        if loss := readiness.check_lost_names(reply, retired_names):
            judgement = ChangeJudgement(RolloutVerdict.BAD, [loss], reply)
        else:
            self._watches.add(watch)
            try:
                judgement = await watch.wait_for_verdict(
                    compares_traffic=compares_traffic, is_rollback=is_rollback
                )
            finally:
                self._watches.remove(watch)
        if is_rollback or judgement.verdict not in RECORDED_VERDICTS or not has_unit_or_file_changes(reply):
            return judgement
        return await self._record(judgement, change_number)

    async def _record(self, judgement: ChangeJudgement, change_number: int) -> ChangeJudgement:
        """Saves the verdict in the settings history. Returns the judgement, with a warning if the write has failed."""
        is_bad = judgement.verdict == RolloutVerdict.BAD
        try:
            await self._recorder.update(lambda history: history.with_verdict(change_number, is_bad=is_bad))
        except StateError as error:
            warning = f"the verdict is not saved yet for kvtierctl rollback: {error.message}"
            return dataclasses.replace(judgement, warnings=(*judgement.warnings, warning))
        return judgement


class _ChangeWatch:
    """Follows one change: call ``measure_baseline`` if there is to be one, ``apply`` and ``wait_for_verdict``."""

    def __init__(
        self, sources: VerdictSources, limits: Thresholds, on_progress: Callable[[str], None]
    ) -> None:
        self._sources = sources
        self._limits = limits
        self._on_progress = on_progress
        self._baseline: list[list[Scrape]] = []  # the scrapes of each window
        self._before = NodeReading(pb.StatusReply())
        self._change = pb.ReloadReply()

    @property
    def changed_units(self) -> set[str]:
        return changed_units(self._change)

    async def measure_baseline(self) -> None:
        """Measures one window, or two if requests are few. Does nothing if no engine or gateway runs."""
        reading = self._sources.read()
        if not any(unit.kind in {"engine", "gateway"} and unit.pid for unit in reading.status.units):
            return
        seconds = self._limits.window_seconds
        self._on_progress(f"measuring the traffic before the change for {seconds:g} s")
        last = await self._sources.scrape()
        while True:
            scrapes = [last]
            for deadline in _batch_deadlines(seconds):
                await sleep(max(0.0, deadline - monotonic_seconds()))
                scrapes.append(await self._sources.scrape())
            last = scrapes[-1]
            self._baseline.append(scrapes)
            if not await asyncio.to_thread(needs_longer_baseline, self._baseline, self._limits):
                return
            self._on_progress(f"measuring for another {seconds:g} s, because there were few requests")

    async def apply(self, apply: Callable[[], Awaitable[pb.ReloadReply]]) -> pb.ReloadReply:
        # Read only now, so that what happened to units during the measurement is not blamed on the change.
        self._before = self._sources.read()
        self._change = await apply()
        return self._change

    async def wait_for_verdict(self, *, compares_traffic: bool, is_rollback: bool) -> ChangeJudgement:
        """Waits for the units, and then compares the traffic with the baseline if that is asked for."""
        state, checks = await self._wait_ready()
        if verdict_of(checks) != RolloutVerdict.GOOD:
            return self._conclude(checks)
        if outage := readiness.check_new_outage(state):
            return self._conclude([outage])
        if not is_rollback and (stopped := readiness.check_stopped_units(state)):
            return self._conclude([stopped])
        if not has_unit_or_file_changes(self._change):
            return self._conclude(checks, RolloutVerdict.UNCHANGED)
        comparison = TrafficComparison(state, self._baseline, self._limits)
        if not compares_traffic or comparison.is_empty:
            return self._conclude(checks, RolloutVerdict.READY)
        traffic = await self._compare_traffic(comparison, state.watched)
        if verdict_of(traffic) != RolloutVerdict.BAD:
            await self._wait_while_outage_is_suspected(state)
        if failure := self._find_failure(state.watched):
            return self._conclude([failure])
        if verdict_of(traffic) != RolloutVerdict.BAD:
            _, checks = await self._wait_ready()  # a unit may have become degraded meanwhile
        return self._conclude(checks + traffic)

    def _conclude(
        self, checks: list[RolloutCheck], passed: RolloutVerdict = RolloutVerdict.GOOD
    ) -> ChangeJudgement:
        """Returns the judgement by these checks, whose verdict is ``passed`` if all have passed."""
        state = self._read()
        checks = [readiness.without_false_blame(state, check) for check in checks]
        warnings = tuple(readiness.describe_key_outages(state))
        return ChangeJudgement(verdict_of(checks, passed), checks, self._change, warnings)

    def _read(self) -> ChangeState:
        return ChangeState(self._before, self._change, self._sources.read())

    async def _wait_ready(self) -> tuple[ChangeState, list[RolloutCheck]]:
        """Polls until the checks are decided or a restart is halted, and returns the last state and the checks.

        Also gives up at the timeout, or after ``DEAD_END_SECONDS`` in a dead end.
        """
        limit = WaitLimit(self._limits.timeout_seconds, self._limits.timeout_follows_starts)
        deadline = Deadline(limit, monotonic_seconds())
        dead_end_since: float | None = None
        halted_since: float | None = None
        while True:
            state = self._read()
            now_seconds = monotonic_seconds()
            checks = [readiness.check_units(state)]
            if checks[0].result != RolloutResult.FAIL and (refusal := readiness.check_turned_away(state)):
                return state, [refusal]
            if checks[0].result == RolloutResult.PASS and (routing := readiness.check_routing(state)):
                checks.append(routing)
            last = checks[-1]  # a check is added only when those before it have passed
            if last.result != RolloutResult.UNKNOWN:
                return state, checks
            if (halt := readiness.check_halted_restarts(state)) is None:
                halted_since = None
            elif halted_since is None:
                halted_since = now_seconds
            elif now_seconds - halted_since >= HALT_SECONDS:
                return state, [halt]
            if (why := readiness.find_dead_end(state, last)) is None:
                dead_end_since = None
            elif dead_end_since is None:
                dead_end_since = now_seconds
            elif now_seconds - dead_end_since >= DEAD_END_SECONDS:
                return state, [*checks[:-1], readiness.give_up(state, last, why)]
            if readiness.is_start_pending(state.now.status):
                deadline.extend_for_start(now_seconds)
            if deadline.has_passed(now_seconds):
                detail = f"after {limit.seconds:g} s, {(halt or last).detail}"
                return state, [*checks[:-1], readiness.give_up(state, last, detail)]
            self._on_progress(last.detail)
            await sleep(POLL_SECONDS)

    async def _compare_traffic(
        self, comparison: TrafficComparison, ready: list[pb.Unit]
    ) -> list[RolloutCheck]:
        """Measures windows until the traffic checks are final, and returns the checks.

        If one of the ``ready`` units ends or an outage begins meanwhile, returns only that failed check.
        """
        checks: list[RolloutCheck] = []
        last = await self._sources.scrape()
        is_final = False
        while not is_final:
            pending = "".join(f"; {c.name}: {c.detail}" for c in checks if c.result != RolloutResult.PASS)
            self._on_progress(f"measuring window {comparison.window_count + 1} after the change{pending}")
            scrapes = [last]
            for deadline in _batch_deadlines(self._limits.window_seconds):
                if failure := await self._watch_until(deadline, ready):
                    return [failure]
                scrapes.append(await self._sources.scrape())
            last = scrapes[-1]
            # In a thread, since the exact tests of many models would hold up the daemon's loop.
            checks, is_final = await asyncio.to_thread(comparison.add_window, scrapes)
        return checks

    async def _wait_while_outage_is_suspected(self, state: ChangeState) -> None:
        """Gives the traffic monitor the time to find an outage, which takes longer than a short window."""
        models = None if state.touches_all_models else state.models
        deadline_seconds = monotonic_seconds() + WINDOW_SECONDS
        while self._sources.is_outage_suspected(models) and monotonic_seconds() < deadline_seconds:
            self._on_progress("most requests fail since the change; waiting to see whether that lasts")
            await sleep(POLL_SECONDS)

    async def _watch_until(self, deadline_seconds: float, ready: list[pb.Unit]) -> RolloutCheck | None:
        """Waits for the deadline. Returns early with the check that ``_find_failure`` has found."""
        while (left_seconds := deadline_seconds - monotonic_seconds()) > 0:
            await sleep(min(WATCH_SECONDS, left_seconds))
            if failure := self._find_failure(ready):
                return failure
        return None

    def _find_failure(self, ready: list[pb.Unit]) -> RolloutCheck | None:
        """Returns a failed check if one of these units has ended, or the change turns clients away."""
        state = self._read()
        return (
            readiness.check_crashed_units(ready, state.now.status)
            or readiness.check_new_outage(state)
            or readiness.check_turned_away(state)
        )


def _batch_deadlines(window_seconds: float) -> Iterator[float]:
    """Yields the monotonic times at which the batches of a window end that begins now.

    Skips a time that has passed, except the last, so that slow scrapes do not prolong the window.
    """
    start = monotonic_seconds()
    for batch in range(1, BATCHES_PER_WINDOW):
        deadline = start + window_seconds * batch / BATCHES_PER_WINDOW
        if deadline > monotonic_seconds():
            yield deadline
    yield start + window_seconds
