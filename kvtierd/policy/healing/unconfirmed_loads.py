"""Shows failed loads that only an engine's log reports as problems, and never acts on them."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.held_since import HeldSince
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job, suppress_and_log
from kvtierd.base.wording import unit_name
from kvtierd.cluster.peers.facts import Incident
from kvtierd.engines.failed_loads import FailedLoads
from kvtierd.errors import KvtierError
from kvtierd.node.state import Node
from kvtierd.plan.record import Record
from kvtierd.policy.healing.incidents import EngineRun, assume_ignored_load
from kvtierd.pool.link import PoolLink

CONFIRMATION_WAIT_SECONDS = 5.0  # beyond one scrape, until an unconfirmed report is a problem
MASTER_POLL_SECONDS = 2.0  # between two requests for the master's events, and the deadline of each
LOAD_UNCONFIRMED = ProblemKind(
    "engine.load-unconfirmed", "An engine's log tells of a failed load that nothing confirms."
)
_FINDING = (
    "its log tells of a failed load that nothing confirms;"
    " a client may have written that line, so kvtierd does nothing"
)


class UnconfirmedLoad(Record):
    """An engine that may have ignored a failed load, and the keys under which it would have saved wrong blocks."""

    unit: str
    plugin: str
    weights: str


class UnconfirmedLoads:
    """Tracks the reports of failed loads that nothing confirms. Call ``update`` in each round.

    A report that may have left wrong blocks outlasts its run and the daemon. It ends when those blocks are gone, or when an
    incident takes them over. Any other report ends with its run or after the policy's window.

    Args:
        can_purge_heal: Whether a purge would now remove the last blocks of an incident.
        is_pool_empty: Whether the pool has no memory on any node.
        describe_remedy: Returns the commands that would heal an incident.
    """

    def __init__(
        self,
        node: Node,
        pool: PoolLink,
        failed_loads: FailedLoads,
        stored: Iterable[UnconfirmedLoad],
        *,
        can_purge_heal: Callable[[Incident], bool],
        is_pool_empty: Callable[[], bool],
        describe_remedy: Callable[[Incident], str],
    ) -> None:
        self._node = node
        self._pool = pool
        self._reports = failed_loads.unconfirmed
        self._can_purge_heal = can_purge_heal
        self._is_pool_empty = is_pool_empty
        self._describe_remedy = describe_remedy
        self._reported_seconds = dict.fromkeys(stored, -math.inf)
        self._purgeable_since: HeldSince[UnconfirmedLoad] = HeldSince()
        self._masters_purge_seconds = -math.inf
        self._next_poll_seconds = 0.0
        self._problems: list[tuple[str, str]] = []  # unit and hint
        self.job = Job("ask the master for its last purge")

    @property
    def persistent_loads(self) -> tuple[UnconfirmedLoad, ...]:
        """The reports that may have left wrong blocks."""
        return tuple(self._reported_seconds)

    def problems(self) -> list[Problem]:
        return [
            LOAD_UNCONFIRMED(f"{unit}: {_FINDING}", hint=hint, unit=unit) for unit, hint in self._problems
        ]

    def update(
        self,
        runs: Sequence[EngineRun],
        ignoring_runs: Mapping[tuple[str, str], EngineRun],
        open_incidents: Sequence[Incident],
    ) -> None:
        """Collects new reports, drops those whose blocks are gone or in an incident, and rebuilds the problems.

        ``ignoring_runs`` has the runs that ignore failed loads, also those that have just ended, by unit and instance.
        """
        now = monotonic_seconds()
        self._collect_reports(runs, ignoring_runs, now)
        for load in self.persistent_loads:
            covering_keys = {(load.plugin, load.weights), (load.plugin, "")}
            is_taken_over = any(incident.keys in covering_keys for incident in open_incidents)
            if is_taken_over or self._poll_blocks_gone(load, runs, now):
                del self._reported_seconds[load]
                self._purgeable_since.pop(load, None)
        self._update_problems(runs, ignoring_runs, now)

    def _collect_reports(
        self, runs: Sequence[EngineRun], ignoring_runs: Mapping[tuple[str, str], EngineRun], now: float
    ) -> None:
        """Makes the reports that may have left wrong blocks persistent, and drops other reports that have expired."""
        for unit, reports in list(self._reports.items()):
            run = ignoring_runs.get((unit, reports.instance))
            is_running = any((each.unit, each.instance) == (unit, reports.instance) for each in runs)
            is_recent = now - reports.last_seconds <= self._node.settings.policy.window_seconds
            if run is not None and reports.may_be_real:
                load = UnconfirmedLoad(unit=unit, plugin=run.plugin, weights=run.weights)
                self._reported_seconds.setdefault(load, reports.first_seconds)
                del self._reports[unit]
            elif not (is_running and is_recent):
                del self._reports[unit]

    def _poll_blocks_gone(self, load: UnconfirmedLoad, runs: Sequence[EngineRun], now: float) -> bool:
        """Returns whether the load's blocks are gone: the pool is empty or was purged, with no suspect left.

        Notes since when a purge would count, and may start a request to the master.
        """
        incident = assume_ignored_load(load.plugin, load.weights, runs)
        if not incident.suspects and self._is_pool_empty():
            return True
        if not self._can_purge_heal(incident):
            self._purgeable_since.pop(load, None)
            return False
        return self._poll_last_purge_seconds(now) > self._purgeable_since.setdefault(load, now)

    def _poll_last_purge_seconds(self, now: float) -> float:
        """Returns the monotonic time of the last known purge, or minus infinity.

        A follower asks the master in the background, since the master knows nothing of the report.
        """
        if self._node.membership.is_master:
            return (
                self._pool.controller.purge_began_seconds if self._pool.controller is not None else -math.inf
            )
        if now >= self._next_poll_seconds and self.job.start(self._fetch_master_purge_time):
            self._next_poll_seconds = now + MASTER_POLL_SECONDS
        return self._masters_purge_seconds

    async def _fetch_master_purge_time(self) -> None:
        """Reads the master's events, and stores the time of its last purge by this node's monotonic clock."""
        membership = self._node.membership
        # A failure is tried again at the next poll.
        with suppress_and_log("ask the master for its last purge", KvtierError):
            link = membership.network.link(membership.master)
            events = await link.fetch_events(last=0, after_id=0, timeout_seconds=MASTER_POLL_SECONDS)
            purges = [event for event in events if event.kind == "tier.purged"]
            if purges and link.clock.seconds is not None:
                age_seconds = unix_seconds() + link.clock.seconds - purges[-1].at_unix_seconds
                self._masters_purge_seconds = monotonic_seconds() - age_seconds

    def _update_problems(
        self, runs: Sequence[EngineRun], ignoring_runs: Mapping[tuple[str, str], EngineRun], now: float
    ) -> None:
        """Rebuilds the problems from the reports that stayed unconfirmed, with a warning event for each new unit."""
        due_seconds = now - self._node.scrape_seconds - CONFIRMATION_WAIT_SECONDS
        problems = {
            (
                load.unit,
                self._advise(load.unit, assume_ignored_load(load.plugin, load.weights, runs)),
            )
            for load, reported_seconds in self._reported_seconds.items()
            if reported_seconds <= due_seconds
        }
        for unit, reports in self._reports.items():
            if reports.first_seconds <= due_seconds:
                run = ignoring_runs.get((unit, reports.instance))
                incident = assume_ignored_load(run.plugin, run.weights, runs) if run else None
                problems.add((unit, self._advise(unit, incident)))
        known_units = {unit for unit, _hint in self._problems}
        self._problems = sorted(problems)
        for unit, hint in self._problems:
            if unit not in known_units:
                self._node.events.add("warning", LOAD_UNCONFIRMED.code, f"{_FINDING}; {hint}", unit=unit)

    def _advise(self, unit: str, incident: Incident | None) -> str:
        """Returns the hint for an unconfirmed failed load.

        ``incident`` is what a real failure would have opened; ``None`` if the engine does not ignore failed loads.
        """
        name = unit_name(unit)
        text = f"read kvtierctl logs {name}"
        if incident is None:
            return f"{text}. If loads keep failing: kvtierctl restart {name}"
        return f"{text}. If the load did fail, answers may be wrong: {self._describe_remedy(incident)}"
