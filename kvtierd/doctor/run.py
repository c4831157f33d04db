"""Runs checks concurrently, with a deadline for each and one for all. A check that crashes is ``unknown``."""

import asyncio
import dataclasses
import inspect
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from kvtierd.base.foreign import DeadlineCalls, describe_exception
from kvtierd.base.secrets.redact import redact
from kvtierd.checks import (
    CHECK_SECONDS,
    CannotTellError,
    Check,
    CheckContext,
    NotApplicable,
    Outcome,
    Severity,
    absent,
    fail,
    units_at_fault,
    unknown,
)
from kvtierd.doctor.own_use import OwnUseUnknownError
from kvtierd.doctor.registry import built_in_checks
from kvtierd.errors import PluginError

ALL_SECONDS: Final = 9.0
NO_SETTINGS: Final = unknown("not checked, since the settings cannot be used", "see the check settings.valid")
PAGE: Final = "docs/checks.md"
PLUGIN_PAGE: Final = "docs/plugins.md#checks-for-doctor"


@dataclasses.dataclass(frozen=True, slots=True)
class CheckResult:
    """A check and what it found."""

    check: Check
    outcome: Outcome

    @property
    def severity(self) -> Severity:
        return self.outcome.severity

    @property
    def from_plugin(self) -> bool:
        """Whether a plugin added the check, which then has no row in docs/checks.md."""
        return all(check.id != self.check.id for check in built_in_checks())

    def as_dict(self) -> dict[str, Any]:
        """Returns the documented JSON: id, group, severity, title, found, why, fix, doc."""
        return {
            "id": self.check.id,
            "group": self.check.group,
            "severity": self.severity,
            "title": self.check.title,
            "found": self.outcome.found,
            "why": self.check.why,
            "fix": self.outcome.fix or self.check.fix,
            "doc": PLUGIN_PAGE if self.from_plugin else f"{PAGE}#{doc_anchor(self.check.id)}",
        }


def doc_anchor(check_id: str) -> str:
    """Returns the anchor of the check's row in docs/checks.md: the id without its dot."""
    return check_id.replace(".", "")


async def run_checks(
    context: CheckContext, checks: Iterable[Check], *, all_seconds: float = ALL_SECONDS
) -> tuple[CheckResult, ...]:
    """Runs the checks concurrently, and returns their redacted results in order, within ``all_seconds``.

    A check that raises or is late has the outcome unknown.
    """
    calls = DeadlineCalls()
    chosen = tuple(checks)
    deadline = asyncio.get_running_loop().time() + all_seconds
    tasks = [asyncio.create_task(_run_one_check(context, check, calls, deadline)) for check in chosen]
    outcomes = await asyncio.gather(*tasks)
    if context.settings_problems:  # only the settings could tell whether a check applies
        outcomes = [NO_SETTINGS if isinstance(o, NotApplicable) else o for o in outcomes]
    return tuple(CheckResult(check, _redact_outcome(o)) for check, o in zip(chosen, outcomes, strict=True))


def _redact_outcome(outcome: Outcome) -> Outcome:
    redacted_text = redact(outcome.found)
    fix = redact(outcome.fix)
    units = units_at_fault(outcome)
    return fail(redacted_text, fix, units=units) if units else Outcome(outcome.severity, redacted_text, fix)


async def _run_one_check(
    context: CheckContext, check: Check, calls: DeadlineCalls, deadline: float
) -> Outcome:
    """Runs the check, unless it does not apply, and returns its outcome; unknown after an error or a timeout.

    A check does not apply if its ``unless`` gives a reason, or if it is of the group memcache and the settings have no
    pool.
    """
    if check.group == "memcache" and context.settings is not None and not context.settings.has_pool:
        return absent("the settings have no [pool]")
    loop = asyncio.get_running_loop()
    seconds = max(0.0, min(CHECK_SECONDS, deadline - loop.time()))
    ends = loop.time() + seconds
    try:
        # In threads: a file of a broken driver or a dead network mount can block the reader.
        if check.unless is not None:
            reason = await calls.ask(f"{check.id} unless", partial(check.unless, context), seconds=seconds)
            if reason:
                return absent(reason)
        if inspect.iscoroutinefunction(check.examine):
            async with asyncio.timeout_at(ends):
                outcome = await check.examine(context)
        else:
            run_check = partial(check.examine, context)
            outcome = await calls.ask(check.id, run_check, seconds=max(0.0, ends - loop.time()))
    except OwnUseUnknownError as error:
        return unknown(str(error), error.FIX)
    except CannotTellError as error:
        return unknown(str(error))
    except (TimeoutError, PluginError) as error:
        hung = isinstance(error, TimeoutError) or error.stable_code == "plugin.hangs"
        return unknown(f"no answer within {seconds:.0f} s" if hung else describe_exception(error))
    except Exception as error:  # noqa: BLE001 - whatever a check does, the others are shown
        return unknown(f"the check itself failed: {describe_exception(error)}")
    if not isinstance(outcome, Outcome):
        return unknown(f"the check itself failed: it answered {type(outcome).__name__}")
    return outcome
