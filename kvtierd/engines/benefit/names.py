"""The names of verdicts, reasons and methods, as ``Benefit`` holds them. ``report`` puts each into words."""

import enum


class BenefitVerdict(enum.StrEnum):
    """What the pool does for an engine."""

    PAYS = "pays"
    NEUTRAL = "neutral"
    HARMS = "harms"
    UNKNOWN = "unknown"


class BenefitReason(enum.StrEnum):
    """Why there is no verdict."""

    NO_METRICS = "no-metrics"
    FEW_REQUESTS = "few-requests"
    FEW_HITS = "few-hits"
    FEW_MISSES = "few-misses"
    UNLIKE = "unlike"
    NOISY = "noisy"
    BUSY = "busy"
    INCONCLUSIVE = "inconclusive"
    SLOW_BUT_BUSY = "slow-but-busy"


class EstimationMethod(enum.StrEnum):
    """How a saving was estimated. A trial compares with L3 off; the others compare hits with misses."""

    PAIRS = "pairs"
    REGRESSION = "regression"
    SATURATED_REGRESSION = "saturated-regression"
    TRIAL = "trial"
    PAIRED_TRIAL = "paired-trial"
    SATURATED_TRIAL = "saturated-trial"
