"""Finds out in the background what each waiting restart would change."""

import dataclasses

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.base.wording import unit_name
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.node.restart_queue import Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.node.stores.identities import IdentityStore
from kvtierd.plan.model import NodePlan
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.decision import RolloutInputs, find_retried_failure, why_halted
from kvtierd.rollout.halts import has_values
from kvtierd.rollout.revision import (
    CONTENT_KEYS,
    POOL_KINDS,
    Change,
    Contents,
    Revision,
    may_be_in_contents,
    planned_revision,
)
from kvtierd.rollout.revision_reader import READ_AGAIN_SECONDS, can_start_again, with_contents
from kvtierd.settings import Settings
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView


@dataclasses.dataclass(slots=True)
class _ChangeReading:
    """What was last read for a request: ``change`` leads from ``good`` to ``planned``, as seen during ``run``."""

    planned: Revision | None = None
    good: Revision | None = None
    run: UnitView | None = None
    change: Change | None = None
    can_keep_revision: bool = False
    due_seconds: float = 0.0
    job: Job = dataclasses.field(default_factory=lambda: Job("check what a restart changes"))


class PendingChanges:
    """Caches the change that each waiting restart would bring. Call ``run_round`` before the scheduler's step."""

    def __init__(self, node: Node, attempts: AttemptTracker, identities: IdentityStore) -> None:
        self._node = node
        self._attempts = attempts
        self._identities = identities
        self._readings: dict[Restart, _ChangeReading] = {}
        self.follower_halts = FollowerHalts(node, attempts, identities)

    def run_round(self, plan: NodePlan) -> None:
        """Starts a read for each waiting restart whose reading is outdated, and forgets ended requests.

        Also runs the round of ``FollowerHalts``.
        """
        for restart in [restart for restart in self._readings if not restart.is_pending]:
            self._readings.pop(restart).job.cancel()
        for restart in self._node.restarts.pending():
            planned = self._revision_to_read(restart)
            if planned is None or restart.state != "waiting":
                continue
            reading = self._readings.setdefault(restart, _ChangeReading())
            if not self._is_current(restart, reading) or monotonic_seconds() >= reading.due_seconds:
                reading.job.start(self._refresh_reading, restart, reading, planned, plan)
        self.follower_halts.run_round()

    def cancel(self) -> None:
        self.follower_halts.cancel()
        for reading in self._readings.values():
            reading.job.cancel()

    def collect_inputs(self, restart: Restart) -> RolloutInputs | None:
        """Returns what a decision on the request needs, or ``None`` if that has not been read yet."""
        if self._revision_to_read(restart) is None:
            return self._attempts.collect_inputs(restart.unit, None)
        reading = self._readings.get(restart)
        if reading is None or not self._is_current(restart, reading):
            return None
        return self._attempts.collect_inputs(
            restart.unit,
            reading.change,
            can_keep_revision=reading.can_keep_revision,
            successor=restart.successor,
        )

    async def preview_halts(self, settings: Settings, plan: NodePlan, units: list[str]) -> dict[str, str]:
        """Asks the peers, and returns by unit why an operator's restart into this plan would be halted.

        A halt is left out if the unit that has failed is on this node, and tries again first.
        """
        record = self._attempts.record
        specs = [spec for spec in plan.units if spec.id in units and record.get_or_empty(spec.id).good]
        if not specs:
            return {}
        await self._attempts.exchange_with_peers()
        if not record.own_attempts and not record.peers:
            return {}
        tried_units = {*units, *self._attempts.units_to_retry()}
        tried_units |= {view.id for view in self._node.supervisor.views() if view.state is UnitState.STARTING}
        reasons = {}
        for spec in specs:
            revision = await with_contents(planned_revision(spec, plan, settings), self._identities)
            change = record.get_or_empty(spec.id).change_to(revision)
            rollout = self._attempts.collect_inputs(spec.id, change)
            trying_units = rollout.trying_units | {(self._node.name, unit) for unit in tried_units}
            rollout = dataclasses.replace(rollout, is_applied=True, trying_units=trying_units)
            if (why := why_halted(rollout)) and find_retried_failure(rollout) is None:
                reasons[spec.id] = why
        return reasons

    def _revision_to_read(self, restart: Restart) -> Revision | None:
        """Returns the planned revision, if the restart may bring a change that other units must be spared.

        Returns ``None`` for a unit that has never served, an unchanged unit of the pool, and the only engine.
        """
        planned = self._attempts.planned_revision(restart.successor or restart.unit)
        good = self._attempts.record.get_or_empty(restart.unit).good
        if planned is None or good is None:
            return None
        if planned.spec.kind in POOL_KINDS:
            return None if planned.id == good.id else planned
        return None if self._attempts.is_only_engine(restart.unit) else planned

    def _is_current(self, restart: Restart, reading: _ChangeReading) -> bool:
        """Returns whether the reading was made for the request's present run, planned and good revisions."""
        # A start has left out a change that this reading lacked. Deciding by it again would restart without end.
        if reading.run is not restart.before:
            return False
        good = self._attempts.record.get_or_empty(restart.unit).good
        # Not by identity: an apply that changes nothing must not make a drained engine wait again.
        return reading.planned == self._revision_to_read(restart) and reading.good is good

    async def _refresh_reading(
        self, restart: Restart, reading: _ChangeReading, planned: Revision, plan: NodePlan
    ) -> None:
        """Reads what the restart would change into ``reading``, and wakes the supervisor.

        If the change is new, also asks the peers, and drops a halted request whose values were replaced.
        """
        run = restart.before
        revision = await with_contents(planned, self._identities)
        record = self._attempts.record.get_or_empty(restart.unit)
        good = record.good
        change = record.change_to(revision)
        may_keep_revision = restart.target is RestartTarget.RUNNING or restart.requester == "operator"
        can_keep_revision = False
        fallback = record.fallback_for(restart.unit)
        if fallback is not None and change is not None and change.values and may_keep_revision:
            can_keep_revision = await can_start_again(fallback, plan, self._identities)
        if change is not None and change != reading.change:
            await self._attempts.exchange_with_peers()
        if restart.is_held_by_failure and reading.change is not None:
            self._drop_if_replaced(restart, reading.change, change)
        reading.planned = planned
        reading.run = run
        reading.good = good
        reading.change = change
        reading.can_keep_revision = can_keep_revision
        reading.due_seconds = monotonic_seconds() + READ_AGAIN_SECONDS
        self._node.supervisor.wake()

    def _drop_if_replaced(self, restart: Restart, halted: Change, change: Change | None) -> None:
        """Drops a halted request, with an event, if the values that it was to bring were taken back or replaced.

        The request must not go ahead, since a copy may be half done. Automatic requests stay, and so does an
        operator's restart for weights or an image that are still the same.
        """
        contents = {key: value for key, value in halted.values.items() if key in CONTENT_KEYS}
        # An apply that corrects the settings asks again for those, but not for the weights or the image.
        asked_for = contents if contents and restart.requester == "operator" else halted.values
        has_same_values = change is not None and has_values(change.target, asked_for)
        # Weights that can be read again after a lost mount have not been replaced.
        if restart.is_automatic or has_same_values or not halted.readable:
            return
        why = "its change was taken back"
        if change is not None:
            why = f"its change was replaced; kvtierctl restart {unit_name(restart.unit)} starts the new one"
        restart.mark_ended("dropped", why)
        self._node.events.add(
            "info", "engine.restart-dropped", f"it is not restarted: {why}", unit=restart.unit
        )


