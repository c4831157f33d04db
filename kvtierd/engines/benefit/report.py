"""PURE: the verdicts in words, with advice, for ``kvtierctl status``, the status page and the policy."""

import dataclasses
from collections.abc import Mapping
from typing import Final

from kvtierd.base.wording import unit_name
from kvtierd.engines.benefit.names import BenefitReason, BenefitVerdict, EstimationMethod
from kvtierd.observe.benefit import Benefit
from kvtierd.observe.snapshot import EngineSnapshot, Snapshot
from kvtierd.quantities import format_size

# Differences of the hit rate: the least that a larger pool must add, and the most that half the pool may lose.
GROW_GAIN: Final = 0.05
SHRINK_LOSS: Final = 0.01
_TRIAL_ADVICE: Final = "compare with L3 off during usual traffic, for ten minutes to an hour: {off}"
METHODS: Final[dict[str, str]] = {
    EstimationMethod.PAIRS: "a request on average",
    EstimationMethod.REGRESSION: "a request on average, estimated from how TTFT varies with the hits",
    EstimationMethod.SATURATED_REGRESSION: "of engine time a request, estimated from how throughput varies with the hits",
    EstimationMethod.TRIAL: "a request, against L3 off",
    EstimationMethod.PAIRED_TRIAL: "a request, against L3 off",
    EstimationMethod.SATURATED_TRIAL: "of engine time a request, against L3 off",
}
# For each reason, its explanation and the advice.
# ``advise`` fills in ``{unit}`` and ``{off}`` (how to turn L3 off); any other brace in the advice would raise there.
REASONS: Final[dict[str, tuple[str, str]]] = {
    BenefitReason.NO_METRICS: (
        "its metrics lack TTFT or prompt tokens by source",
        "measure with kvtierctl bench compare",
    ),
    BenefitReason.FEW_REQUESTS: ("too few requests so far", "wait for more traffic"),
    BenefitReason.FEW_HITS: (
        "too few requests hit in the pool",
        "if prompts repeat, run kvtierctl verify {unit}",
    ),
    BenefitReason.FEW_MISSES: ("too few requests were computed in full", _TRIAL_ADVICE),
    BenefitReason.UNLIKE: ("too few hits and misses of like length and load", f"wait, or {_TRIAL_ADVICE}"),
    BenefitReason.NOISY: ("the comparisons so far are too few or vary too much", f"wait, or {_TRIAL_ADVICE}"),
    BenefitReason.BUSY: (
        "requests overlap, and the hits' effect does not stand out",
        f"if that lasts for an hour, {_TRIAL_ADVICE}",
    ),
    BenefitReason.INCONCLUSIVE: (
        "against L3 off, the difference is smaller than the traffic's own variation",
        "replay one dataset both ways with kvtierctl bench run, then bench compare",
    ),
    BenefitReason.SLOW_BUT_BUSY: (
        "hits are no faster, but may shorten the queue; only L3 off can show which weighs more",
        _TRIAL_ADVICE,
    ),
}
_HEADLINES: Final[dict[str, str]] = {
    BenefitVerdict.PAYS: "the pool pays",
    BenefitVerdict.NEUTRAL: "the pool makes no difference",
    BenefitVerdict.HARMS: "the pool harms",
}


@dataclasses.dataclass(frozen=True, slots=True)
class BenefitReport:
    """What the pool brings one engine, in figures and in words."""

    unit: str
    benefit: Benefit
    summary: str
    advice: str


def benefit_reports(snapshot: Snapshot) -> list[BenefitReport]:
    """Returns a report for each engine that has a ``Benefit``, even with an unknown verdict."""
    reports = []
    price_bytes = _bytes_per_saved_hour(snapshot)
    curve = snapshot.curve
    # No advice on the size if even the rate of the present size is only a lower bound, or if the rates leave out the hits
    # of an SSD tier.
    hit_rates = curve.by_factor if curve and curve.settled_factor >= 1 and not curve.ssd else {}
    for engine in snapshot.engines:
        if (benefit := engine.benefit) is not None:
            summary = summarize(benefit, price_bytes)
            advice = advise(engine, benefit, hit_rates)
            reports.append(BenefitReport(engine.unit, benefit, summary, advice))
    return reports


