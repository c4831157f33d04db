"""Takes the proofs' requests out of an engine's counters, so that they are no traffic. Pure.

All that is counted during a proof is left out, also the few requests of clients. So rates and shares stay true.
Among many such requests the probes stay in instead, since they matter less than a gap would.
"""

from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plan.engine import EngineObservation

MAX_HIDDEN_REQUESTS: Final = 120
_COUNTERS: Final = (
    *(f"{tier}_{kind}_tokens" for tier in ("l1", "l2", "l3") for kind in ("query", "hit")),
    *(f"prefill_{source}_tokens" for source in ("computed", "local", "l3")),
    "l3_written_tokens",
    "l3_load_keys",
    "ttft_count",
    "ttft_sum_seconds",
    "failed_requests",
)
_TABLES: Final = ("ttft_buckets", "l3_load_buckets", "responses")
Counts = Mapping[str, float]


def _list_counts(observation: EngineObservation) -> dict[str, float]:
    counts = {name: value for name in _COUNTERS if (value := getattr(observation, name)) is not None}
    for table in _TABLES:
        counts |= {f"{table} {key}": value for key, value in (getattr(observation, table) or {}).items()}
    return counts


def _with_counts(observation: EngineObservation, counts: Counts) -> EngineObservation:
    changes: dict[str, Any] = {}
    for name in _COUNTERS:
        if (value := getattr(observation, name)) is not None:
            changes[name] = type(value)(counts[name])
    for table in _TABLES:
        if keys := getattr(observation, table):
            changes[table] = {key: int(counts[f"{table} {key}"]) for key in keys}
    return observation.model_copy(update=changes)


def _count_requests(counts: Counts) -> float:
    return counts.get("ttft_buckets inf", counts.get("ttft_count", 0))


class ProofFilter:
    """The filter of one run; every observation must pass through ``apply``.

    Attributes:
        hidden: What is subtracted, by the counter's name.
        before: The counters at the beginning of the proof under way, which an earlier daemon may have begun.
    """

    def __init__(self, hidden: Counts, before: Counts | None = None) -> None:
        self.hidden = dict(hidden)
        self.before = before
        self._shown: dict[str, float] = {}
        self._last: tuple[EngineObservation, EngineObservation] | None = None

    def begin_proof(self, before: EngineObservation) -> None:
        self.before = _list_counts(before)

    def end_proof(self, after: EngineObservation | None) -> None:
        """Hides what was counted since ``begin_proof``. Without an observation, that stays in."""
        if after is not None and (before := self._before_unless_busy(_list_counts(after))) is not None:
            for name, value in _list_counts(after).items():
                self.hidden[name] = self.hidden.get(name, 0) + max(0, value - before.get(name, 0))
        self.before = None
        self._last = None

    def apply(self, observation: EngineObservation) -> EngineObservation:
        """Returns the observation less all proofs. Its counters stand still during one."""
        if not self.hidden and self.before is None:
            return observation
        if self._last is not None and self._last[0] is observation:
            return self._last[1]  # the same object lets later steps reuse their results
        counts = _list_counts(observation)
        before = self._before_unless_busy(counts)
        for name, value in counts.items():
            counted = value if before is None else before.get(name, 0)
            # A scrape that began before the proof's end can arrive after it, and must not look like a restart.
            self._shown[name] = max(self._shown.get(name, 0), counted - self.hidden.get(name, 0))
        self._last = (observation, _with_counts(observation, self._shown))
        return self._last[1]

    def _before_unless_busy(self, counts: Counts) -> Counts | None:
        if self.before is None:
            return None
        is_busy = _count_requests(counts) - _count_requests(self.before) > MAX_HIDDEN_REQUESTS
        return None if is_busy else self.before
