"""Follows the units' attempts, stores them in the node's history, and exchanges them with the peers in heartbeats."""

import dataclasses
import itertools
import math
import secrets
from collections.abc import Callable, Iterator, Mapping

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.tasks import Job, suppress_and_log
from kvtierd.cluster.peers.facts import Attempt, NodeFacts, Replica
from kvtierd.cluster.peers.limits import to_line
from kvtierd.errors import StateError
from kvtierd.node.restart_queue import RESTART_SECONDS
from kvtierd.node.state import Node
from kvtierd.node.stores.identities import IdentityStore
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.rollout import halts
from kvtierd.rollout.decision import OtherParts, RolloutInputs
from kvtierd.rollout.edits import settings_id
from kvtierd.rollout.records import RolloutRecord, UnitRolloutRecord, attempt_with, is_same_try
from kvtierd.rollout.revision import (
    KINDS_WITH_REVISIONS,
    POOL_SERVICE,
    Change,
    Contents,
    Revision,
    planned_revision,
)
from kvtierd.rollout.revision_reader import with_contents
from kvtierd.rollout.turn import (
    FAILED_STAGES,
    TURN_STAGES,
    Absence,
    ReplicaCount,
    Stage,
    may_restart_beside,
    tries_only_upgrade,
)
from kvtierd.units.reconcile.executor import MAX_CONCURRENT_STARTS
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView, placeholder_spec

SILENT_SECONDS = 30.0  # longer than the restart of a peer's daemon takes
MAX_REMOVED_PEERS = 8  # whose failures are kept
DOWN_STATES = frozenset({UnitState.BACKOFF, UnitState.FAILED})


def is_single_engine_node(node: Node) -> bool:
    """Returns whether the node is in no cluster and has at most one engine in its settings."""
    return not node.membership.is_clustered and len(node.settings.engine) <= 1


