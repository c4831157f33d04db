"""Starts one unit of a trial, waits until it is ready, and explains a failure by MemCache's first error."""

import asyncio
import time
from collections.abc import Awaitable, Sequence
from typing import Final

from kvtierd.base.secrets.redact import redact
from kvtierd.base.wording import unit_name
from kvtierd.errors import UnitError
from kvtierd.memcache.start_errors import find_start_error
from kvtierd.plan.model import UnitSpec
from kvtierd.trial.planning import with_trial_name
from kvtierd.units.backend import ProcessExit, UnitBackend
from kvtierd.units.crash.diagnosis import diagnose
from kvtierd.units.probes import run_probes

POLL_SECONDS: Final = 0.2
READING_SECONDS: Final = 2.0
MAX_READ_LINES: Final = 10_000
MAX_KEPT_LINES: Final = 200
_GIVEN_UP: Final = ProcessExit(code=None, signal=None, at_unix_seconds=0.0, requested=True)
_UNKNOWN_REMEDY: Final = (
    "run kvtierctl doctor; kvtierctl trial --json has the unit's output, for a bug report"
)


class TrialUnitError(UnitError):
    """A unit of a trial has failed. ``output`` has its last lines, since its log goes with the trial."""

    code = "trial.unit"
    output: tuple[str, ...] = ()


async def finish_despite_cancellation[Result](work: Awaitable[Result]) -> Result:
    """Delays a cancellation until the work has ended, so that the clean-up sees all that the work has made."""
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    finally:
        await asyncio.gather(task, return_exceptions=True)


async def start_unit(backend: UnitBackend, unit: UnitSpec, earlier: Sequence[UnitSpec]) -> None:
    """Starts the unit under its trial name, and waits until its probes pass.

    Raises ``UnitError`` if the start fails or times out, MemCache's versions are unequal, or this or an ``earlier``
    unit ends. Stops nothing.
    """
    renamed = with_trial_name(unit)
    await finish_despite_cancellation(backend.start(renamed))
    readiness = unit.readiness
    # A daemon extends the short deadlines while a start makes progress. A rank's is long enough by itself.
    is_rank = unit.kind in {"pool", "engine"}
    limit_seconds = readiness.deadline_seconds if is_rank else readiness.longest_seconds
    deadline = time.monotonic() + limit_seconds
    next_reading = time.monotonic() + READING_SECONDS
    while True:
        result = await run_probes(
            readiness.probes,
            timeout_seconds=readiness.timeout_seconds,
            has_logged=lambda text: backend.has_logged(renamed.id, text),
        )
        for started in (*earlier, unit):
            await _raise_if_exited(backend, started)
        if result.ok:
            return
        if time.monotonic() > deadline:
            output = await backend.tail(renamed.id, MAX_READ_LINES)
            raise explain_failure(unit, f"was not ready within {limit_seconds:g} s", _GIVEN_UP, output)
        if time.monotonic() > next_reading:
            _check_can_join(unit, await backend.tail(renamed.id, MAX_READ_LINES))
            next_reading = time.monotonic() + READING_SECONDS
        await asyncio.sleep(POLL_SECONDS)


def _check_can_join(unit: UnitSpec, output: Sequence[str]) -> None:
    """Raises ``TrialUnitError`` if the output shows unequal MemCache versions.

    Such a client would retry for minutes in vain. After other errors MemCache may still succeed.
    """
    error = find_start_error(output)
    if error is not None and error.code == "memcache.unequal-versions":
        raise explain_failure(unit, "cannot join the pool", _GIVEN_UP, output)


async def _raise_if_exited(backend: UnitBackend, unit: UnitSpec) -> None:
    trial_id = with_trial_name(unit).id
    process = await backend.find(trial_id)
    if process is not None and process.exit is not None:
        output = await backend.tail(trial_id, MAX_READ_LINES)
        raise explain_failure(unit, f"has failed ({process.exit.describe()})", process.exit, output)


def explain_failure(unit: UnitSpec, outcome: str, end: ProcessExit, output: Sequence[str]) -> TrialUnitError:
    """Returns the error of a failed unit: MemCache's first, or else what the supervisor would name. Pure.

    ``outcome`` follows the unit's name in the message. The error carries the last lines of ``output``, redacted.
    """
    lines = [redact(line) for line in output]
    message = f"{unit_name(unit.id)} {outcome}"
    first = find_start_error(lines)
    if first is None:
        cause = diagnose(unit, end, lines, during_start=True).cause
        error = TrialUnitError(message, why=cause, hint=_UNKNOWN_REMEDY)
    else:
        own_reports = (line for line in lines if line.startswith(("kvtierd-trial: ", "kvtierd-pool: ")))
        error = TrialUnitError(
            f"{message}; its first error: {first.line}",
            why=first.cause or next(own_reports, "").partition(": ")[2],
            hint=first.remedy or _UNKNOWN_REMEDY,
            code=first.code,
        )
    error.output = tuple(lines[-MAX_KEPT_LINES:])
    return error
