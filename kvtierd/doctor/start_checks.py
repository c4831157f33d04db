"""Pre-start checks: a unit that is certain to fail is not started, and its status gives the reason.

All units share the results of one run. While no check has failed, a restart does not wait for the next run:
a MetaService has to be back in a second or two. An inconclusive or slow check does not block a start.
"""

from collections.abc import Callable, Iterable
from typing import Final, Literal

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job
from kvtierd.checks import Check, CheckContext, units_at_fault
from kvtierd.doctor.run import CheckResult, run_checks

RESULT_MAX_AGE_SECONDS: Final = 60.0
RECHECK_FAILED_SECONDS: Final = 5.0
FIRST_RUN_WAIT_SECONDS: Final = 4.0
"""How long a first start waits for the first run."""
CHECK_FAILED: Final = ProblemKind(
    "doctor.failed", "One of doctor's checks fails, and keeps units from starting."
)

EmitEvent = Callable[[Literal["info", "error"], str, str], object]
"""Severity, kind and text of an event."""


class StartChecks:
    """Runs the start-blocking checks in the background and caches their results.

    Args:
        checks: All checks; those without ``blocks`` are left out.
        make_context: Builds a new check context.
        emit: Emits an event when a check starts or stops failing.
        now: A monotonic clock.
    """

    def __init__(
        self,
        checks: Iterable[Check],
        make_context: Callable[[], CheckContext],
        emit: EmitEvent,
        *,
        now: Callable[[], float] = monotonic_seconds,
    ) -> None:
        self._checks = tuple(check for check in checks if check.blocks)
        self._kinds = frozenset(kind for check in self._checks for kind in check.blocks)
        self._make_context = make_context
        self._emit = emit
        self._now = now
        self._failed: tuple[CheckResult, ...] = ()
        self._ended_at: float | None = None
        self._began_at: float | None = None
        self._job = Job("doctor before starts")

    def start_first_run(self) -> None:
        """Starts the first run early, so that a MetaService needed for a failover does not wait for it."""
        self._refresh_if_stale(RESULT_MAX_AGE_SECONDS)

    def problems(self) -> list[Problem]:
        return [_describe_failure(result) for result in self._failed]

    def is_blocked(self, kind: str, unit_id: str) -> bool:
        """Returns whether a check that failed in the last run keeps this unit from starting."""
        return any(_is_unit_blocked(result, kind, unit_id) for result in self._failed)

    def poll_start_blocker(self, kind: str, unit_id: str = "") -> str | None:
        """Returns why this unit may not start now, or ``None``. Starts a new run of the checks if the last is old.

        Besides a failed check, an unfinished first run blocks, for up to ``FIRST_RUN_WAIT_SECONDS``.
        """
        if kind not in self._kinds:
            return None
        blocking = [result for result in self._failed if _is_unit_blocked(result, kind, unit_id)]
        self._refresh_if_stale(RECHECK_FAILED_SECONDS if blocking else RESULT_MAX_AGE_SECONDS)
        if blocking:
            first = blocking[0]
            return f"doctor {first.check.id}: {first.outcome.found} ({first.outcome.fix or first.check.fix})"
        if self._ended_at is None and self._now() - (self._began_at or 0.0) < FIRST_RUN_WAIT_SECONDS:
            return "waits for doctor's checks before the first start"
        return None

    async def close(self) -> None:
        """Cancels a run in progress."""
        await self._job.close()

    def _refresh_if_stale(self, max_age_seconds: float) -> None:
        """Starts a run in the background, unless a run has ended within ``max_age_seconds`` or is under way."""
        if self._began_at is None:
            self._began_at = self._now()
        if self._ended_at is None or self._now() - self._ended_at >= max_age_seconds:
            self._job.start(self._run)

    async def _run(self) -> None:
        """Runs the checks, stores the failures, and emits an event for each check that starts or stops failing."""
        examined = await run_checks(self._make_context(), self._checks)
        failed = tuple(result for result in examined if result.severity == "fail")
        before = {result.check.id for result in self._failed}
        for result in failed:
            if result.check.id not in before:
                fix = result.outcome.fix or result.check.fix
                kinds = ", ".join(sorted(units_at_fault(result.outcome) or result.check.blocks))
                self._emit(
                    "error",
                    "doctor.failed",
                    f"{result.check.id}: {result.outcome.found}; {kinds} not started. Do: {fix}",
                )
        for name in sorted(before - {result.check.id for result in failed}):
            self._emit("info", "doctor.mended", f"{name}: passes again")
        self._failed = failed
        self._ended_at = self._now()


def _describe_failure(result: CheckResult) -> Problem:
    check = result.check
    hint = result.outcome.fix or check.fix
    return CHECK_FAILED(f"doctor {check.id}", cause=result.outcome.found, hint=hint, subject=check.id)


def _is_unit_blocked(failure: CheckResult, kind: str, unit_id: str) -> bool:
    """Returns whether a failed check blocks this unit. A failure that names no units blocks all of its kinds."""
    if kind not in failure.check.blocks:
        return False
    faulty_units = units_at_fault(failure.outcome)
    return not faulty_units or unit_id in faulty_units