def summarize(benefit: Benefit, price_bytes: int | None = None) -> str:
    """Returns one line with the verdict and its figures, or with the reason why there is no verdict.

    ``price_bytes`` is the pool memory that saves an hour of engine time in each hour. It is shown only if the pool
    pays.
    """
    parts = []
    if benefit.verdict not in _HEADLINES:
        explanation, _ = REASONS.get(benefit.reason, REASONS[BenefitReason.NOISY])
        parts.append(explanation)
    if benefit.net_saving_seconds is not None:
        error = _format_seconds(benefit.error_seconds or 0.0)
        parts.append(
            f"{_format_saving(benefit.net_saving_seconds)} (+/- {error}) {METHODS.get(benefit.method, 'a request')}"
        )
    if benefit.hit_saving_seconds is not None:
        parts.append(
            f"a hit {_format_saving(benefit.hit_saving_seconds)} against a miss,"
            f" on {benefit.hit_share or 0:.0%} of the requests"
        )
    if benefit.miss_cost_seconds is not None and benefit.miss_cost_seconds >= 0.001:
        parts.append(
            f"a miss takes {_format_seconds(benefit.miss_cost_seconds)} longer than without the pool"
        )
    if benefit.verdict == BenefitVerdict.PAYS and price_bytes:
        parts.append(f"at this rate, {format_size(price_bytes)} of pool save the time of one busy engine")
    by_trial = benefit.method in {
        EstimationMethod.TRIAL,
        EstimationMethod.PAIRED_TRIAL,
        EstimationMethod.SATURATED_TRIAL,
    }
    if benefit.verdict == BenefitVerdict.PAYS and not by_trial and benefit.miss_cost_seconds is None:
        parts.append("its cost to misses is not measured")
    return f"{_HEADLINES.get(benefit.verdict, 'cannot tell yet whether the pool pays')}: {'; '.join(parts)}"


def advise(engine: EngineSnapshot, benefit: Benefit, hit_rates: Mapping[float, float]) -> str:
    """Returns advice for the operator, or "". ``hit_rates`` are those predicted for multiples of the pool's size."""
    name = engine.unit.removeprefix("kvtier-engine-")
    unit = unit_name(engine.unit)
    how_to_keep_off = f'set args.l3 = "off" for engine {name} and run kvtierctl apply'
    how_to_turn_off = f"kvtierctl l3 detach {unit}" if engine.can_switch_l3 else how_to_keep_off
    if engine.l3_detached or not engine.uses_pool:
        if benefit.verdict in {BenefitVerdict.HARMS, BenefitVerdict.NEUTRAL}:
            return (
                f"to keep L3 off after a restart, remove l3_switch, {how_to_keep_off}"
                if engine.uses_pool
                else ""
            )
        how_to_turn_on = (
            f"kvtierctl l3 attach {unit}" if engine.uses_pool else "remove args.l3 and run kvtierctl apply"
        )
        if benefit.verdict == BenefitVerdict.UNKNOWN and benefit.reason != BenefitReason.INCONCLUSIVE:
            return f"L3 is off; wait for the verdict, or if requests pile up: {how_to_turn_on}"
        return f"L3 is off; to end the comparison: {how_to_turn_on}"
    if benefit.min_load_tokens and benefit.min_load_setting:
        setting = f"{benefit.min_load_setting} = {benefit.min_load_tokens}"
        return f"only long loads save time: set {setting} for engine {name} and run kvtierctl apply"
    if benefit.verdict == BenefitVerdict.HARMS:
        return f"serve without the pool: {how_to_turn_off}"
    if benefit.verdict == BenefitVerdict.NEUTRAL:
        return f"it may still raise throughput (kvtierctl bench compare); if not: {how_to_turn_off}"
    if benefit.verdict != BenefitVerdict.PAYS:
        _, advice = REASONS.get(benefit.reason, REASONS[BenefitReason.NOISY])
        return advice.format(unit=unit, off=how_to_turn_off)
    return _size_advice(hit_rates)


def _size_advice(hit_rates: Mapping[float, float]) -> str:
    """Returns advice to grow or shrink the pool, or "". ``hit_rates`` are by multiple of the present size."""
    if (current_rate := hit_rates.get(1)) is None:
        return ""
    for factor in (2, 4):
        if hit_rates.get(factor, 0) - current_rate >= GROW_GAIN:
            return f"grow: {factor} times [pool] dram would hit {hit_rates[factor]:.0%} instead of {current_rate:.0%}"
    if 0.5 in hit_rates and current_rate - hit_rates[0.5] <= SHRINK_LOSS:
        return f"shrink: half of [pool] dram would still hit {hit_rates[0.5]:.0%}"
    return ""


def _bytes_per_saved_hour(snapshot: Snapshot) -> int | None:
    """Returns the bytes of pool that save an hour of engine time in each hour, or ``None``.

    The figure is known only if all engines that share the pool are on this node, have a verdict, and save time in sum.
    """
    ratios = [engine.benefit.saved_ratio for engine in snapshot.engines if engine.benefit]
    saved = sum(ratio or 0.0 for ratio in ratios)
    if snapshot.pool is None or snapshot.engines_elsewhere or None in ratios or saved <= 0:
        return None
    # ``saved`` is in seconds saved per second, so this many bytes, held for an hour, save one hour.
    return round((snapshot.pool.capacity_bytes or 0) / saved)


def _format_saving(seconds: float) -> str:
    """Returns a phrase such as "saves 120 ms", or "costs 1.5 s" for a negative saving."""
    return f"{'saves' if seconds >= 0 else 'costs'} {_format_seconds(abs(seconds))}"


def _format_seconds(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{1000 * seconds:.0f} ms"
