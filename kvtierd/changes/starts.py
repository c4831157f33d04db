"""Chooses what an engine starts with: the planned revision, or its last good one while its change is held back."""

from __future__ import annotations

from kvtierd.base.wording import unit_name
from kvtierd.changes import rules
from kvtierd.changes.attempts import Attempts
from kvtierd.changes.hold import is_alone
from kvtierd.changes.old_start import OldStart, redirected_keys
from kvtierd.changes.reader import prepare_old_start, with_contents
from kvtierd.changes.revision import EngineChange, EngineRevision, planned_revision
from kvtierd.changes.rules import Stage
from kvtierd.cluster.peers.facts import Attempt
from kvtierd.errors import KvtierError
from kvtierd.node.identities import Identities, paths_of
from kvtierd.node.state import Node
from kvtierd.plan.model import KeyPlan, NodePlan, UnitSpec, Worker
from kvtierd.plan.pool_wait import without_pool


class EngineStarts:
    """Before each start, the supervisor calls ``choose`` and then ``redirect`` with its result."""

    def __init__(self, node: Node, attempts: Attempts, identities: Identities) -> None:
        self._node = node
        self._attempts = attempts
        self._identities = identities
        self._old_starts: dict[str, OldStart] = {}
        self._gone: dict[str, str] = {}  # by unit, why its last start could not have the old revision

    def expected(self, spec: UnitSpec) -> UnitSpec:
        """What ``choose`` is likely to return. The ports and cards of a held change must not block a start."""
        engine = self._attempts.history.engines.get(spec.id)
        if engine is None or engine.good is None or not self._has_held_restart(spec.id):
            return spec
        return self._like(spec, engine.good)

    async def choose(self, spec: UnitSpec) -> UnitSpec:
        """``spec`` is the plan's specification, or its variant with L3 off."""
        node = self._node
        plan = node.plan
        planned = plan.unit(spec.id) if plan else None
        if plan is None or planned is None or spec.kind != "engine":
            return spec
        self._old_starts.pop(spec.id, None)
        self._gone.pop(spec.id, None)
        engine = self._attempts.history.of(spec.id)
        if is_alone(node):  # so its start need not wait for a read
            engine.starting = None
            engine.runs_old = False
            return spec

        revision = await self._read(planned_revision(planned, plan, node.settings))
        change = engine.change_to(revision)
        obstacle = await self._obstacle(planned, change) if change else None
        last_instance = node.supervisor.instance(spec.id)
        if obstacle and engine.good and await self._prepare_old(engine.good, plan, obstacle):
            engine.starts(engine.good, None, last_instance)
            engine.runs_old = True
            spec = self._like(spec, engine.good)
        else:
            attempt = self._attempts.new(spec.id, change, Stage.TRYING) if change else None
            engine.starts(revision, attempt, last_instance)
        self._attempts.save()  # before the process exists, so that the next daemon knows what it runs with
        return spec

    def redirect(self, spec: UnitSpec) -> UnitSpec:
        """Points an old revision's command to its old weights, image and files."""
        start = self._old_starts.get(spec.id)
        return start.redirect(spec) if start else spec

    def old_worker(self, unit: str) -> Worker | None:
        """The address and names of an engine that runs its old revision."""
        old = self._old_revision(unit)
        return old.worker if old else None

    def old_keys(self, unit: str) -> KeyPlan | None:
        """Where the weights of an engine that runs its old revision are."""
        old = self._old_revision(unit)
        if old is None or old.spec.kv_keys is None:
            return None
        return redirected_keys(old.spec.kv_keys, old.contents.real_paths)

    def notes(self) -> list[str]:
        """Names the engines that could not start with what they ran with."""
        return [f"{unit_name(unit)}: {text}" for unit, text in self._gone.items() if self._node.view(unit)]

    def _old_revision(self, unit: str) -> EngineRevision | None:
        engine = self._attempts.history.engines.get(unit)
        return engine.good if engine and engine.runs_old else None

    def _has_held_restart(self, unit: str) -> bool:
        return any(r.unit == unit and r.state == "waiting" and r.held for r in self._node.restarts.requests)

    def _like(self, spec: UnitSpec, old: EngineRevision) -> UnitSpec:
        """The old specification, with L3 off if ``spec`` has it off."""
        if not spec.awaits_pool:
            return old.spec
        return without_pool(old.spec, self._node.plugins.drivers.get(old.spec.plugin or ""), old.files or ())

    async def _read(self, revision: EngineRevision) -> EngineRevision:
        supervisor = self._node.supervisor
        if paths := paths_of(revision.weights):
            reason = f"reads {paths} before its start; if that does not end, check the mount"
            supervisor.set_problem(revision.spec.id, "prepare", reason)
        try:
            return await with_contents(revision, self._identities)
        finally:
            supervisor.set_problem(revision.spec.id, "prepare", None)

    async def _obstacle(self, spec: UnitSpec, change: EngineChange) -> Attempt | None:
        """The attempt of another engine because of which this start must leave the change out."""
        attempts = self._attempts
        engine = attempts.history.of(spec.id)
        if engine.is_first:
            return None
        await attempts.ask_peers()
        obstacles = attempts.halting(spec, change)
        # Without a queued restart, nothing would bring the change after the other engine's success.
        if not obstacles and self._has_held_restart(spec.id):
            obstacles = attempts.ahead(spec, change)
        for attempt in obstacles:
            engine.waits_for(attempt, change)
        return obstacles[-1] if obstacles else None

    async def _prepare_old(self, old: EngineRevision, plan: NodePlan, obstacle: Attempt) -> bool:
        """Returns whether the old revision can start. If not, the engine is down anyway and may try the change."""
        node = self._node
        unit = old.spec.id
        try:
            start = await prepare_old_start(old, plan, self._identities)
        except KvtierError as error:
            text = f"{error.message}, so it was started with the change that waited for {rules.engine_of(obstacle)}"
            self._gone[unit] = text
            node.events.add("error", "engine.old-revision-gone", text, unit=unit)
            return False
        driver = node.plugins.drivers.get(old.spec.plugin or "")
        self._old_starts[unit] = start._replace(has_served_names=bool(getattr(driver, "served_names", None)))
        why = (
            rules.why_not_yet(obstacle)
            if obstacle.stage == Stage.TRYING
            else rules.why_halted(obstacle, unit)
        )
        text = f"it starts with the settings, weights and image that it ran with, since {why}"
        node.events.add("warning", "engine.old-revision", text, unit=unit)
        return True
