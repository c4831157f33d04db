"""Finds late handovers and a decode engine to which none succeeds, and keeps handovers out of the pool's figures.

After one failed transfer, SGLang's prefill engine bans the decode engine until that registers anew. This module restarts
nothing: the rule ``handover-failing`` does. vLLM reports a handover as it reports a load from the pool.
"""

import math
from typing import Final

from kvtierd.base.wording import pluralize, unit_name
from kvtierd.engines.patches import count_late_handovers
from kvtierd.engines.scraper import TimedObservation
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import HandoverState
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.model import UnitSpec

# When a prefill engine dies, all its requests fail at once. Only failures that go on show a lasting fault.
MIN_FAILING_SCRAPES: Final = 3
MIN_FAILING_SECONDS: Final = 15.0
# A gateway that has other decode engines sends this one nothing, so no success could end the verdict.
FORGET_SECONDS: Final = 600.0
LATE_EVENT_SECONDS: Final = 60.0  # between two events of one engine
PROBLEM_SOURCE: Final = "handover"


class LateHandovers:
    """Counts the late handovers of one run of an engine. Those of ``first_count`` were before this daemon. Pure."""

    def __init__(self, first_count: int) -> None:
        self.count = first_count
        self._reported = first_count
        self._next_report_seconds = -math.inf

    def take_unreported(self, count: int, now_seconds: float) -> int:
        """Takes the run's count, and returns how many are to be reported now."""
        self.count = max(self.count, count)
        if self.count == self._reported or now_seconds < self._next_report_seconds:
            return 0
        unreported = self.count - self._reported
        self._reported = self.count
        self._next_report_seconds = now_seconds + LATE_EVENT_SECONDS
        return unreported


class HandoverDetector:
    """Judges the handovers to one run of a decode engine by its successive scrapes. Pure."""

    def __init__(self) -> None:
        self.state: HandoverState = "unknown"
        self._successes: int | None = None
        self._counted_failures = 0
        self._failing_scrapes = 0
        self._first_failure_seconds = 0.0
        self._last_failure_seconds = 0.0

    def record_scrape(self, observation: EngineObservation, now_seconds: float, late: int = 0) -> None:
        """Updates ``state`` from the successful and the failed handovers since the previous scrape.

        The observation must be without kvtierd's probes, which need no handover. ``late`` is the run's count.
        """
        successes = observation.handed_over_tokens
        if successes is None:
            successes = max((observation.ttft_buckets or {}).values(), default=0)
        # An abort is counted before the failure that it causes, so this difference never rises above its earlier value.
        failures = (observation.failed_handovers or 0) - (observation.aborted_requests or 0)
        failures -= late  # likewise; no restart would make them come sooner
        if self._successes is None:
            self._reset("unknown", failures)
        elif successes > self._successes:
            self._reset("working", failures)
        elif failures > self._counted_failures:
            self._record_failure(failures, now_seconds)
        elif self._failing_scrapes and now_seconds - self._last_failure_seconds >= FORGET_SECONDS:
            self._reset("unknown", failures)
        self._successes = successes

    def _reset(self, state: HandoverState, failures: int) -> None:
        """Sets ``state``, ends the series of failing scrapes, and takes ``failures`` as the new baseline."""
        self.state = state
        self._counted_failures = failures
        self._failing_scrapes = 0

    def _record_failure(self, failures: int, now_seconds: float) -> None:
        """Counts a scrape with new failures, and sets ``state`` to "failing" once the failures have lasted."""
        if not self._failing_scrapes:
            self._first_failure_seconds = now_seconds
        self._counted_failures = failures
        self._failing_scrapes += 1
        self._last_failure_seconds = now_seconds
        has_lasted = now_seconds - self._first_failure_seconds >= MIN_FAILING_SECONDS
        if has_lasted and self._failing_scrapes >= MIN_FAILING_SCRAPES:
            self.state = "failing"


