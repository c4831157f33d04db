"""Per-request records and the summary statistics of a run; failed requests are counted separately. No I/O.

Seconds, tokens and tokens a second throughout. A figure that nothing was measured for is ``None``, never zero.
"""

import collections
import dataclasses
import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Literal

QUANTILES: Final = (50, 75, 90, 95, 99)
TokenCountSource = Literal["usage", "events"]


@dataclasses.dataclass(frozen=True, slots=True)
class RequestRecord:
    """The measurements of one request.

    ``started_seconds`` is since the run's start; ``lag_seconds`` how much later than planned it started (0 in a closed
    loop). ``output_tokens`` are the server's own count or, with ``tokens_from`` "events", the events with text.
    """

    number: int
    conversation: str
    turn: int
    started_seconds: float
    lag_seconds: float
    ttft_seconds: float | None
    e2e_seconds: float | None
    tpot_seconds: float | None
    prompt_tokens: int | None
    output_tokens: int
    tokens_from: TokenCountSource
    cached_tokens: int | None
    prompt_chars: int
    error: str = ""
    error_text: str = ""

    @property
    def ok(self) -> bool:
        return not self.error

    def as_dict(self) -> dict[str, Any]:
        return dataclasses.asdict(self)

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> RequestRecord:
        """Reads a line of requests.jsonl, ignoring unknown fields.

        Raises:
            TypeError: a field is missing.
        """
        names = {f.name for f in dataclasses.fields(cls)}
        return cls(**{name: value for name, value in values.items() if name in names})


def time_per_output_token(
    first_seconds: float | None, last_seconds: float | None, tokens: int
) -> float | None:
    """Returns the mean seconds per token after the first; ``None`` with fewer than two tokens or a missing time."""
    if first_seconds is None or last_seconds is None or tokens < 2:
        return None
    return (last_seconds - first_seconds) / (tokens - 1)


def percentiles(values: Sequence[float]) -> dict[int, float]:
    """Returns the percentiles 1 to 99 of at least one value, with linear interpolation (numpy's default)."""
    return dict(enumerate(statistics.quantiles(values, n=100, method="inclusive"), 1))


def distribution(values: Iterable[float | None]) -> dict[str, float] | None:
    """Returns count, mean, std, min, max and p50 to p99 of the values other than ``None``; ``None`` without any."""
    ordered = sorted(v for v in values if v is not None)
    if not ordered:
        return None
    count = len(ordered)
    mean = math.fsum(ordered) / count
    spread = math.sqrt(math.fsum((v - mean) ** 2 for v in ordered) / count)
    figures = {"count": count, "mean": mean, "std": spread, "min": ordered[0], "max": ordered[-1]}
    by_percent = percentiles(ordered)
    return figures | {f"p{p}": by_percent[p] for p in QUANTILES}


def summarize(
    records: Sequence[RequestRecord],
    gaps_seconds: Iterable[float],
    *,
    seconds: float,
    cached_means_hit: bool = True,
) -> dict[str, Any]:
    """Computes throughput, latency distributions and error counts.

    Tokens, throughput and latencies are those of the successful requests. The totals of prompt and cached tokens are
    ``None`` unless each successful request has that count.

    Args:
        records: all requests, also those that failed.
        gaps_seconds: the times between events with text, of all requests that succeeded.
        seconds: from the first request's start to the last one's end.
        cached_means_hit: the tokens that the answers report as cached came from a cache, and not from a handover.
    """
    succeeded = [r for r in records if r.ok]
    output = sum(r.output_tokens for r in succeeded)
    prompt_counts = [r.prompt_tokens for r in succeeded if r.prompt_tokens is not None]
    prompt = sum(prompt_counts) if succeeded and len(prompt_counts) == len(succeeded) else None
    cached = [r.cached_tokens for r in succeeded if r.cached_tokens is not None]
    hit_rate, is_lower_bound = hit_rate_by_answers(succeeded) if cached_means_hit else (None, False)

    def per_second(count: float) -> float:
        return count / seconds if seconds > 0 else 0.0

    return {
        "requests": len(records),
        "succeeded": len(succeeded),
        "failed": len(records) - len(succeeded),
        "seconds": seconds,
        "prompt_tokens": prompt,
        "output_tokens": output,
        "output_tokens_from": "events" if any(r.tokens_from == "events" for r in succeeded) else "usage",
        "cached_tokens": sum(cached) if succeeded and len(cached) == len(succeeded) else None,
        "hit_rate": hit_rate,
        "hit_rate_is_lower_bound": is_lower_bound,
        "requests_per_second": per_second(len(succeeded)),
        "output_tokens_per_second": per_second(output),
        "total_tokens_per_second": None if prompt is None else per_second(prompt + output),
        "mean_concurrency": per_second(math.fsum(r.e2e_seconds or 0.0 for r in succeeded)),
        "ttft_seconds": distribution(r.ttft_seconds for r in succeeded),
        "tpot_seconds": distribution(r.tpot_seconds for r in succeeded),
        "inter_token_seconds": distribution(gaps_seconds),
        "e2e_seconds": distribution(r.e2e_seconds for r in succeeded),
        "prompt_tokens_each": distribution(prompt_counts),
        "output_tokens_each": distribution(r.output_tokens for r in succeeded),
        "start_lag_seconds": distribution(r.lag_seconds for r in records),
        "errors": group_errors(records),
    }


def hit_rate_by_answers(succeeded: Sequence[RequestRecord]) -> tuple[float | None, bool]:
    """Returns the share of the prompt tokens that the answers report as cached, and whether it is only a lower bound.

    SGLang and older vLLM leave the count out after a miss, and an engine without the option always does. An answer
    does not tell which, so a missing or impossible count makes the rate a lower bound. A bound of 0 is ``None``.
    """
    prompt_tokens = 0
    cached_tokens = 0
    is_lower_bound = False
    for record in succeeded:
        if record.prompt_tokens is None:
            return None, False
        prompt_tokens += record.prompt_tokens
        if record.cached_tokens is not None and 0 <= record.cached_tokens <= record.prompt_tokens:
            cached_tokens += record.cached_tokens
        else:
            is_lower_bound = True
    if not prompt_tokens or (is_lower_bound and not cached_tokens):
        return None, False
    return cached_tokens / prompt_tokens, is_lower_bound


def group_errors(records: Iterable[RequestRecord]) -> list[dict[str, Any]]:
    """Returns the kind, count and first error text of each kind of failure, the most frequent first."""
    counts: collections.Counter[str] = collections.Counter()
    examples: dict[str, str] = {}
    for record in records:
        if record.error:
            counts[record.error] += 1
            examples.setdefault(record.error, record.error_text)
    return [{"kind": kind, "count": count, "example": examples[kind]} for kind, count in counts.most_common()]
