"""Finds an engine whose draft tokens are no longer accepted, which slows its answers but fails none.

The share depends on the model and the prompts, so each data-parallel rank is compared only with its own past. Nothing
is restarted or degraded: other prompts can lower the share too.
"""

import dataclasses
import statistics
from collections.abc import Callable, Iterator
from typing import Final

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.wording import join_names, unit_name
from kvtierd.engines.scraper import TimedObservation

# Drafts are judged in periods, each of which ends once it has both of these.
PERIOD_TOKENS: Final = 3000
PERIOD_SECONDS: Final = 20.0
LOW_PERIODS: Final = 3  # in a row make the problem
REFERENCE_TOKENS: Final = 10_000  # fewer give no reference
MIN_REFERENCE_SHARE: Final = 0.1  # below it, drafts have gained too little to be missed
# Fractions of the reference.
LOW_FRACTION: Final = 0.5
RECOVERED_FRACTION: Final = 0.6

DRAFTS_REJECTED = ProblemKind(
    "engine.drafts-rejected", "An engine accepts far fewer of its draft tokens than it did earlier."
)


@dataclasses.dataclass(slots=True)
class _DraftTally:
    drafted_tokens: float = 0.0
    accepted_tokens: float = 0.0

    def add(self, drafted_tokens: float, share: float) -> None:
        self.drafted_tokens += drafted_tokens
        self.accepted_tokens += drafted_tokens * min(max(share, 0.0), 1.0)

    @property
    def share(self) -> float:
        return self.accepted_tokens / self.drafted_tokens


class DraftDetector:
    """Judges the drafts of one rank in one run by its successive scrapes. Pure.

    Attributes:
        share: The accepted share in the last period; ``None`` before the first.
        reference_share: The highest that the mean since the start has been. A slow fall cannot lower it, and a burst of
            easy prompts hardly raises it.
        is_low: The share has stayed far below the reference, and has not recovered.
    """

    def __init__(self) -> None:
        self.share: float | None = None
        self.reference_share = 0.0
        self.is_low = False
        self._last_drafted_tokens: int | None = None
        self._last_accepted_tokens = 0
        self._run = _DraftTally()
        self._period = _DraftTally()
        self._period_start_seconds = 0.0
        self._low_periods = 0

    def record_counts(self, drafted_tokens: int, accepted_tokens: int, now_seconds: float) -> None:
        """Records a scrape of an engine that counts both since its start."""
        is_first_scrape = self._last_drafted_tokens is None
        if is_first_scrape and drafted_tokens > 0:  # the engine may be much older than this daemon
            self._add_to_run(drafted_tokens, accepted_tokens / drafted_tokens)
        new_drafted_tokens = drafted_tokens - (self._last_drafted_tokens or 0)
        new_accepted_tokens = accepted_tokens - self._last_accepted_tokens
        self._last_accepted_tokens = accepted_tokens
        self.record_share(drafted_tokens, new_accepted_tokens / max(1, new_drafted_tokens), now_seconds)

    def record_share(self, drafted_tokens: int, share: float, now_seconds: float) -> None:
        """Records a scrape whose ``share`` holds for the drafts since the last one. Without new drafts it is ignored."""
        last_drafted_tokens = self._last_drafted_tokens
        self._last_drafted_tokens = drafted_tokens
        if last_drafted_tokens is None or drafted_tokens <= last_drafted_tokens:
            return
        if not self._period.drafted_tokens:
            self._period_start_seconds = now_seconds
        self._period.add(drafted_tokens - last_drafted_tokens, share)
        has_lasted = now_seconds - self._period_start_seconds >= PERIOD_SECONDS
        if has_lasted and self._period.drafted_tokens >= PERIOD_TOKENS:
            self._end_period()

    def _end_period(self) -> None:
        """Compares the period's share with the reference, and begins the next period."""
        share = self.share = self._period.share
        has_reference = self.reference_share >= MIN_REFERENCE_SHARE
        is_far_below = has_reference and share < LOW_FRACTION * self.reference_share
        self._low_periods = self._low_periods + 1 if is_far_below else 0
        if self._low_periods >= LOW_PERIODS:
            self.is_low = True
        elif share >= RECOVERED_FRACTION * self.reference_share:
            self.is_low = False
        self._add_to_run(self._period.drafted_tokens, share)
        self._period = _DraftTally()

    def _add_to_run(self, drafted_tokens: float, share: float) -> None:
        self._run.add(drafted_tokens, share)
        if self._run.drafted_tokens >= REFERENCE_TOKENS:
            self.reference_share = max(self.reference_share, self._run.share)


class DraftWatch:
    """Keeps a detector for each rank that drafts.

    Args:
        find_instance: Returns the id of a unit's run while it has a process; else ``None``.
    """

    def __init__(self, find_instance: Callable[[str], str | None]) -> None:
        self._find_instance = find_instance
        # By unit and instance, then by rank.
        self._detectors: dict[tuple[str, str | None], dict[str, DraftDetector]] = {}

    def run_round(self) -> None:
        """Drops the detectors of runs that have ended."""
        for unit_id, instance in list(self._detectors):
            if self._find_instance(unit_id) != instance:
                del self._detectors[unit_id, instance]

    def record_sample(self, unit_id: str, sample: TimedObservation) -> None:
        """Passes each rank's figures in a scrape to its detector."""
        observation = sample.observation
        accepted_tokens = observation.accepted_draft_tokens or {}
        shares = observation.accepted_draft_shares or {}
        for rank, drafted_tokens in (observation.draft_tokens or {}).items():
            detectors = self._detectors.setdefault((unit_id, sample.instance), {})
            if rank not in detectors:
                detectors[rank] = DraftDetector()
            if rank in accepted_tokens:
                detectors[rank].record_counts(drafted_tokens, accepted_tokens[rank], sample.at_seconds)
            elif rank in shares:
                detectors[rank].record_share(drafted_tokens, shares[rank], sample.at_seconds)

    def share_of(self, unit_id: str, instance: str | None) -> float | None:
        """Returns the mean over a run's ranks of the share in their last periods; ``None`` before the first."""
        detectors = self._detectors.get((unit_id, instance), {})
        shares = [detector.share for detector in detectors.values() if detector.share is not None]
        return statistics.fmean(shares) if shares else None

    def problems(self) -> Iterator[Problem]:
        """Yields a problem for each engine with a rank whose share is low. It has the figures of the lowest rank."""
        for (unit_id, _), detectors in self._detectors.items():
            low = {rank: detector for rank, detector in detectors.items() if detector.is_low}
            if not low:
                continue
            lowest = min(low.values(), key=lambda detector: detector.share or 0.0)
            ranks = f"{'rank' if len(low) == 1 else 'ranks'} {join_names(list(low))}"
            where = f" on {ranks}" if len(low) < len(detectors) else ""
            name = unit_name(unit_id)
            yield DRAFTS_REJECTED(
                f"{unit_id} accepts {lowest.share:.0%} of its draft tokens{where}, down from"
                f" {lowest.reference_share:.0%}, so it generates more slowly",
                cause="its drafter or its cache has gone wrong, unless the prompts have changed",
                hint=f"check its answers, and run kvtierctl restart {name};"
                " if that recurs, turn off its speculative decoding",
                unit=unit_id,
            )