class HandoverWatch:
    """Degrades a decode engine while its handovers fail, and reports late ones at the engine that takes the leases."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._detectors: dict[tuple[str, str | None], HandoverDetector] = {}  # by unit and instance
        self._late: dict[tuple[str, str | None], LateHandovers] = {}  # likewise

    def run_round(self) -> None:
        """Drops the detectors of runs that have ended, and clears their units' handover problem."""
        supervisor = self._node.supervisor
        self._late = {run: late for run, late in self._late.items() if supervisor.instance(run[0]) == run[1]}
        for unit_id, instance in list(self._detectors):
            if supervisor.instance(unit_id) != instance:
                del self._detectors[unit_id, instance]
                supervisor.set_problem(unit_id, PROBLEM_SOURCE, None)

    def record_sample(self, unit_id: str, sample: TimedObservation) -> None:
        """Passes a decode engine's scrape to its detector, and sets or clears the unit's problem on a change.

        An error event is added when the handovers begin to fail, and a warning for late ones.
        """
        node = self._node
        late = self._report_late(unit_id, sample)
        if not self.is_decode_engine(unit_id):
            return
        detector = self._detectors.setdefault((unit_id, sample.instance), HandoverDetector())
        was_failing = detector.state == "failing"
        detector.record_scrape(sample.observation, sample.at_seconds, late)
        is_failing = detector.state == "failing"
        if is_failing == was_failing:
            return
        problem = (
            "every handover from a prefill engine fails, and so does its request;"
            f" kvtierctl why {unit_name(unit_id)} says what is done, and the engines' logs have the cause"
        )
        node.supervisor.set_problem(
            unit_id, PROBLEM_SOURCE, problem if is_failing else None, outage=True, has_event=True
        )
        if is_failing:
            node.events.add("error", "engine.handover-failing", problem, unit=unit_id)

    def _report_late(self, unit_id: str, sample: TimedObservation) -> int:
        """Adds an event for new late handovers, and returns how many this run has had."""
        node = self._node
        spec = self._find_spec(unit_id, "prefill", "decode")
        if spec is None:
            return 0
        count = count_late_handovers(node.state_dir, spec)
        late = self._late.setdefault((unit_id, sample.instance), LateHandovers(count))
        if unreported := late.take_unreported(count, sample.at_seconds):
            message = (
                f"{pluralize(unreported, 'request')} came after the other engine had freed the handover's blocks;"
                " look for a proxy or an API server that delays or repeats requests"
            )
            node.events.add("warning", "engine.handover-late", message, unit=unit_id)
        return late.count

    def state_of(self, unit_id: str) -> HandoverState:
        detector = self._detectors.get((unit_id, self._node.supervisor.instance(unit_id)))
        return detector.state if detector is not None else "unknown"

    def without_handovers(self, unit_id: str, observation: EngineObservation) -> EngineObservation:
        """Returns a decode engine's observation without L3's lookups and hits, which count its handovers."""
        if not self.is_decode_engine(unit_id):
            return observation
        return observation.model_copy(update={"l3_query_tokens": None, "l3_hit_tokens": None})

    def is_failed_handover(self, unit_id: str, report: EngineObservation) -> bool:
        """Returns whether a logged failed load is a handover that has failed its request, and so no fault of the pool.

        The scheduler reports both kinds, but the ranks report the pool's too. An engine that recomputes or ignores the
        failure has no other sign of it, so its reports go on counting as failed loads.
        """
        spec = self._find_spec(unit_id, "decode")
        fails_request = spec is not None and spec.on_failed_load == "fails-request"
        return fails_request and report.failed_load_source == "scheduler"

    def is_decode_engine(self, unit_id: str) -> bool:
        return self._find_spec(unit_id, "decode") is not None

    def _find_spec(self, unit_id: str, *roles: str) -> UnitSpec | None:
        """Returns the spec with which an engine of one of these roles runs; ``None`` for any other unit."""
        planned = self._node.plan.unit(unit_id) if self._node.plan else None
        if planned is None:
            return None
        running = self._node.supervisor.running_spec(planned)
        return running if running.setup is not None and running.setup.role in roles else None
