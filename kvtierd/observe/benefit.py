"""PURE: what the pool does for one engine. Part of recorded snapshots: do not rename the fields."""

import dataclasses
from typing import Final

VERDICTS: Final = ("pays", "neutral", "harms", "unknown")


@dataclasses.dataclass(frozen=True, slots=True)
class Benefit:
    """A verdict and its figures. Savings are seconds of TTFT, negative for a loss; ``None`` is unknown.

    Attributes:
        verdict: One of ``VERDICTS``.
        reason: Why it is unknown; a key of ``report.REASONS``.
        hit_saving_seconds: The mean of a request with a hit, against a miss of like length.
        hit_share: The share of requests with a hit.
        net_saving_seconds: The mean of all requests, lookups included. In a saturated engine, of engine time.
        miss_cost_seconds: How much longer a miss takes than without L3; until L3 was off, the time of its lookup.
        error_seconds, pairs: Uncertainty and number of comparisons of the net saving.
        saved_ratio: Seconds saved per second.
        min_load_tokens: Shorter loads lose time, longer ones save it.
        min_load_setting: The engine's setting for that, or "".
        method: How the net saving was found; a key of ``report.METHODS``.
    """

    verdict: str = "unknown"
    reason: str = ""
    hit_saving_seconds: float | None = None
    hit_share: float | None = None
    net_saving_seconds: float | None = None
    miss_cost_seconds: float | None = None
    error_seconds: float | None = None
    pairs: int = 0
    saved_ratio: float | None = None
    min_load_tokens: int | None = None
    min_load_setting: str = ""
    method: str = ""
