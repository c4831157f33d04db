"""Takes an engine off the pool when its weights have been replaced through its API.

Its keys still name the old weights, so it loads wrong blocks and saves wrong ones for others. It is never restarted for
that, since a restart would bring the old weights back. ``healer`` opens the incident that heals the other engines.
"""

import functools
from collections.abc import Mapping
from typing import Final

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job
from kvtierd.base.wording import unit_name
from kvtierd.engines.client import call_engine
from kvtierd.engines.flush import flush_caches
from kvtierd.engines.l3 import L3Control
from kvtierd.engines.l3_switch import CALL_SECONDS
from kvtierd.engines.scraper import EngineScraper
from kvtierd.errors import UnitError
from kvtierd.node.state import Node
from kvtierd.node.stores.detached_engines import WEIGHTS_GUARD
from kvtierd.plan.model import EngineTalk, UnitSpec
from kvtierd.plan.record import Record
from kvtierd.policy.rules.healing import why_not_heal

IDLE_WAIT_SECONDS: Final = 60.0  # for a moment without requests, in which L3 can be detached
RETRY_SECONDS: Final = 30.0
WEIGHTS_REPLACED = ProblemKind(
    "engine.weights-replaced", "An engine's weights were replaced through its API while it used the pool."
)


class ReplacedRun(Record):
    """A run with replaced weights. ``had_pool``: its L3 was attached then. ``is_flushed``: since L3 was detached."""

    instance: str
    had_pool: bool
    is_flushed: bool = False


class ReplacedWeights:
    """Finds the engine runs with replaced weights, detaches their L3, and empties their own caches.

    Attributes:
        runs: By unit. The healer saves them: a new daemon must spare these runs before it has scraped them.
    """

    def __init__(self, node: Node, scraper: EngineScraper, l3: L3Control) -> None:
        self.runs: Mapping[str, ReplacedRun] = {}
        self.job = Job("take an engine with replaced weights off the pool")
        self._node = node
        self._scraper = scraper
        self._l3 = l3
        self._errors: dict[str, str] = {}  # unit -> why the last try has failed
        self._next_try_seconds = 0.0

    def update(self) -> list[str]:
        """Updates ``runs`` from the latest scrapes, and returns the newly found units that still use the pool."""
        supervisor = self._node.supervisor
        runs = {unit: run for unit, run in self.runs.items() if supervisor.instance(unit) == run.instance}
        found = []
        for unit, sample in self._scraper.samples.items():
            view = self._node.view(unit) if sample.observation.weights_replaced else None
            # The sample of an ended run stays until the next scrape, and must not be taken for one of its successor.
            if unit in runs or view is None or view.instance is None or view.instance != sample.instance:
                continue
            runs[unit] = ReplacedRun(instance=view.instance, had_pool=self._is_attached_to_pool(unit))
            self._errors.pop(unit, None)
            if runs[unit].had_pool:
                found.append(unit)
        self.runs = runs
        return found

    def run_round(self) -> None:
        """Starts to detach and flush the affected engines in the background, where settings and engine allow that."""
        due = [unit for unit, run in self._list_affected_runs() if not run.is_flushed]
        possible = [unit for unit in due if not self._why_not_detach(unit)]
        if possible and not self.job.busy and monotonic_seconds() >= self._next_try_seconds:
            self.job.start(self._isolate_all, possible)

    def is_isolated(self, unit: str) -> bool:
        """Returns whether the unit has replaced weights and exchanges no blocks with the pool."""
        return unit in self.runs and not self._is_attached_to_pool(unit)

    def problems(self) -> list[Problem]:
        """Returns a problem for each running engine whose weights were replaced while it used the pool."""
        return [self._describe_problem(unit, run) for unit, run in self._list_affected_runs()]

    def _list_affected_runs(self) -> list[tuple[str, ReplacedRun]]:
        """Returns the runs that had the pool and have not ended, with their units."""
        with_pool = [(unit, run) for unit, run in sorted(self.runs.items()) if run.had_pool]
        return [
            (unit, run) for unit, run in with_pool if (view := self._node.view(unit)) and view.pid is not None
        ]

    def _describe_problem(self, unit: str, run: ReplacedRun) -> Problem:
        """Returns the run's problem: how far it is isolated from the pool, and what the operator should do."""
        why = self._why_not_detach(unit) or self._errors.get(unit, "that is under way")
        if self._is_attached_to_pool(unit):
            state = f"Its L3 is not detached ({why})"
        elif not run.is_flushed:
            state = (
                f"Its L3 is detached, but its own caches may hold wrong blocks until they are flushed ({why})"
            )
        else:
            state = "It runs without L3"
        return WEIGHTS_REPLACED(
            f"{unit}: its weights were replaced through its API, but its keys in the pool name the old ones. {state}",
            hint=f"write the new weights as its model and run kvtierctl apply; kvtierctl restart {unit_name(unit)}"
            " loads the model of the settings again",
            unit=unit,
        )

    def _why_not_detach(self, unit: str) -> str | None:
        """Returns what forbids detaching the engine's L3: no ``l3_switch``, a pause or the policy; else ``None``."""
        spec = self._find_running_spec(unit)
        if spec is None or spec.talk is None or not spec.talk.l3_detach:
            return "it was started without l3_switch"
        if self._node.paused is not None:
            return "kvtierd is paused"
        return why_not_heal(self._node.settings.policy)

    async def _isolate_all(self, units: list[str]) -> None:
        """Isolates the units one by one, records each ``UnitError``, and sets the time of the next try."""
        try:
            for unit in units:
                try:
                    await self._isolate(unit)
                except UnitError as error:
                    self._errors[unit] = ": ".join(filter(None, (error.message, error.why)))
        finally:
            self._next_try_seconds = monotonic_seconds() + RETRY_SECONDS

    async def _isolate(self, unit: str) -> None:
        """Detaches the engine's L3, flushes its own caches, and marks its run as flushed, unless the run has ended."""
        run = self.runs.get(unit)
        spec = self._find_running_spec(unit)
        if run is None or spec is None:
            return  # it has ended while another engine was detached
        if self._is_attached_to_pool(unit):
            await self._l3.switch(unit, on=False, wait_seconds=IDLE_WAIT_SECONDS, by=WEIGHTS_GUARD)
        # Until then it may have loaded blocks of the old weights.
        send = functools.partial(call_engine, spec, timeout_seconds=CALL_SECONDS)
        observe = functools.partial(self._scraper.observe_now, unit)
        async with self._node.supervisor.hold_probes(unit):
            await flush_caches(spec.talk or EngineTalk(), send, observe)
        if self.runs.get(unit) == run:
            self.runs = {**self.runs, unit: run.model_copy(update={"is_flushed": True})}

    def _is_attached_to_pool(self, unit: str) -> bool:
        spec = self._find_running_spec(unit)
        is_detached = self._node.detached.is_detached(unit, self._node.supervisor.instance(unit))
        return spec is not None and spec.uses_pool and not is_detached

    def _find_running_spec(self, unit: str) -> UnitSpec | None:
        """Returns the spec that the unit runs with, or its planned spec while it is down; ``None`` if not planned."""
        planned = self._node.plan.unit(unit) if self._node.plan else None
        return self._node.supervisor.running_spec(planned) if planned else None
