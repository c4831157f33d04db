"""PURE: the verdict of ``apply --wait``, the checks that it follows from, and their limits."""

import dataclasses
import enum
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvtierd.control.v1 import control_pb2 as pb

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

    def why_invalid(self) -> str | None:
        """Returns why a change cannot be judged by these limits, or ``None``."""
        for name, value in dataclasses.asdict(self).items():
            if not 0 <= value < math.inf:
                return f"{name} must be a number that is not negative"
        return "the window must be 0, or at least 1 second" if 0 < self.window_seconds < 1 else None


@dataclasses.dataclass(frozen=True, slots=True)
class RolloutCheck:
    """One criterion and its result. ``name`` is stable, ``detail`` is for people, and ``model`` is "" for all."""

    name: str
    result: RolloutResult
    detail: str
    before: float | None = None
    after: float | None = None
    limit: float | None = None
    model: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class ChangeJudgement:
    """The verdict on a change, its checks, and what the apply has done. No verdict follows from ``warnings``."""

    verdict: RolloutVerdict
    checks: list[RolloutCheck]
    reply: pb.ReloadReply
    warnings: tuple[str, ...] = ()

    @property
    def why(self) -> str:
        """The checks that make the verdict "bad" or "unproven"; "" for any other."""
        decisive = RolloutResult.FAIL if self.verdict == RolloutVerdict.BAD else RolloutResult.UNKNOWN
        return "; ".join(f"{check.name}: {check.detail}" for check in self.checks if check.result == decisive)


def verdict_of(
    checks: Sequence[RolloutCheck], passed: RolloutVerdict = RolloutVerdict.GOOD
) -> RolloutVerdict:
    """Returns BAD if a check has failed, else UNPROVEN if a check is unknown, else ``passed``."""
    results = {check.result for check in checks}
    if RolloutResult.FAIL in results:
        return RolloutVerdict.BAD
    return RolloutVerdict.UNPROVEN if RolloutResult.UNKNOWN in results else passed
