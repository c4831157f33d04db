"""Builds the comparison table: one row per run, with its speed-up where that is meaningful. No I/O."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from kvtierd.base.wording import EMULATED_NOTICE, pluralize

Row = dict[str, Any]

# Runs of one dataset differ a little in their prompts: by the salt, and by the earlier answers in a conversation.
_PROMPT_TOLERANCE_SHARE = 0.05
_PROMPT_TOLERANCE_TOKENS = 32


def build_comparison_rows(results: Sequence[Mapping[str, Any]]) -> list[Row]:
    """Returns one row per run; the first is the baseline. ``no_speed_up_because`` explains an omitted speed-up."""
    rows = [_build_row(result, number) for number, result in enumerate(results, 1)]
    if not rows:
        return rows
    base = rows[0]
    for row, result in zip(rows[1:], results[1:], strict=True):
        reason = incomparable_reason(results[0], result)
        if reason:
            row["no_speed_up_because"] = reason
            continue
        # Neither mean is None: ``incomparable_reason`` has refused runs without a TTFT.
        was = base["ttft_mean_seconds"]
        now = row["ttft_mean_seconds"]
        row["ttft_reduction"] = 1 - now / was
        row["speed_up"] = was / now
    return rows


def incomparable_reason(base: Mapping[str, Any], other: Mapping[str, Any]) -> str:
    """Returns why a speed-up of ``other`` over ``base`` would mislead; "" if the runs are comparable.

    Both runs must be complete, have a success and the same load, and not be known to differ in emulation. A speed-up is
    attributed to the cache, so ``other`` must have had more hits.
    """
    for name, run in (("this run", other), ("the first run", base)):
        summary = run["summary"]
        if not summary["succeeded"] or not summary["ttft_seconds"]:
            return f"no request of {name} succeeded"
        if not run["complete"]:
            return f"{name} is not complete ({run['ended']})"
    if {base.get("emulated"), other.get("emulated")} == {True, False}:
        return "only one of the two runs was emulated"
    if _load_signature(base) != _load_signature(other):
        return "the two runs did not do the same work (requests, concurrency, length of answers or arrival differ)"
    if difference := _describe_prompt_difference(base, other):
        return f"the two runs did not do the same work ({difference})"
    now, is_lower_bound = hit_rate_of(other)
    before, _ = hit_rate_of(base)
    if now is None:
        return "its hit rate is unknown"
    if not now:
        return "it had no hits: what differs does not come from the cache"
    if before is not None and now <= before:
        verb = "reported" if is_lower_bound else "had"
        return f"it {verb} no more hits than the first run ({now:.1%} and {before:.1%})"
    return ""


def hit_rate_of(run: Mapping[str, Any]) -> tuple[float | None, bool]:
    """Returns the hit rate by the engine's counters, or else by the answers, and whether it is only a lower bound."""
    counted = (run.get("tiers") or {}).get("hit_rate")
    if counted is not None:
        return counted, False
    return run["summary"]["hit_rate"], run["summary"]["hit_rate_is_lower_bound"]


def describe_evictions(rows: Sequence[Mapping[str, Any]]) -> list[str]:
    """Returns a line for each run during which the pool evicted."""
    return [
        f"the pool evicted {pluralize(row['evicted_keys'], 'key')} during {row['label']}"
        for row in rows
        if row["evicted_keys"]
    ]


def emulation_notice(rows: Sequence[Mapping[str, Any]]) -> str:
    """Returns the warning that these runs, or some of them, were emulated; "" if no run is known to be."""
    labels = [row["label"] for row in rows if row.get("emulated")]
    if not labels:
        return ""
    if len(labels) == len(rows):
        return EMULATED_NOTICE
    return f"EMULATED, not measured on an NPU: {', '.join(labels)}"


def _load_signature(run: Mapping[str, Any]) -> tuple[Any, ...]:
    """Returns the session count and load settings that must be equal for two runs to be comparable."""
    settings = run["settings"]
    names = ["concurrency", "arrival", "rate", "max_tokens", "ignore_eos", "model"]
    if settings.get("arrival") == "burst":
        names.append("burst_size")
    if settings.get("arrival") == "trace":
        names.append("speed")
    return (run["sessions"]["planned"], *(settings.get(n) for n in names))


def _describe_prompt_difference(base: Mapping[str, Any], other: Mapping[str, Any]) -> str:
    """Returns the mean lengths of the prompts if they differ clearly; "" if not, or if a server did not count them."""
    base_tokens = _mean_prompt_tokens(base)
    other_tokens = _mean_prompt_tokens(other)
    if base_tokens is None or other_tokens is None:
        return ""
    if math.isclose(
        base_tokens, other_tokens, rel_tol=_PROMPT_TOLERANCE_SHARE, abs_tol=_PROMPT_TOLERANCE_TOKENS
    ):
        return ""
    return f"its prompts have {other_tokens:,.0f} tokens on average, the first run's {base_tokens:,.0f}"


def _mean_prompt_tokens(run: Mapping[str, Any]) -> float | None:
    lengths = run["summary"].get("prompt_tokens_each")
    return lengths["mean"] if lengths else None


def _build_row(result: Mapping[str, Any], number: int) -> Row:
    """Returns a run's row of the comparison, with empty speed-up fields. ``number`` names a run without a label."""
    summary = result["summary"]
    tiers = result.get("tiers") or {}
    hit_rate, is_lower_bound = hit_rate_of(result)

    def summary_statistic(name: str, statistic: str) -> float | None:
        """Returns one statistic, such as "p50", of the summary's named distribution; ``None`` if not measured."""
        values = summary.get(name)
        return values[statistic] if values else None

    return {
        "label": result.get("label") or f"run {number}",
        "complete": result["complete"],
        "emulated": result.get("emulated"),
        "ended": result["ended"],
        "requests": summary["requests"],
        "failed": summary["failed"],
        "hit_rate": hit_rate,
        "hit_rate_is_lower_bound": is_lower_bound,
        "evicted_keys": result.get("evicted_keys"),
        **{f"{t}_share": (tiers.get(t) or {}).get("share") for t in ("l1", "l2", "l3")},
        "ttft_mean_seconds": summary_statistic("ttft_seconds", "mean"),
        "ttft_p50_seconds": summary_statistic("ttft_seconds", "p50"),
        "ttft_p99_seconds": summary_statistic("ttft_seconds", "p99"),
        "tpot_mean_seconds": summary_statistic("tpot_seconds", "mean"),
        "e2e_mean_seconds": summary_statistic("e2e_seconds", "mean"),
        "requests_per_second": summary["requests_per_second"],
        "output_tokens_per_second": summary["output_tokens_per_second"],
        "ttft_reduction": None,
        "speed_up": None,
        "no_speed_up_because": "",
    }
