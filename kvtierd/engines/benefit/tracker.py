"""PURE: judges from an engine's successive scrapes whether the pool shortens its TTFT.

No engine splits its TTFT by hit and miss. But if just one request got its first token between two scrapes, the counters'
increase is that request's TTFT and tokens; such hits are compared with such misses. Groups are not used for this: hits
may come in tighter bursts than misses. With L3 off the traffic stays the same, so that comparison uses groups too.

The engines' queue time cannot be subtracted, since it includes asynchronous loads. Queued requests are left out instead.
A busy engine has few others, so all requests are also summed up in intervals.
"""

import collections
import math
from typing import Final, NamedTuple

from kvtierd.engines.benefit.intervals import MIN_REQUESTS, MIN_SECONDS, Interval, sum_intervals
from kvtierd.engines.benefit.matching import Prefills
from kvtierd.engines.benefit.names import BenefitReason
from kvtierd.engines.benefit.verdict import judge_benefit
from kvtierd.engines.hangs.probe_filter import MAX_PROBE_TOKENS
from kvtierd.observe.benefit import Benefit
from kvtierd.observe.counters import MAX_COUNT
from kvtierd.plan.engine import EngineObservation

MAX_SAMPLES: Final = 1024
MAX_SCRAPES: Final = 128
MAX_AGE_SECONDS: Final = 6 * 3600.0
REFRESH_SECONDS: Final = 60.0


class _PrefillTotals(NamedTuple):
    # An engine's running totals, in the order in which ``_read_totals`` lists them: first tokens, the sum of their TTFT, and
    # the prompt tokens that were computed, loaded from L3, or found in the engine's own tiers.
    requests: float
    seconds: float
    computed: float
    loaded: float
    local: float


class _LoadAtScrape(NamedTuple):
    at_seconds: float
    running: int
    has_queue: bool


