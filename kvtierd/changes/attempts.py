"""Follows the engines' attempts at changes, stores them, and exchanges them with the peers in heartbeats."""

from __future__ import annotations

import dataclasses
import math
import secrets
from collections.abc import Mapping

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import CHANGES
from kvtierd.base.tasks import Job, suppressed
from kvtierd.changes.history import ChangeHistory, EngineHistory
from kvtierd.changes.reader import with_contents
from kvtierd.changes.revision import EngineChange, EngineRevision, planned_revision
from kvtierd.changes.rules import Stage, halts
from kvtierd.cluster.peers.facts import Attempt, NodeFacts
from kvtierd.errors import StateError
from kvtierd.node.identities import Identities
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.pool_wait import spanned_nodes
from kvtierd.units.lifecycle import without_advice
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

SILENT_SECONDS = 30.0  # longer than the restart of a peer's daemon takes


class Attempts:
    """The attempts of all engines in the cluster, as far as this node knows them."""

    def __init__(self, node: Node, identities: Identities) -> None:
        self._node = node
        self._identities = identities
        self._file = StateFile(node.state / CHANGES.name, CHANGES, node.events.damaged)
        self.history = self._file.load(_parse, ChangeHistory())
        self._saved = self.history.snapshot()
        self._announced = self.history.own
        self._recording: dict[str, Job] = {}

    def round(self, plan: NodePlan) -> None:
        node = self._node
        engines = [spec for spec in plan.units if spec.kind == "engine"]
        self.history.keep_only({spec.id for spec in engines})
        for spec in engines:
            if view := node.view(spec.id):
                self._follow(spec, view, plan)
        self._hear(node.membership.peer_facts(math.inf))
        self.save()
        if self._announced != self.history.own and node.membership.clustered:
            is_sent = node.membership.send_heartbeats()
            if is_sent:
                self._announced = self.history.own

    def save(self) -> None:
        snapshot = self.history.snapshot()
        if snapshot != self._saved:
            with suppressed("save the attempts at changes", StateError):  # the next round tries again
                self._file.write(self.history.model_dump(mode="json"))
                self._saved = snapshot

    def cancel(self) -> None:
        for job in self._recording.values():
            job.cancel()

    def new(self, unit: str, change: EngineChange, stage: Stage) -> Attempt:
        return Attempt(
            id=secrets.token_hex(8),
            node=self._node.name,
            unit=unit,
            stage=stage,
            services=tuple(sorted(change.services)),
            revision=change.revision,
            change=change.fingerprint,
        )

    async def ask_peers(self) -> None:
        """Tells all peers of this node's attempts, and takes theirs from the answers.

        Decide before the next await: after it, a late heartbeat may have replaced an answer with older facts.
        """
        if self._node.membership.clustered:
            self._hear(await self._node.membership.network.heartbeat.ask_facts())

    def rivals(self, spec: UnitSpec, change: EngineChange) -> list[Attempt]:
        """The attempts of the other engines of the same model and role."""
        own_parts = self._parts(spec)
        others = [attempt for attempt in self._all() if (attempt.node, attempt.unit) not in own_parts]
        return [attempt for attempt in others if not change.services.isdisjoint(attempt.services)]

    def is_first(self, spec: UnitSpec) -> bool:
        """Whether others wait for this engine. Its parts on other nodes count, since all must start alike."""
        if self.history.of(spec.id).is_first:
            return True
        own_parts = self._parts(spec)
        stages = {attempt.stage for attempt in self._all() if (attempt.node, attempt.unit) in own_parts}
        return not stages.isdisjoint({Stage.TRYING, Stage.FAILED})

    def halting(self, spec: UnitSpec, change: EngineChange) -> list[Attempt]:
        """The failed attempts that stop this change."""
        if self.is_first(spec):
            return []
        experience = self.history.of(spec.id).experience(change)
        return [attempt for attempt in self.rivals(spec, change) if halts(attempt, change, experience)]

    def ahead(self, spec: UnitSpec, change: EngineChange) -> list[Attempt]:
        """The attempts that are under way, and whose end this change must wait for."""
        if self.is_first(spec):
            return []
        return [attempt for attempt in self.rivals(spec, change) if attempt.stage == Stage.TRYING]

    def _parts(self, spec: UnitSpec) -> set[tuple[str, str]]:
        node = self._node
        names = spanned_nodes(spec, node.settings, node.plugins.drivers.get(spec.plugin or ""))
        return {(name, spec.id) for name in (*names, node.name)}

    def _all(self) -> list[Attempt]:
        attempts = list(self.history.own)
        answering = self._node.membership.peer_facts(SILENT_SECONDS)
        for name, reported in self.history.peers.items():
            for attempt in reported:
                if name in answering or attempt.stage in {Stage.FAILED, Stage.TAKEN_BACK}:
                    attempts.append(attempt)
                elif attempt.stage == Stage.TRYING:  # the change may be what has taken the host down
                    cause = f"kvtierd on {name} has stopped answering during the restart"
                    attempts.append(dataclasses.replace(attempt, stage=Stage.FAILED, cause=cause))
        return attempts

    def _hear(self, facts_by_node: Mapping[str, NodeFacts]) -> None:
        reported = self.history.peers | {name: facts.attempts for name, facts in facts_by_node.items()}
        names = {peer.name for peer in self._node.settings.cluster.peers}
        self.history.peers = {
            name: attempts for name, attempts in reported.items() if attempts and name in names
        }

    def _follow(self, spec: UnitSpec, view: UnitView, plan: NodePlan) -> None:
        engine = self.history.of(spec.id)
        if view.serving and view.instance not in {engine.good_instance, engine.last_instance}:
            self._record_serving(spec, view, plan)
            return
        if engine.attempt is None or engine.attempt.stage != Stage.TRYING:
            return
        if view.state is UnitState.PLANNED and engine.attempt.revision:
            engine.begun = True  # the new settings may be why it cannot start
        has_failed = view.port_held or view.state in {UnitState.BACKOFF, UnitState.FAILED, UnitState.STOPPED}
        if engine.begun and has_failed:
            is_stopped = view.state is UnitState.STOPPED
            engine.fails("it was stopped before it was ready" if is_stopped else without_advice(view.reason))
            text = "it has not come back from a change; changes of the other engines of its model wait"
            self._node.events.add("warning", "engine.change-failed", text, unit=spec.id)

    def _record_serving(self, spec: UnitSpec, view: UnitView, plan: NodePlan) -> None:
        engine = self.history.of(spec.id)
        if engine.starting is not None:
            engine.serves(engine.starting, view.instance)
            return
        # Its start was not recorded: it was alone, or an earlier release started it.
        revision = planned_revision(spec, plan, self._node.settings)
        if view.stale:
            running = self._node.supervisor.running_spec(spec)
            revision = EngineRevision(spec=running, files=None, model=revision.model, role=revision.role)
        job = self._recording.setdefault(spec.id, Job(f"record what {spec.id} runs with"))
        job.start(self._read_and_record, engine, revision, view.instance)

    async def _read_and_record(
        self, engine: EngineHistory, revision: EngineRevision, instance: str | None
    ) -> None:
        revision = await with_contents(revision, self._identities)
        if engine.starting is None:  # else it has restarted during the read
            engine.runs_old = False
            engine.serves(revision, instance)


def _parse(content: dict[str, object]) -> ChangeHistory:
    return ChangeHistory.model_validate(content, extra="ignore")
