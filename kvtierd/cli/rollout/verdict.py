"""PURE: the verdict of ``apply --wait``, the checks that it follows from, and their limits."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Sequence
from typing import Final

CLIENTS_CHECK: Final = "clients"  # the name of the check


class RolloutVerdict(enum.StrEnum):
    """What ``apply --wait`` concludes about a change."""

    GOOD = "good"
    BAD = "bad"
    UNPROVEN = "unproven"
    READY = "ready"
    UNCHANGED = "unchanged"


class RolloutResult(enum.StrEnum):
    """The result of one criterion."""

    PASS = "pass"  # noqa: S105 - not a password
    FAIL = "fail"
    UNKNOWN = "unknown"


@dataclasses.dataclass(frozen=True, slots=True)
class Thresholds:
    """The options of ``apply --wait``. Rates are 0 to 1, and their changes are differences."""

    timeout_seconds: float
    window_seconds: float
    warmup_seconds: float
    min_requests: int
    max_failure_increase: float
    max_ttft_ratio: float
    max_hit_rate_drop: float
    timeout_follows_starts: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class RolloutCheck:
    """One criterion and its result. ``name`` is stable, ``detail`` is for people."""

    name: str
    result: RolloutResult
    detail: str
    before: float | None = None
    after: float | None = None
    limit: float | None = None


def verdict_of(
    checks: Sequence[RolloutCheck], passed: RolloutVerdict = RolloutVerdict.GOOD
) -> RolloutVerdict:
    """Returns BAD if a check has failed, else UNPROVEN if a check is unknown, else ``passed``."""
    results = {check.result for check in checks}
    if RolloutResult.FAIL in results:
        return RolloutVerdict.BAD
    return RolloutVerdict.UNPROVEN if RolloutResult.UNKNOWN in results else passed