class BenefitTracker:
    """Samples of one engine's recent requests. ``benefit`` is their verdict, or ``None`` without samples."""

    def __init__(self) -> None:
        self.benefit: Benefit | None = None
        self._with_l3: collections.deque[Prefills] = collections.deque(maxlen=MAX_SAMPLES)
        self._without_l3: collections.deque[Prefills] = collections.deque(maxlen=MAX_SAMPLES)
        self._singles: collections.deque[Prefills] = collections.deque(maxlen=MAX_SAMPLES)
        self._intervals_on: collections.deque[Interval] = collections.deque(maxlen=MAX_SAMPLES)
        self._intervals_off: collections.deque[Interval] = collections.deque(maxlen=MAX_SAMPLES)
        # Each is oldest first. They must be changed in place, or this tuple would refer to the old ones.
        self._sample_queues = (
            self._singles,
            self._with_l3,
            self._without_l3,
            self._intervals_on,
            self._intervals_off,
        )
        self._interval = Interval()  # not complete yet
        self._lookups: tuple[int, float] | None = None
        self._min_queued = math.inf  # since the last first token
        self._scrapes: collections.deque[_LoadAtScrape] = collections.deque(maxlen=MAX_SCRAPES)
        # The instance, ``uses_pool`` and ``detached`` of the last scrape.
        self._mode: tuple[str | None, bool, bool] = (None, True, False)
        self._previous_totals: _PrefillTotals | None = None
        self._totals_at_first_token: _PrefillTotals | None = (
            None  # at the last first token: SGLang counts tokens chunk by chunk
        )
        # How many samples were added, and how many samples and intervals expired, since the last verdict.
        self._changes = 0
        self._judged_seconds = -math.inf

    def record_scrape(
        self,
        at_seconds: float,
        observation: EngineObservation,
        *,
        instance: str | None,
        uses_pool: bool = True,
        detached: bool = False,
        lookups: tuple[int, float] | None = None,
    ) -> None:
        """Samples the requests since the previous scrape, and updates ``benefit`` if that is due.

        Requests as short as a probe are left out. A new ``instance`` discards all samples, unless ``uses_pool`` has
        changed too. ``lookups`` are running totals: the node's calls, and their seconds.
        """
        if (instance, uses_pool, detached) != self._mode:
            self._change_mode(instance, uses_pool=uses_pool, detached=detached)
        totals = _read_totals(observation)
        previous = self._previous_totals
        self._previous_totals = totals
        if totals is None:
            self.benefit = self.benefit or Benefit(reason=BenefitReason.NO_METRICS)
            return
        if previous is None or any(now < before for now, before in zip(totals, previous, strict=True)):
            # Counting starts anew. With ``previous`` equal to ``totals``, this scrape yields no sample below.
            self._totals_at_first_token = previous = totals
            self._scrapes.clear()
            self._interval = Interval(at_seconds)
            self._lookups = lookups
        if observation.queued is not None:
            queue_length = observation.queued
            has_queue = queue_length > 0
        else:
            # Without a gauge for the queue: one request that waits while nothing is computed waits for its load.
            queue_length = observation.waiting or 0
            loading_requests = 1 if totals.computed == previous.computed else 0
            has_queue = queue_length > loading_requests
        self._scrapes.append(_LoadAtScrape(at_seconds, observation.running or 0, has_queue))
        self._min_queued = min(self._min_queued, queue_length)
        if self._totals_at_first_token is not None and totals.requests > previous.requests:
            increase = _PrefillTotals(
                *(now - before for now, before in zip(totals, self._totals_at_first_token, strict=True))
            )
            self._totals_at_first_token = totals
            # Requests that are this short may be kvtierd's own probes for hangs.
            if increase.computed + increase.loaded + increase.local > MAX_PROBE_TOKENS * increase.requests:
                self._add_sample(increase, has_l3=uses_pool and not detached)
                self._add_to_interval(at_seconds, increase, lookups, has_l3=uses_pool and not detached)
        self._refresh_verdict(at_seconds)

    def _change_mode(self, instance: str | None, *, uses_pool: bool, detached: bool) -> None:
        """Records a new instance or L3 state, and restarts the counting.

        All samples are discarded after a restart, which may have changed model and settings. They are kept if the
        restart only switched L3 for a comparison.
        """
        previous_instance, used_pool, _ = self._mode
        if instance != previous_instance and uses_pool == used_pool:
            for samples in self._sample_queues:
                samples.clear()
            self.benefit = None
        self._mode = (instance, uses_pool, detached)
        self._previous_totals = None

    def _add_sample(self, increase: _PrefillTotals, *, has_l3: bool) -> None:
        """Records the requests that got their first token since the last scrape, as one sample of their means."""
        # This is called only if the count of requests rose between two scrapes, and both are in ``_scrapes``.
        seconds = increase.seconds / increase.requests
        computed = increase.computed / increase.requests
        loaded = increase.loaded / increase.requests
        local = increase.local / increase.requests
        tokens = max(1.0, computed + loaded)
        samples = self._with_l3 if has_l3 else self._without_l3
        scrapes = list(self._scrapes)
        now = scrapes[-1].at_seconds
        before = scrapes[-2].at_seconds
        # Only the load at arrival counts. Leaving out whatever overlaps later requests would hide the slow loads.
        # This is the last scrape that certainly preceded the arrival, or -1 if none that old is kept.
        index_at_arrival = sum(scrape.at_seconds <= before - seconds for scrape in scrapes) - 1
        # The first token came at some time between the two scrapes; the middle is assumed.
        arrival = (before + now) / 2 - seconds
        # The tokens computed for earlier requests that still awaited their first token at this arrival.
        tokens_ahead = 0.0
        for other in reversed(samples):
            if other.at_seconds < arrival:
                break
            arrived_earlier = other.at_seconds - other.seconds <= now - seconds + (now - before) / 2
            if arrived_earlier:
                tokens_ahead += other.requests * (other.tokens - other.loaded_tokens)
        arrival_unobserved = index_at_arrival < 0
        # The arrival is known only to within one scrape period, so three scrapes enclose it.
        queue_at_arrival = any(
            scrape.has_queue for scrape in scrapes[index_at_arrival : index_at_arrival + 3]
        )
        # Work ahead of up to a quarter of the request's own is tolerated. With index -1, ``running`` below is that of the
        # wrong scrape, which does no harm: queued samples are never paired.
        queued = arrival_unobserved or queue_at_arrival or tokens_ahead > tokens / 4
        requests = int(increase.requests)
        sample = Prefills(
            now, requests, seconds, tokens, loaded, tokens + local, scrapes[index_at_arrival].running, queued
        )
        samples.append(sample)
        if has_l3 and requests == 1:
            self._singles.append(sample)
        self._changes += 1

    def _add_to_interval(
        self, at_seconds: float, increase: _PrefillTotals, lookups: tuple[int, float] | None, *, has_l3: bool
    ) -> None:
        """Adds the requests to the open interval, and stores that once it has enough seconds and requests."""
        seconds = at_seconds - self._interval.at_seconds
        calls = 0
        call_seconds = 0.0
        if lookups and self._lookups:
            calls = lookups[0] - self._lookups[0]
            call_seconds = lookups[1] - self._lookups[1]
        self._lookups = lookups
        lookups_are_valid = calls > 0 and call_seconds >= 0  # a restarted endpoint counts from zero
        step = Interval(
            at_seconds=at_seconds,
            seconds=seconds,
            # Saturated: at every scrape of this step, at least as many requests queued as the step has served.
            saturated_seconds=seconds if self._min_queued >= increase.requests else 0.0,
            requests=increase.requests,
            ttft_seconds=increase.seconds,
            tokens=max(1.0, increase.computed + increase.loaded),
            loaded_tokens=increase.loaded,
            lookups=calls if lookups_are_valid else 0.0,
            lookup_seconds=call_seconds if lookups_are_valid else 0.0,
        )
        self._min_queued = math.inf
        interval = self._interval = sum_intervals((self._interval, step))
        # ``intervals`` and ``verdict`` divide by the seconds, requests, tokens and TTFT of what is kept here.
        if interval.seconds >= MIN_SECONDS and interval.requests >= MIN_REQUESTS:
            if interval.ttft_seconds > 0:
                intervals = self._intervals_on if has_l3 else self._intervals_off
                intervals.append(interval)
            self._interval = Interval(at_seconds)

    def _refresh_verdict(self, now_seconds: float) -> None:
        """Drops expired samples, and recomputes ``benefit`` if enough has changed.

        That is when a sixteenth of the samples is new, or when any is new after ``REFRESH_SECONDS``.
        """
        for samples in self._sample_queues:
            while samples and now_seconds - samples[0].at_seconds > MAX_AGE_SECONDS:
                samples.popleft()
                self._changes += 1
        due = now_seconds - self._judged_seconds >= REFRESH_SECONDS
        if not self._with_l3:
            self.benefit = None
        elif self._changes > (0 if due else len(self._with_l3) // 16):
            self._changes = 0
            self._judged_seconds = now_seconds
            self.benefit = judge_benefit(
                self._singles,
                self._with_l3,
                self._without_l3,
                list(self._intervals_on),
                list(self._intervals_off),
            )


def _read_totals(observation: EngineObservation) -> _PrefillTotals | None:
    """Returns the engine's TTFT and prefill counters; ``None`` if any is missing or out of range."""
    values = (
        observation.ttft_count,
        observation.ttft_sum_seconds,
        observation.prefill_computed_tokens,
        observation.prefill_l3_tokens,
        observation.prefill_local_tokens,
    )
    valid = [value for value in values if value is not None and 0 <= value <= MAX_COUNT]
    return _PrefillTotals(*valid) if len(valid) == len(values) else None