# -- Tells the head of a multi-host engine that the change of its follower on this node is halted.
#
# When a head takes a change, all parts take their planned revisions. Each host has its own settings, so the head may
# have a correction while a follower still has the values that failed.


class FollowerHalts:
    """Judges the planned revisions of this node's followers, also of those that nobody has asked to restart."""

    def __init__(self, node: Node, attempts: AttemptTracker, identities: IdentityStore) -> None:
        self._node = node
        self._attempts = attempts
        self._identities = identities
        self._contents: dict[str, Contents] = {}
        self._read_job = Job("check what the followers of engines would start with")
        self._next_read_seconds = 0.0

    def run_round(self) -> None:
        """Starts a read of the followers' weights, images and ``config`` files if a failure may concern them.

        A read starts processes, and a failure that was taken back stays open for good.
        """
        revisions = {
            unit: planned
            for unit, planned in self._find_revisions_to_judge().items()
            if any(may_be_in_contents(failure.values, planned) for failure in self._attempts.open_failures())
        }
        self._contents = {unit: contents for unit, contents in self._contents.items() if unit in revisions}
        if revisions and monotonic_seconds() >= self._next_read_seconds:
            self._read_job.start(self._read_contents, revisions)

    def cancel(self) -> None:
        self._read_job.cancel()

    def add_facts(self, facts: NodeFacts) -> NodeFacts:
        """Returns the heartbeat's facts with the reason for each halted follower added.

        The halts are judged now, so that a head hears of a failure and of its effect together. A follower whose pending
        restart ignores halts is left out.
        """
        forced_units = {restart.unit for restart in self._node.restarts.pending() if restart.ignores_halt}
        halts = {}
        for unit, planned in self._find_revisions_to_judge().items():
            record = self._attempts.record.get_or_empty(unit)
            if record.good is None or unit in forced_units:
                continue
            contents = self._contents.get(unit, record.good.contents)
            change = record.change_to(planned.model_copy(update={"contents": contents}))
            successor = self._node.successors.get(unit, "")
            rollout = self._attempts.collect_inputs(unit, change, successor=successor)
            # Whether the engine may try again what it has failed with is for its head to judge.
            if why := why_halted(dataclasses.replace(rollout, is_applied=True)):
                halts[unit] = why
        return dataclasses.replace(facts, follower_halts=halts)

    def _find_revisions_to_judge(self) -> dict[str, Revision]:
        """Returns each follower's planned revision, by the name that it runs under; none if nothing has failed."""
        attempts = self._attempts
        if not attempts.open_failures():
            return {}
        revisions = {}
        for unit in attempts.record.engines:
            planned_unit = self._node.successors.get(unit, unit)
            if attempts.is_follower(planned_unit) and (planned := attempts.planned_revision(planned_unit)):
                revisions[unit] = planned
        return revisions

    async def _read_contents(self, revisions: dict[str, Revision]) -> None:
        """Reads and caches the contents of each revision, and sets the time of the next read."""
        self._next_read_seconds = monotonic_seconds() + READ_AGAIN_SECONDS
        for unit, planned in revisions.items():
            revision = await with_contents(planned, self._identities)
            self._contents[unit] = revision.contents
