"""Pre-start checks: a unit that is certain to fail is not started, and its status gives the reason.

All units share the results of one run. While no check has failed, a restart does not wait for the next run:
a MetaService has to be back in a second or two. An inconclusive or slow check does not block a start.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, Literal

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.checks import Check, CheckContext, units_at_fault
from kvtierd.doctor.run import CheckResult, examine

FRESH_SECONDS: Final = 60.0
AGAIN_SECONDS: Final = 5.0
FIRST_SECONDS: Final = 4.0
"""How long a first start waits for the first run."""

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

    @property
    def failed(self) -> tuple[CheckResult, ...]:
        """The checks that failed in the last run."""
        return self._failed

    def begin(self) -> None:
        """Starts the first run early, so that a MetaService needed for a failover does not wait for it."""
        self._refresh(FRESH_SECONDS)

    def problems(self) -> list[str]:
        """One status line for each failed check."""
        return [f"doctor {result.check.id}: {result.outcome.found}" for result in self._failed]

    def blocks(self, kind: str, unit_id: str) -> bool:
        """Whether a check that failed in the last run keeps this unit from starting."""
        return any(_blocks(result, kind, unit_id) for result in self._failed)

    def why_not(self, kind: str, unit_id: str = "") -> str | None:
        """Why this unit may not start now; asks for a new run when the last one is old."""
        if kind not in self._kinds:
            return None
        blocking = [result for result in self._failed if _blocks(result, kind, unit_id)]
        self._refresh(AGAIN_SECONDS if blocking else FRESH_SECONDS)
        if blocking:
            first = blocking[0]
            return f"doctor {first.check.id}: {first.outcome.found} ({first.outcome.fix or first.check.fix})"
        if self._ended_at is None and self._now() - (self._began_at or 0.0) < FIRST_SECONDS:
            return "waits for doctor's checks before the first start"
        return None

    async def close(self) -> None:
        """Cancels a run in progress."""
        await self._job.close()

    def _refresh(self, oldest_seconds: float) -> None:
        if self._began_at is None:
            self._began_at = self._now()
        if self._ended_at is None or self._now() - self._ended_at >= oldest_seconds:
            self._job.start(self._run)

    async def _run(self) -> None:
        examined = await examine(self._make_context(), self._checks)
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


def _blocks(failure: CheckResult, kind: str, unit_id: str) -> bool:
    """Whether a failed check blocks this unit. One that names no units blocks all units of its kinds."""
    if kind not in failure.check.blocks:
        return False
    faulty_units = units_at_fault(failure.outcome)
    return not faulty_units or unit_id in faulty_units
