"""Follows the units' attempts, stores them in ``changes.json``, and exchanges them with the peers in heartbeats."""

from __future__ import annotations

import dataclasses
import itertools
import math
import secrets
from collections.abc import Callable, Iterator, Mapping

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import CHANGES
from kvtierd.base.tasks import Job, suppressed
from kvtierd.cluster.peers.events import one_line
from kvtierd.cluster.peers.facts import Attempt, NodeFacts, Replica
from kvtierd.errors import StateError
from kvtierd.node.identities import Identities
from kvtierd.node.restart_queue import RESTART_SECONDS
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.rollout import halts
from kvtierd.rollout.decision import OtherParts, Rollout
from kvtierd.rollout.history import ChangeHistory, UnitHistory, attempt_with
from kvtierd.rollout.reader import with_contents, with_options
from kvtierd.rollout.revision import (
    KINDS_WITH_REVISIONS,
    OPTION_FILE_KEY,
    POOL_SERVICE,
    Change,
    Contents,
    Revision,
    planned_revision,
)
from kvtierd.rollout.turn import HAS_FAILED, HAS_TURN, ReplicaCount, Stage, tries_only_upgrade
from kvtierd.units.lifecycle import without_advice
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView, placeholder_spec

SILENT_SECONDS = 30.0  # longer than the restart of a peer's daemon takes
MAX_REMOVED_PEERS = 8  # whose failures are kept
DOWN_STATES = frozenset({UnitState.BACKOFF, UnitState.FAILED})


def is_alone(node: Node) -> bool:
    """Whether there can be no other engine."""
    return not node.membership.clustered and len(node.settings.engine) <= 1