class AttemptTracker:
    """The attempts of all units in the cluster, as far as this node knows them.

    Args:
        is_suspect: Returns whether an engine, given by node and unit, may hold wrong blocks.
        is_taking_revision: Returns whether a node was last heard of in the middle of the cluster's revision.

    Attributes:
        stopped_units: The units that an operator has stopped since their last start.
    """

    def __init__(
        self,
        node: Node,
        identities: IdentityStore,
        is_suspect: Callable[[str, str], bool] = lambda *_: False,
        is_taking_revision: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._is_taking_revision = is_taking_revision
        self._node = node
        self._identities = identities
        self._is_suspect = is_suspect
        self.record = node.history.load("units", _parse_rollout_record, RolloutRecord())
        self.stopped_units: set[str] = set()
        self._started_units: set[str] = set()  # by this daemon
        # By unit, the change of its last ready run. A new daemon knows none, and lets one engine go alone again.
        self._ready_changes: dict[str, Change | None] = {}
        self._saved = self.record.snapshot()
        self._announced = (self.record.own_attempts, self.record.disproved)
        self._started_seconds = monotonic_seconds()
        self._recording_jobs: dict[str, Job] = {}
        self._planned_revisions: dict[str, Revision] = {}
        self._cached_plan: NodePlan | None = None
        self._last_compared: object = None  # what ``_disprove_failures`` has last looked at

    def run_round(self, plan: NodePlan) -> None:
        """Records which units serve or have failed and what the peers have reported, then calls ``publish``.

        A failure whose values a unit here serves with is marked as disproved, which ends its halt. Of a unit that is
        neither planned nor running, only the failures are kept.
        """
        node = self._node
        specs = [spec for spec in plan.units if spec.kind in KINDS_WITH_REVISIONS]
        self.record.keep_only({spec.id for spec in specs} | node.supervisor.running_digests().keys())
        for spec in specs:
            if view := node.view(spec.id):
                self._track_unit(spec, view)
        self.record_heartbeats()
        self._disprove_failures()
        self.publish()

    def record_heartbeats(self) -> None:
        """Stores the peers' attempts and disproved failures from their last heartbeats, however old."""
        self._record_peer_facts(self._node.membership.peer_facts(math.inf))

    def record_start(self, unit: str) -> None:
        """Notes in memory that this daemon is about to start the unit, and drops the unit from ``stopped_units``."""
        self.stopped_units.discard(unit)
        self._started_units.add(unit)

    def was_start_interrupted(self, view: UnitView) -> bool:
        """Returns whether the last daemon ended after recording a start, and before the process existed.

        The unit's state then shows the failure of the run before, which says nothing about the new revision.
        """
        if view.state not in DOWN_STATES or view.id in self._started_units:
            return False
        return view.instance is not None and view.instance == self.record.get_or_empty(view.id).last_instance

    def publish(self) -> None:
        """Saves the rollout record if it has changed, and sends new attempts to the peers in a heartbeat."""
        snapshot = self.record.snapshot()
        if snapshot != self._saved:
            self._saved = snapshot
            self._node.history.put("units", self.record.model_dump(mode="json"))
            with suppress_and_log("save the attempts at changes", StateError):  # a later round tries again
                self._node.history.save()
        news = (self.record.own_attempts, self.record.disproved)
        if news != self._announced and self._node.membership.is_clustered:
            is_sent = self._node.membership.send_heartbeats()
            if is_sent:
                self._announced = news

    def add_facts(self, facts: NodeFacts) -> NodeFacts:
        """Returns the heartbeat's facts with this node's attempts and engines added."""
        attempts = (
            attempt for record in self.record.engines.values() for attempt in record.attempts_for_peers
        )
        return dataclasses.replace(
            facts,
            attempts=tuple(attempts),
            disproved_attempts=self.record.disproved,
            replicas=tuple(self._own_replicas()),
        )

    def cancel(self) -> None:
        """Cancels the background reads of the revisions that units serve with."""
        for job in self._recording_jobs.values():
            job.cancel()

    async def exchange_with_peers(self) -> None:
        """Sends this node's attempts to all peers, and records the peers' attempts from the answers.

        Decide before the next await: after it, a late heartbeat may have replaced an answer with older facts.
        """
        if self._node.membership.is_clustered:
            self._record_peer_facts(await self._node.membership.network.heartbeat.ask_facts())

    def is_only_engine(self, unit: str) -> bool:
        """Returns whether an unclustered node has no other engine, and no removed engine has left an open failure.

        The change of such an engine needs no check.
        """
        if not is_single_engine_node(self._node):
            return False
        failures = [failure for failure in self.open_failures() if failure.services != (POOL_SERVICE,)]
        return all((failure.node, failure.unit) == (self._node.name, unit) for failure in failures)

    def has_new_settings(self, unit: str) -> bool:
        """Returns whether the unit is started with other settings than those with which it last served.

        Weights and image do not count. False for a unit that has never served or runs its old revision.
        """
        record = self.record.get_or_empty(unit)
        planned = self.planned_revision(unit)
        if record.good is None or planned is None or record.runs_old:
            return False
        return record.change_to(planned.model_copy(update={"contents": record.good.contents})) is not None

    def units_to_retry(self) -> set[str]:
        """Returns the units that have failed with what they never served with. An ``apply`` starts them again."""
        units = set()
        for unit, record in self.record.engines.items():
            view = self._node.view(unit)
            if view is None or view.state not in DOWN_STATES:
                continue
            if record.good is None or record.tried_change is not None or self.has_new_settings(unit):
                units.add(unit)
        return units

    def is_follower(self, unit: str) -> bool:
        """Returns whether the unit is part of an engine whose head is on another node."""
        return self._node.name in self._nodes_of(unit)[1:]

    def make_attempt(self, unit: str, stage: Stage, change: Change | None) -> Attempt:
        """Returns a new attempt with a random id for a unit of this node, without recording it."""
        services = tuple(sorted(self._services_of(unit)))
        attempt = Attempt(secrets.token_hex(8), self._node.name, unit, stage, services)
        return attempt_with(attempt, stage, change)

    def planned_revision(self, unit: str) -> Revision | None:
        """Returns the unit's revision in the plan in force, without its contents; ``None`` if it has none.

        An engine that still runs under its old name gets its last recorded revision.
        """
        node = self._node
        if self._cached_plan is not node.plan:
            self._cached_plan = node.plan
            self._planned_revisions = {}
        spec = node.plan.unit(unit) if node.plan is not None else None
        if node.plan is None or spec is None or spec.kind not in KINDS_WITH_REVISIONS:
            return None
        last = self.record.get_or_empty(unit).revision_under_name(unit)
        if unit in node.successors and last is not None and unit not in self._planned_revisions:
            # The settings lack this engine.
            self._planned_revisions[unit] = last.model_copy(update={"contents": Contents()})
        if unit not in self._planned_revisions:
            self._planned_revisions[unit] = planned_revision(spec, node.plan, node.settings)
        return self._planned_revisions[unit]

    # -- what a decision needs

    def collect_inputs(
        self, unit: str, change: Change | None, *, can_keep_revision: bool = False, successor: str = ""
    ) -> RolloutInputs:
        """Collects what a decision about this unit needs to know. Changes nothing.

        ``successor`` is the new id of an engine that is being renamed.
        """
        node = self._node
        services = change.services if change else self._services_of(unit)
        # The other parts of a renamed engine may have either name.
        other_nodes = set(self._nodes_of(successor or unit)) - {node.name}
        parts = set(itertools.product(other_nodes, {unit, successor or unit}))
        silent = self._silent_peers()
        record = self.record.get_or_empty(unit)
        replica_attempts = []
        other_model_attempts = []
        partner_attempts = []
        own_failures = []
        for attempt in self._all_attempts(silent):
            is_failure = attempt.stage in FAILED_STAGES
            is_disproved = is_failure and attempt.id in self.record.disproved
            is_partner = (attempt.node, attempt.unit) in parts
            if is_partner:
                partner_attempts.append(attempt)
            if is_disproved:
                continue
            if is_partner or (attempt.node, attempt.unit) == (node.name, unit):
                own_failures += [attempt] if is_failure else []
            elif not services.isdisjoint(attempt.services):
                replica_attempts.append(attempt)
            elif self._is_same_change_here(attempt, unit, change):
                other_model_attempts.append(attempt)
        if change is not None and other_model_attempts:
            has_passed = self._has_passed_here(change)
            if not may_restart_beside(other_model_attempts, MAX_CONCURRENT_STARTS, has_passed=has_passed):
                replica_attempts += other_model_attempts
        brings_values = change is not None and bool(change.values)
        return RolloutInputs(
            node=node.name,
            unit=unit,
            record=record,
            change=change,
            can_keep_revision=can_keep_revision,
            other_parts=self._read_other_parts(successor or unit),
            partner_changes=any(
                attempt.stage in {Stage.TRYING, Stage.FAILED} and not tries_only_upgrade(attempt)
                for attempt in partner_attempts
            ),
            own_failures=own_failures,
            is_applied=bool(own_failures) and self._is_applied(unit),  # hashing is slow
            follower_halt=self._read_follower_halt(unit, successor) if brings_values else "",
            head_node=self._nodes_of(successor or unit)[0] if self.is_follower(successor or unit) else "",
            old_head_node=self._node_with_old_head(unit, successor) if successor else "",
            replica_attempts=replica_attempts,
            trying_units=self._find_trying_units(unit, replica_attempts),
            replicas=self._count_replicas(unit, services, replica_attempts),
        )

    def _is_applied(self, unit: str) -> bool:
        """Returns whether an operator has asked for the unit's planned revision, and it has not served with it since."""
        if any(restart.unit == unit and restart.applies_change for restart in self._node.restarts.pending()):
            return True
        record = self.record.get_or_empty(unit)
        planned = self.planned_revision(unit)
        # The request is gone after a reboot, and after a rename, which passes only the turn on.
        has_turn = record.attempt is not None and record.attempt.stage == Stage.TRYING
        return has_turn or (planned is not None and record.applied == settings_id(planned))

    def _find_trying_units(self, unit: str, replica_attempts: list[Attempt]) -> frozenset[tuple[str, str]]:
        """Returns the node and id of each other unit that tries a change, or that is next to do so on this node."""
        node = self._node
        trying = {
            (attempt.node, attempt.unit)
            for attempt in replica_attempts
            if attempt.stage in {Stage.ASKS, Stage.TRYING}
            and not _repeats_own_failure(attempt, replica_attempts)
        }
        for restart in node.restarts.pending():
            is_next = restart.state == "waiting" and restart.applies_change and not restart.is_held_by_failure
            if is_next and restart.unit != unit:
                trying.add((node.name, restart.unit))
        return frozenset(trying)

    def _read_other_parts(self, unit: str) -> OtherParts:
        """Returns what the peers' last reports of the engine's other parts mean for this part's revision."""
        nodes = self._nodes_of(unit)
        if len(nodes) <= 1 or nodes[0] == self._node.name:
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
        """Returns whether the attempt is of an engine on this node that tries this change or is down by it.

        The engine may be of another model.
        """
        if change is None or attempt.node != self._node.name or not attempt.revision:
            return False
        views = (self._node.view(attempt.unit), self._node.view(unit))
        are_engines = all(view is not None and view.kind == "engine" for view in views)
        return are_engines and attempt.stage != Stage.TAKEN_BACK and halts.repeats_attempt(change, attempt)

    def _has_passed_here(self, change: Change) -> bool:
        """Returns whether an engine on this node has got exactly this change, serves with it, and has left the turn.

        An engine that has always had these values says nothing about the step to them.
        """
        for unit, ready_change in self._ready_changes.items():
            if ready_change is None or ready_change.values != change.values:
                continue
            view = self._node.view(unit)
            # Only its head's readiness shows that a follower has loaded.
            if view is None or view.kind != "engine" or self.is_follower(unit):
                continue
            # A ready engine keeps the turn while its clients or the proof of its hits may yet fail the change.
            has_left_turn = self.record.get_or_empty(unit).attempt is None
            # Changes that no setting explains all look alike, so the one of a stale engine may be an earlier one.
            if view.serving and has_left_turn and not view.stale:
                return True
        return False

    def _services_of(self, unit: str) -> frozenset[str]:
        """Returns the union of the services of the unit's good and planned revisions."""
        revisions = (self.record.get_or_empty(unit).good, self.planned_revision(unit))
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
        return frozenset(self.record.peers.keys() - answering)

    def _all_attempts(self, silent: frozenset[str]) -> Iterator[Attempt]:
        """Yields the attempts of all nodes.

        A silent node has lost the turn. Only its changes still count, and a change that it was trying counts as failed.
        A revision survives the loss of one such node, since it has the next host try the change alone.
        """
        yield from self.record.own_attempts
        lost = [name for name in silent if any(map(_tries_change, self.record.peers.get(name, ())))]
        is_loss_excused = len(lost) == 1 and self._is_taking_revision(lost[0])
        for name, reported in self.record.peers.items():
            for attempt in reported:
                if name not in silent:
                    yield attempt
                elif attempt.change and attempt.stage in FAILED_STAGES:
                    yield dataclasses.replace(attempt, absence=Absence.GONE)
                elif _tries_change(attempt) and not is_loss_excused:
                    # The change may be what has taken the host down.
                    cause = f"kvtierd on {name} has stopped answering during the restart"
                    yield dataclasses.replace(attempt, stage=Stage.FAILED, cause=cause, absence=Absence.GONE)

    def _own_replicas(self) -> Iterator[Replica]:
        """Yields this node's engines that serve or load. Of a multi-host engine, only the head counts."""
        for view in self._node.supervisor.views():
            is_loading = view.state is UnitState.STARTING
            if view.kind != "engine" or not (view.serving or is_loading):
                continue
            if not self.is_follower(view.id):
                spec = self._node.supervisor.running_spec(placeholder_spec(view.id))
                role = spec.setup.role if spec.setup else "both"
                services = tuple(sorted(self._services_of(view.id)))
                yield Replica(
                    view.id,
                    services,
                    view.serving,
                    to_line(spec.served_name),
                    role,
                    has_process=view.pid is not None,
                    runs_old=self.record.get_or_empty(view.id).runs_old,
                )

    def _count_replicas(
        self, unit: str, services: frozenset[str], replica_attempts: list[Attempt]
    ) -> ReplicaCount:
        """Counts the cluster's other engines of these services that do not hold the turn.

        All counts are 0 unless the unit itself may hold wrong blocks.
        """
        node = self._node
        if not self._is_suspect(node.name, unit):
            return ReplicaCount()  # only a healing counts them
        by_node = {name: facts.replicas for name, facts in node.membership.peer_facts(SILENT_SECONDS).items()}
        by_node[node.name] = tuple(self._own_replicas())
        left_out = {(rival.node, rival.unit) for rival in replica_attempts if rival.stage in TURN_STAGES}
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

    def _record_peer_facts(self, facts_by_node: Mapping[str, NodeFacts]) -> None:
        """Stores the attempts that the peers report, and the failures that the peers have disproved.

        A peer without facts keeps its stored attempts, as do the last ``MAX_REMOVED_PEERS`` removed peers.
        """
        reported = self.record.peers | {name: facts.attempts for name, facts in facts_by_node.items()}
        peers = {peer.name for peer in self._node.settings.cluster.peers}
        # Removing a host releases nobody.
        removed = [name for name in reported if name not in peers]
        forgotten = removed[:-MAX_REMOVED_PEERS]
        self.record.peers = {
            name: attempts for name, attempts in reported.items() if attempts and name not in forgotten
        }
        disproved = {name for facts in facts_by_node.values() for name in facts.disproved_attempts}
        for attempt in self._all_attempts(frozenset()):
            if attempt.id in disproved:
                self.record.record_disproved(attempt.id)

    def open_failures(self) -> list[Attempt]:
        """Returns the failures on all nodes that no unit has disproved."""
        attempts = self._all_attempts(self._silent_peers())
        return [a for a in attempts if a.stage in FAILED_STAGES and a.id not in self.record.disproved]

    def _disprove_failures(self) -> None:
        """Marks a failure as disproved if a replica here serves with the failed values, which ends the halt.

        Hidden values count if the replica has got new ones since the failure. If the failure has turned clients away,
        the replica must also have served clients.
        """
        failures = [failure for failure in self.open_failures() if failure.values]
        if not failures:
            return
        serving = []
        for unit, record in self.record.engines.items():
            view = self._node.view(unit)
            if record.good and view and view.serving and view.instance == record.good_instance:
                serving.append(
                    (record.good, record.retried_failures, view.instance == record.clients_instance)
                )
        if self._last_compared == (failures, serving):
            return  # hashing the values is too slow for every round
        self._last_compared = (failures, serving)
        for revision, retried_failures, has_served_clients in serving:
            values = revision.all_values
            for failure in failures:
                if failure.turns_clients_away and not has_served_clients:
                    continue
                has_values = all(values.get(key, "") == value for key, value in failure.values.items())
                has_passed = has_values or failure.id in retried_failures
                if has_passed and not revision.services.isdisjoint(failure.services):
                    self.record.record_disproved(failure.id)

    def _track_unit(self, spec: UnitSpec, view: UnitView) -> None:
        """Updates the unit's record when a new run serves or the open attempt has failed.

        Also notes an operator's stop, releases a suspended unit's turn, and adds an event for a failed change.
        """
        record = self.record.get_or_add(spec.id)
        if view.state is UnitState.STOPPED:
            self.stopped_units.add(spec.id)
        record.record_absence(self._absence_of(view))
        if view.serving and view.instance not in {record.good_instance, record.last_instance}:
            self._record_serving(spec, view)
            return
        attempt = record.attempt
        if attempt is None or attempt.stage not in TURN_STAGES:
            return
        if self._node.supervisor.is_suspended(spec.id):
            record.release_turn()  # a MetaService whose node is no longer the master
            return
        if self.was_start_interrupted(view):
            record.record_interrupted_start()
        if cause := _why_attempt_failed(view, has_started=record.begun):
            record.record_failure(cause)
            if attempt.stage == Stage.TRYING and attempt.revision:
                text = "it has not come back from a change, which is halted for the other units"
                self._node.events.add("warning", "engine.change-failed", text, unit=spec.id)

    def _absence_of(self, view: UnitView) -> Absence:
        if self._node.supervisor.is_suspended(view.id):
            return Absence.GONE
        return Absence.STOPPED if view.state is UnitState.STOPPED else Absence.NONE

    def _record_serving(self, spec: UnitSpec, view: UnitView) -> None:
        """Records a new run as ready. If the start was not recorded, a job first reads the revision."""
        record = self.record.get_or_add(spec.id)
        if record.starting is not None:
            self._record_ready(spec.id, record.starting, view.instance)
            return
        # Its start was not recorded: it was alone, or the record is lost.
        revision = self.planned_revision(spec.id)
        if revision is None:
            return
        if view.stale:
            running = self._node.supervisor.running_spec(spec)
            revision = Revision(spec=running, files=None, model=revision.model, role=revision.role)
        job = self._recording_jobs.setdefault(spec.id, Job(f"record what {spec.id} runs with"))
        job.start(self._read_and_record_ready, record, revision, view.instance)

    async def _read_and_record_ready(
        self, record: UnitRolloutRecord, revision: Revision, instance: str | None
    ) -> None:
        """Reads the revision's contents and records the run as ready, unless the unit has restarted since."""
        revision = await with_contents(revision, self._identities)
        if record.starting is None:  # else it has restarted during the read
            record.record_unread_start()
            self._record_ready(revision.spec.id, revision, instance)

    def _record_ready(self, unit: str, revision: Revision, instance: str | None) -> None:
        """Makes the revision the unit's good one, and marks the failures that it disproves."""
        record = self.record.get_or_add(unit)
        change = record.change_to(revision)
        self._ready_changes[unit] = change
        for failure in self.open_failures() if change else ():
            # This is for failures whose values are not known; ``_disprove_failures`` has the others.
            is_rival = change is not None and not change.services.isdisjoint(failure.services)
            is_about_readiness = not failure.values and not failure.turns_clients_away
            if (
                change is not None
                and is_rival
                and is_about_readiness
                and halts.repeats_attempt(change, failure)
            ):
                self.record.record_disproved(failure.id)
        if change is not None:
            record.record_retried_failures(self._find_retried_failures(unit, change))
        record.record_ready(
            revision, instance, self.make_attempt(unit, Stage.TRYING, change) if change else None
        )

    def _find_retried_failures(self, unit: str, change: Change) -> Iterator[str]:
        """Yields the ids of the failures whose hidden settings get new values with this change of the unit.

        The engine's other parts answer for their own failures, since they may serve with their old values.
        """
        other_nodes = set(self._nodes_of(unit)) - {self._node.name}
        for failure in self.open_failures():
            is_of_other_part = failure.unit == unit and failure.node in other_nodes
            if not is_of_other_part and halts.repeats_by_name(change, failure):
                yield failure.id


def _tries_change(attempt: Attempt) -> bool:
    return bool(attempt.change) and attempt.stage == Stage.TRYING


def _why_attempt_failed(view: UnitView, *, has_started: bool) -> str:
    """Returns why a unit that holds the turn will not serve soon, or "".

    A held port and too long a wait for the start always count. A crash or a stop counts only with ``has_started``.
    """
    has_waited_too_long = unix_seconds() - view.since_unix_seconds > RESTART_SECONDS
    cannot_start = view.port_held or (view.state is UnitState.PLANNED and has_waited_too_long)
    has_crashed = has_started and view.state in DOWN_STATES
    if cannot_start or has_crashed:
        return view.cause or str(view.state)
    if has_started and view.state is UnitState.STOPPED:
        return "it was stopped before it was ready"
    return ""


def _parse_rollout_record(content: dict[str, object]) -> RolloutRecord:
    return RolloutRecord.model_validate(content, extra="ignore")


def _repeats_own_failure(attempt: Attempt, attempts: list[Attempt]) -> bool:
    """Returns whether the attempt is another start of a unit that is down by the same change.

    Each such start asks for a moment. If that counted as a new try, the halt would flicker in the others' status.
    """
    own = [each for each in attempts if (each.node, each.unit) == (attempt.node, attempt.unit)]
    return any(is_same_try(failure, attempt) for failure in own)
