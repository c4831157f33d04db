"""PURE: takes kvtierd's own probes out of an engine's counters.

Otherwise an idle engine would show a hit rate of 0 and a very short time to the first token, and raise the alerts on both.
A probe that is counted in the same scrape as real requests stays in: a few tokens among theirs.
"""

from collections import Counter
from typing import Final

from kvtierd.plan.engine import EngineObservation

MAX_PROBE_TOKENS: Final = 64
_TOKEN_FIELDS: Final = tuple(
    f"{tier}_{kind}_tokens" for tier in ("l1", "l2", "l3") for kind in ("query", "hit")
)


class ProbeFilter:
    """The filter of one engine instance; every observation must pass through ``apply``."""

    def __init__(self) -> None:
        self._last = self._filtered = EngineObservation()
        self._tokens: Counter[str] = Counter()
        self._buckets: Counter[float] = Counter()
        self._tokens_due = self._ttft_due = 0  # engines count the two at different moments

    def expect_probe(self) -> None:
        """Attributes the next growth of the counters to a probe, if it is small enough for one."""
        # Up to two: the next scrape may show only the probe before this one, or the engine's and a rank's together.
        self._tokens_due = min(self._tokens_due + 1, 2)
        self._ttft_due = min(self._ttft_due + 1, 2)

    def apply(self, observation: EngineObservation) -> EngineObservation:
        """Records what an expected probe has added to the counters, and returns the observation less all probes."""
        if observation is self._last:  # the scrape has not changed
            return self._filtered
        last = self._last
        self._last = observation
        increase = {
            name: (getattr(observation, name) or 0) - (getattr(last, name) or 0) for name in _TOKEN_FIELDS
        }
        if self._tokens_due and increase["l1_query_tokens"]:
            self._tokens_due -= 1
            if 0 < increase["l1_query_tokens"] <= MAX_PROBE_TOKENS:
                self._tokens.update(increase)
        if self._ttft_due:
            requests = Counter(observation.ttft_buckets) - Counter(last.ttft_buckets)
            if requests:
                count = max(requests.values())
                if count <= self._ttft_due:
                    self._buckets.update(requests)
                self._ttft_due = max(0, self._ttft_due - count)
        update: dict[str, object] = {
            name: max(0, value - probe_tokens)
            for name, probe_tokens in self._tokens.items()
            if (value := getattr(observation, name)) is not None
        }
        if observation.ttft_buckets:
            update["ttft_buckets"] = {
                b: max(0, n - self._buckets[b]) for b, n in observation.ttft_buckets.items()
            }
        if observation.responses and self._buckets:
            update["responses"] = _without_probe_responses(
                observation.responses, max(self._buckets.values()), self._filtered.responses or {}
            )
        self._filtered = observation.model_copy(update=update)
        return self._filtered


def _without_probe_responses(
    responses: dict[str, int], probes: int, before: dict[str, int]
) -> dict[str, int]:
    """Returns the counts by HTTP status, with ``probes`` subtracted from the successes.

    These never fall below those ``before``. A scrape may show a probe's first token before its response, and the count
    that rises again would look like a request.
    """
    return {
        status: max(before.get(status, 0), count - probes) if status in {"200", "2xx"} else count
        for status, count in responses.items()
    }