class Attempts:
    """The attempts of all units in the cluster, as far as this node knows them.

    Args:
        is_suspect: Returns whether an engine, given by node and unit, may hold wrong blocks.

    Attributes:
        stopped: The units that an operator has stopped since their last start.
    """

    def __init__(
        self, node: Node, identities: Identities, is_suspect: Callable[[str, str], bool] = lambda *_: False
    ) -> None:
        self._node = node
        self._identities = identities
        self._is_suspect = is_suspect
        self._file = StateFile(node.state / CHANGES.name, CHANGES, node.events.damaged)
        self.history = self._file.load(_parse, ChangeHistory())
        self.stopped: set[str] = set()
        self._started_units: set[str] = set()  # by this daemon
        self._saved = self.history.snapshot()
        self._announced = (self.history.own, self.history.disproved)
        self._started_seconds = monotonic_seconds()
        self._recording: dict[str, Job] = {}
        self._planned: dict[str, Revision] = {}
        self._planned_for: NodePlan | None = None
        self._compared: object = None  # what ``_disprove_failures`` has last looked at

    def round(self, plan: NodePlan) -> None:
        """Records which units serve or have failed, and what the peers have reported."""
        node = self._node
        specs = [spec for spec in plan.units if spec.kind in KINDS_WITH_REVISIONS]
        self.history.keep_only({spec.id for spec in specs} | node.supervisor.running_digests().keys())
        for spec in specs:
            if view := node.view(spec.id):
                self._follow(spec, view)
        self.record_heartbeats()
        self._disprove_failures()
        self.publish()

    def record_heartbeats(self) -> None:
        """Takes the peers' attempts from their last heartbeats."""
        self._hear(self._node.membership.peer_facts(math.inf))

    def record_start(self, unit: str) -> None:
        """Records that this daemon is about to start the unit."""
        self.stopped.discard(unit)
        self._started_units.add(unit)

    def was_start_interrupted(self, view: UnitView) -> bool:
        """Whether the last daemon ended after it had recorded a start, and before the process existed.

        The unit's state then shows the failure of the run before, which says nothing about the new revision.
        """
        if view.state not in DOWN_STATES or view.id in self._started_units:
            return False
        return view.instance is not None and view.instance == self.history.find(view.id).last_instance

    def publish(self) -> None:
        """Saves the history and tells the peers, if it has changed."""
        snapshot = self.history.snapshot()
        if snapshot != self._saved:
            with suppressed("save the attempts at changes", StateError):  # the next round tries again
                self._file.write(self.history.model_dump(mode="json"))
                self._saved = snapshot
        news = (self.history.own, self.history.disproved)
        if news != self._announced and self._node.membership.clustered:
            is_sent = self._node.membership.send_heartbeats()
            if is_sent:
                self._announced = news

    def add_facts(self, facts: NodeFacts) -> NodeFacts:
        """Returns the heartbeat's facts with this node's attempts and engines added."""
        return dataclasses.replace(
            facts,
            takes_turns=True,
            attempts=self.history.own,
            disproved_attempts=self.history.disproved,
            replicas=tuple(self._own_replicas()),
        )

    def cancel(self) -> None:
        for job in self._recording.values():
            job.cancel()

    async def ask_peers(self) -> None:
        """Tells all peers of this node's attempts, and takes theirs from the answers.

        Decide before the next await: after it, a late heartbeat may have replaced an answer with older facts.
        """
        if self._node.membership.clustered:
            self._hear(await self._node.membership.network.heartbeat.ask_facts())

    def is_unrivalled(self, unit: str) -> bool:
        """Whether an engine's change needs no check: there is no other engine, and no removed one has failed."""
        if not is_alone(self._node):
            return False
        failures = [failure for failure in self.open_failures() if failure.services != (POOL_SERVICE,)]
        return all((failure.node, failure.unit) == (self._node.name, unit) for failure in failures)

    def is_follower(self, unit: str) -> bool:
        """Whether the unit is part of an engine whose head is on another node."""
        return self._node.name in self._nodes_of(unit)[1:]

    def new(self, unit: str, stage: Stage, change: Change | None) -> Attempt:
        """Makes an attempt of one of this node's units."""
        services = tuple(sorted(self._services(unit)))
        attempt = Attempt(secrets.token_hex(8), self._node.name, unit, stage, services)
        return attempt_with(attempt, stage, change)

    def planned(self, unit: str) -> Revision | None:
        """Returns the unit's revision in the plan in force, without its contents; ``None`` if it has none."""
        node = self._node
        if self._planned_for is not node.plan:
            self._planned_for = node.plan
            self._planned = {}
        spec = node.plan.unit(unit) if node.plan is not None else None
        if node.plan is None or spec is None or spec.kind not in KINDS_WITH_REVISIONS:
            return None
        last = self.history.find(unit).revision_under(unit)
        if unit in node.successors and last is not None and unit not in self._planned:
            self._planned[unit] = last.model_copy(update={"contents": Contents()})  # the settings lack it
        if unit not in self._planned:
            self._planned[unit] = planned_revision(spec, node.plan, node.settings)
        return self._planned[unit]

    # -- what a decision needs

    def rollout(
        self, unit: str, change: Change | None, *, can_keep_revision: bool = False, successor: str = ""
    ) -> Rollout:
        """Collects what a decision about this unit needs to know. Changes nothing."""
        node = self._node
        services = change.services if change else self._services(unit)
        # The other parts of a renamed engine may have either name.
        other_nodes = set(self._nodes_of(successor or unit)) - {node.name}
        parts = set(itertools.product(other_nodes, {unit, successor or unit}))
        silent = self._silent_peers()
        history = self.history.find(unit)
        rivals = []
        partner_attempts = []
        for attempt in self._all(silent):
            is_disproved = attempt.stage in HAS_FAILED and attempt.id in self.history.disproved
            if (attempt.node, attempt.unit) in parts:
                partner_attempts.append(attempt)
            elif attempt is history.attempt or is_disproved:
                continue
            elif not services.isdisjoint(attempt.services) or self._is_same_change_here(
                attempt, unit, change
            ):
                rivals.append(attempt)
        brings_values = change is not None and bool(change.values)
        return Rollout(
            node=node.name,
            unit=unit,
            history=history,
            change=change,
            can_keep_revision=can_keep_revision,
            other_parts=self._read_other_parts(successor or unit),
            partner_changes=any(
                attempt.stage in {Stage.TRYING, Stage.FAILED} and not tries_only_upgrade(attempt)
                for attempt in partner_attempts
            ),
            partner_failures=[attempt for attempt in partner_attempts if attempt.stage in HAS_FAILED],
            follower_halt=self._read_follower_halt(unit, successor) if brings_values else "",
            old_head_node=self._node_with_old_head(unit, successor) if successor else "",
            rivals=rivals,
            silent_nodes=silent,
            replicas=self._count_replicas(unit, services, rivals),
        )

    def _read_other_parts(self, unit: str) -> OtherParts:
        """Returns what the peers have last reported of the engine's other parts."""
        nodes = self._nodes_of(unit)
        if len(nodes) <= 1:
            return OtherParts.FOLLOW
        # However old the report is: a node of an earlier release will choose alone when it returns.
        last_facts = self._node.membership.peer_facts(math.inf)
        if any(not last_facts[name].takes_turns for name in nodes if name in last_facts):
            return OtherParts.CHOOSE_ALONE
        if nodes[0] == self._node.name:
            return OtherParts.FOLLOW
        facts = self._node.membership.peer_facts(SILENT_SECONDS).get(nodes[0])
        if facts is None:
            return OtherParts.CHOOSE_ALONE
        head = next((replica for replica in facts.replicas if replica.unit == unit), None)
        if head is None or not head.has_process:
            return OtherParts.HEAD_UNDECIDED
        return OtherParts.HEAD_RUNS_OLD if head.runs_old else OtherParts.HEAD_RUNS_PLANNED

    def _read_follower_halt(self, unit: str, successor: str) -> str:
        """Returns why the change of one of a head's followers is halted, or ""."""
        follower_nodes = self._nodes_of(successor or unit)[1:]
        if not follower_nodes or self.is_follower(successor or unit):
            return ""
        for name, facts in self._node.membership.peer_facts(math.inf).items():
            if name in follower_nodes and (why := facts.follower_halts.get(unit)):
                return f"its part on {name} still has a halted change: {why}"
        return ""

    def _node_with_old_head(self, unit: str, successor: str) -> str:
        """Returns the other node on which the head of a renamed engine still runs under its old name, or ""."""
        head_node = next(iter(self._nodes_of(successor)), "")
        facts = self._node.membership.peer_facts(SILENT_SECONDS).get(head_node)
        return head_node if facts and any(replica.unit == unit for replica in facts.replicas) else ""

    def _is_same_change_here(self, attempt: Attempt, unit: str, change: Change | None) -> bool:
        """Whether an engine of another model on this node tries the same values, or is down by them."""
        if change is None or attempt.node != self._node.name or not attempt.revision:
            return False
        views = (self._node.view(attempt.unit), self._node.view(unit))
        are_engines = all(view is not None and view.kind == "engine" for view in views)
        return are_engines and attempt.stage != Stage.TAKEN_BACK and halts.repeats(change, attempt)

    def _services(self, unit: str) -> frozenset[str]:
        revisions = (self.history.find(unit).good, self.planned(unit))
        return frozenset().union(*(revision.services for revision in revisions if revision))

    def _nodes_of(self, unit: str) -> tuple[str, ...]:
        """Returns the nodes of a multi-host engine, the head first; none for any other unit."""
        node = self._node
        spec = node.plan.unit(unit) if node.plan is not None else None
        if spec is None or spec.kind != "engine":
            return ()
        return node.spanned_nodes(spec)

    def _silent_peers(self) -> frozenset[str]:
        """Returns the peers with attempts that have not answered for long, or are no peers any more."""
        membership = self._node.membership
        answering = set(membership.peer_facts(SILENT_SECONDS))
        if monotonic_seconds() - self._started_seconds < SILENT_SECONDS:
            answering |= membership.network.links.keys()  # their daemons may be restarting too
        return frozenset(self.history.peers.keys() - answering)

    def _all(self, silent: frozenset[str]) -> Iterator[Attempt]:
        """Yields the attempts of all nodes. A silent node has lost the turn, and only its changes still count."""
        yield from self.history.own
        for name, reported in self.history.peers.items():
            for attempt in reported:
                if name not in silent or (attempt.change and attempt.stage in HAS_FAILED):
                    yield attempt
                elif attempt.change and attempt.stage == Stage.TRYING:
                    # The change may be what has taken the host down.
                    cause = f"kvtierd on {name} has stopped answering during the restart"
                    yield dataclasses.replace(attempt, stage=Stage.FAILED, cause=cause)

    def _own_replicas(self) -> Iterator[Replica]:
        """Yields this node's engines that serve or load. Of a multi-host engine, only the head counts."""
        for view in self._node.supervisor.views():
            is_loading = view.state is UnitState.STARTING
            if view.kind != "engine" or not (view.serving or is_loading):
                continue
            if not self.is_follower(view.id):
                spec = self._node.supervisor.running_spec(placeholder_spec(view.id))
                role = spec.setup.role if spec.setup else "both"
                services = tuple(sorted(self._services(view.id)))
                yield Replica(
                    view.id,
                    services,
                    view.serving,
                    one_line(spec.served_name),
                    role,
                    has_process=view.pid is not None,
                    runs_old=self.history.find(view.id).runs_old,
                )

    def _count_replicas(self, unit: str, services: frozenset[str], rivals: list[Attempt]) -> ReplicaCount:
        node = self._node
        if not self._is_suspect(node.name, unit):
            return ReplicaCount()  # only a healing counts them
        by_node = {name: facts.replicas for name, facts in node.membership.peer_facts(SILENT_SECONDS).items()}
        by_node[node.name] = tuple(self._own_replicas())
        left_out = {(rival.node, rival.unit) for rival in rivals if rival.stage in HAS_TURN}
        left_out.add((node.name, unit))
        clean = 0
        suspect = 0
        loading = 0
        for name, replicas in by_node.items():
            for replica in replicas:
                if (name, replica.unit) in left_out or services.isdisjoint(replica.services):
                    continue
                if not replica.serving:
                    loading += 1
                elif self._is_suspect(name, replica.unit):
                    suspect += 1
                else:
                    clean += 1
        return ReplicaCount(clean, suspect, loading)

    # -- what has happened

    def _hear(self, facts_by_node: Mapping[str, NodeFacts]) -> None:
        reported = self.history.peers | {name: facts.attempts for name, facts in facts_by_node.items()}
        peers = {peer.name for peer in self._node.settings.cluster.peers}
        # Removing a host releases nobody.
        removed = [name for name in reported if name not in peers]
        forgotten = removed[:-MAX_REMOVED_PEERS]
        self.history.peers = {
            name: attempts for name, attempts in reported.items() if attempts and name not in forgotten
        }
        disproved = {name for facts in facts_by_node.values() for name in facts.disproved_attempts}
        for attempt in self._all(frozenset()):
            if attempt.id in disproved:
                self.history.record_disproved(attempt.id)

    def open_failures(self) -> list[Attempt]:
        """Returns the failures on all nodes that no unit has disproved."""
        attempts = self._all(self._silent_peers())
        return [a for a in attempts if a.stage in HAS_FAILED and a.id not in self.history.disproved]

    def _disprove_failures(self) -> None:
        """Ends the halts of the failures with whose values a unit here serves."""
        failures = [failure for failure in self.open_failures() if failure.values]
        if not failures:
            return
        serving = []
        for unit, history in self.history.engines.items():
            view = self._node.view(unit)
            if history.good and view and view.serving and view.instance == history.good_instance:
                serving.append((history.good, view.instance == history.clients_instance))
        if self._compared == (failures, serving):
            return  # hashing the values is too slow for every round
        self._compared = (failures, serving)
        for revision, has_served_clients in serving:
            values = revision.all_values
            for failure in failures:
                if failure.turns_clients_away and not has_served_clients:
                    continue
                has_values = all(values.get(key, "") == value for key, value in failure.values.items())
                if has_values and not revision.services.isdisjoint(failure.services):
                    self.history.record_disproved(failure.id)

    def _follow(self, spec: UnitSpec, view: UnitView) -> None:
        history = self.history.of(spec.id)
        if view.state is UnitState.STOPPED:
            self.stopped.add(spec.id)
        if view.serving and view.instance not in {history.good_instance, history.last_instance}:
            self._record_serving(spec, view)
            return
        if view.serving:
            self._complete_old_record(spec.id, history)
        attempt = history.attempt
        if attempt is None or attempt.stage not in HAS_TURN:
            return
        if self._node.supervisor.is_suspended(spec.id):
            history.release_turn()  # a MetaService whose node is no longer the master
            return
        if self.was_start_interrupted(view):
            history.record_interrupted_start()
        if cause := _why_not_back(view, has_started=history.begun):
            history.record_failure(cause)
            if attempt.stage == Stage.TRYING and attempt.revision:
                text = "it has not come back from a change, which is halted for the other units"
                self._node.events.add("warning", "engine.change-failed", text, unit=spec.id)

    def _complete_old_record(self, unit: str, history: UnitHistory) -> None:
        """Adds the ``config`` file as it is now to a record of 0.4.0, so that a later edit is noticed."""
        good = history.good
        planned = self.planned(unit)
        if good is None or planned is None or good.option_file or not planned.option_file:
            return
        if good.values.get(OPTION_FILE_KEY) == planned.values.get(OPTION_FILE_KEY):
            job = self._recording.setdefault(unit, Job(f"record what {unit} runs with"))
            job.start(self._read_option_file, history, good, planned)

    async def _read_option_file(self, history: UnitHistory, good: Revision, planned: Revision) -> None:
        paths = {"option_file": planned.option_file, "option_copy": planned.option_copy}
        completed = await with_options(good.model_copy(update=paths))
        history.replace_good(good, completed)

    def _record_serving(self, spec: UnitSpec, view: UnitView) -> None:
        history = self.history.of(spec.id)
        if history.starting is not None:
            self._record_ready(spec.id, history.starting, view.instance)
            return
        # Its start was not recorded: it was alone, or an earlier release started it.
        revision = self.planned(spec.id)
        if revision is None:
            return
        if view.stale:
            running = self._node.supervisor.running_spec(spec)
            revision = Revision(spec=running, files=None, model=revision.model, role=revision.role)
        job = self._recording.setdefault(spec.id, Job(f"record what {spec.id} runs with"))
        job.start(self._read_and_record, history, revision, view.instance)

    async def _read_and_record(self, history: UnitHistory, revision: Revision, instance: str | None) -> None:
        revision = await with_contents(revision, self._identities)
        if history.starting is None:  # else it has restarted during the read
            history.record_unread_start()
            self._record_ready(revision.spec.id, revision, instance)

    def _record_ready(self, unit: str, revision: Revision, instance: str | None) -> None:
        history = self.history.of(unit)
        change = history.change_to(revision)
        for failure in self.open_failures() if change else ():
            # This is for failures whose values are not known; ``_disprove_failures`` has the others.
            is_rival = change is not None and not change.services.isdisjoint(failure.services)
            is_about_readiness = not failure.values and not failure.turns_clients_away
            if change is not None and is_rival and is_about_readiness and halts.repeats(change, failure):
                self.history.record_disproved(failure.id)
        # Before ``record_ready`` replaces the good revision, which tells a correction from a mere restart.
        self.history.record_corrections(unit, revision)
        history.record_ready(revision, instance, self.new(unit, Stage.TRYING, change) if change else None)


def _why_not_back(view: UnitView, *, has_started: bool) -> str:
    """Returns why a unit that holds the turn will not serve soon, or ""."""
    has_waited_too_long = unix_seconds() - view.since_unix_seconds > RESTART_SECONDS
    cannot_start = view.port_held or (view.state is UnitState.PLANNED and has_waited_too_long)
    has_crashed = has_started and view.state in DOWN_STATES
    if cannot_start or has_crashed:
        return without_advice(view.reason) or str(view.state)
    if has_started and view.state is UnitState.STOPPED:
        return "it was stopped before it was ready"
    return ""


def _parse(content: dict[str, object]) -> ChangeHistory:
    return ChangeHistory.model_validate(content, extra="ignore")
