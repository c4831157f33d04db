"""Carries out ``decision.why_start_keeps_revision``: a unit starts with the planned revision, or with its last good one."""

import asyncio

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.wording import unit_name
from kvtierd.errors import KvtierError, UnitError
from kvtierd.node.restart_queue import Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.node.stores.identities import IdentityStore, format_identity_paths
from kvtierd.plan.engines.pool_wait import without_pool
from kvtierd.plan.model import KeyPlan, NodePlan, UnitSpec, Worker
from kvtierd.plan.network.closed_ports import ClosedPort
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.decision import (
    RolloutInputs,
    awaits_head,
    why_edit_is_left_out,
    why_link_is_left_out,
    why_start_keeps_revision,
)
from kvtierd.rollout.edits import settings_id
from kvtierd.rollout.engine_moves import EngineMoves
from kvtierd.rollout.old_start import OldStart, redirect_key_plan
from kvtierd.rollout.revision import Change, Revision, lacks_weights
from kvtierd.rollout.revision_reader import prepare_old_start, with_contents
from kvtierd.rollout.turn import Stage
from kvtierd.rollout.unapplied_edits import UnappliedEdits

HEAD_WAIT_SECONDS = 120.0  # then a follower takes its change, and its head follows that
HEAD_POLL_SECONDS = 0.5


class RevisionSelector:
    """Chooses between the planned and the last good revision for each start of a unit.

    Before each start, the supervisor calls ``choose_spec`` and then ``redirect`` with the result.
    """

    def __init__(
        self, node: Node, attempts: AttemptTracker, identities: IdentityStore, edits: UnappliedEdits
    ) -> None:
        self._node = node
        self._attempts = attempts
        self._identities = identities
        self._edits = edits
        self._moves = EngineMoves(node, attempts)
        self._old_starts: dict[str, OldStart] = {}
        # By unit, why its last start could not have the old revision.
        self._fallback_errors: dict[str, str] = {}

    def predict_spec(self, spec: UnitSpec) -> UnitSpec:
        """Returns the specification that ``choose_spec`` is likely to return, without reads or records.

        The ports and cards of a change that is left out must not block a start.
        """
        fallback = self._predict_fallback(spec.id)
        return self._old_spec(spec, fallback) if fallback else spec

    def chosen_filtered_ports(self, unit: str) -> tuple[ClosedPort, ...]:
        """Returns the ports that the packet filter must have for the start that ``choose_spec`` has recorded."""
        starting = self._attempts.record.get_or_empty(unit).starting
        return starting.filtered_ports if starting else ()

    def recorded_filtered_ports(self) -> list[ClosedPort]:
        """Returns the filtered ports of all revisions that run, are being started, or that a start may go back to."""
        records = self._attempts.record.engines.values()
        revisions = [each for record in records for each in (record.good, record.starting) if each]
        return [port for revision in revisions for port in revision.filtered_ports]

    def _predict_fallback(self, unit: str) -> Revision | None:
        """Returns the old revision that an engine's next start is likely to get; ``None`` for the planned one."""
        record = self._attempts.record.get_or_empty(unit)
        fallback = record.fallback_for(unit)
        planned = self._attempts.planned_revision(unit)
        if fallback is None or planned is None or planned.spec.kind != "engine":
            return None
        if fallback.spec.id != unit or planned.spec.accepts(fallback.spec.digest):
            return None
        if why_edit_is_left_out(record, settings_id(planned)):
            return fallback
        if self._attempts.is_only_engine(unit):
            return None
        # Weights and image are not read here. They change neither ports nor cards.
        change = record.change_to(planned.model_copy(update={"contents": fallback.contents}))
        return fallback if self._why_keep_revision(self._attempts.collect_inputs(unit, change)) else None

    async def choose_spec(self, spec: UnitSpec) -> UnitSpec:
        """Returns the specification to start, planned or last good, and records and publishes the start.

        ``spec`` is the plan's, or its variant with L3 off. May read the weights, ask the peers, write an old revision's
        files, and queue a restart for a change that is left out.
        """
        node = self._node
        plan = node.plan
        planned = self._attempts.planned_revision(spec.id)
        if plan is None or planned is None:
            return spec
        self._old_starts.pop(spec.id, None)
        self._fallback_errors.pop(spec.id, None)
        record = self._attempts.record.get_or_add(spec.id)
        is_only_engine = spec.kind == "engine" and self._attempts.is_only_engine(spec.id)
        if is_only_engine:
            record.release_turn()
        # Its start need not wait for a read, unless a link may have moved under its weights_id.
        if is_only_engine and not self._refresh_edit_state(planned) and not planned.weights.stated:
            record.record_unread_start()
            self._attempts.record_start(spec.id)
            return spec

        if spec.kind == "engine":
            self._edits.update_applied(planned)  # an operator's start may try again what has failed
        revision = await self._read_contents(planned)
        change = record.change_to(revision)
        shared_change = None if is_only_engine else change  # the turn and the halts are for this
        why_deferred = await self._negotiate_change(spec, shared_change) if shared_change else ""
        why_left_out = ""
        moved_link = ""
        if spec.kind == "engine":
            self._edits.record_start(revision, change)
            if not self._is_forced_by_operator(spec.id):
                moved_link = why_link_is_left_out(record.good, revision)
            why_left_out = moved_link or why_edit_is_left_out(record, settings_id(revision))
        why_old = why_left_out or why_deferred
        last_instance = node.supervisor.instance(spec.id)
        fallback = record.fallback_for(spec.id)
        if why_old and fallback and await self._prepare_old_revision(fallback, revision, plan, why_old):
            record.record_old_start(fallback, last_instance)
            if moved_link:
                self._drop_requests_for_link(spec.id, moved_link)
            if not why_left_out:
                self._ask_for_change(spec.id)
            spec = self._old_spec(spec, fallback)
        else:
            tried = self._attempts.make_attempt(spec.id, Stage.TRYING, change) if shared_change else None
            record.record_start(revision, tried, last_instance)
        self._attempts.record_start(spec.id)
        self._attempts.publish()  # before the process exists, so that the next daemon knows what it runs with
        return spec

    def redirect(self, spec: UnitSpec) -> UnitSpec:
        """Returns ``spec`` pointed to the old weights, image and files if the old revision was chosen, else as is."""
        start = self._old_starts.get(spec.id)
        return start.redirect(spec) if start else spec

    def old_worker(self, unit: str) -> Worker | None:
        """Returns the gateway entry of an engine that runs its old revision; ``None`` for any other unit."""
        old = self._old_revision(unit)
        return old.worker if old else None

    def old_key_plan(self, unit: str) -> KeyPlan | None:
        """Returns the key plan, with the old weights' real paths, of an engine that runs its old revision."""
        old = self._old_revision(unit)
        if old is None or old.spec.kv_keys is None:
            return None
        return redirect_key_plan(old.spec.kv_keys, old.contents.real_paths | old.copied_paths)

    def notes(self) -> list[str]:
        """Returns a line for each unit that could not start with its old revision, with the reason."""
        return [
            f"{unit_name(unit)}: {text}"
            for unit, text in self._fallback_errors.items()
            if self._node.view(unit)
        ]

    def _refresh_edit_state(self, planned: Revision) -> bool:
        """Returns whether the start may bring an edit that nobody has applied; if not, clears the recorded edit.

        An operator's request for the revision is recorded on the way.
        """
        record = self._attempts.record.get_or_add(planned.spec.id)
        good = record.good
        may_be_edited = good is not None and (good.values != planned.values or bool(planned.option_file))
        if may_be_edited and not self._edits.update_applied(planned):
            return True
        record.record_edit(None)
        return False

    def _old_revision(self, unit: str) -> Revision | None:
        """Returns the unit's fallback revision if the last start used it, else ``None``."""
        engine = self._attempts.record.engines.get(unit)
        return engine.fallback_for(unit) if engine and engine.runs_old else None

    def _old_spec(self, spec: UnitSpec, old: Revision) -> UnitSpec:
        """Returns the old revision's specification, with L3 off if ``spec`` has L3 off."""
        if not spec.awaits_pool:
            return old.spec
        return without_pool(old.spec, self._node.plugins.drivers.get(old.spec.plugin or ""), old.files or ())

    async def _read_contents(self, revision: Revision) -> Revision:
        """Returns the revision with its contents, and shows the read as the unit's problem meanwhile."""
        supervisor = self._node.supervisor
        if paths := format_identity_paths(revision.weights):
            reason = f"reads {paths} before its start; if that does not end, check the mount"
            supervisor.set_problem(revision.spec.id, "prepare", reason)
        try:
            return await with_contents(revision, self._identities)
        finally:
            supervisor.set_problem(revision.spec.id, "prepare", None)

    async def _negotiate_change(self, spec: UnitSpec, change: Change) -> str:
        """Announces the change to the peers, and returns why this start must leave it out, or "".

        A follower first waits for its head.
        """
        attempts = self._attempts
        record = attempts.record.get_or_add(spec.id)
        await self._wait_for_head(spec.id, change)
        if record.attempt is None:
            # Of two units that crash at once, at least one sees the other.
            record.record_attempt(attempts.make_attempt(spec.id, Stage.ASKS, change))
        if spec.kind != "meta":  # after a failover, the whole pool would wait for the lost master's answer
            await attempts.exchange_with_peers()
        return self._why_keep_revision(attempts.collect_inputs(spec.id, change))

    async def _wait_for_head(self, unit: str, change: Change) -> None:
        """Polls the peers until the engine's head has chosen its revision, for ``HEAD_WAIT_SECONDS`` at most."""
        supervisor = self._node.supervisor
        deadline_seconds = monotonic_seconds() + HEAD_WAIT_SECONDS
        try:
            while (
                awaits_head(self._attempts.collect_inputs(unit, change))
                and monotonic_seconds() < deadline_seconds
            ):
                supervisor.set_problem(
                    unit, "prepare", "waits until its head has chosen the settings to start with"
                )
                await asyncio.sleep(HEAD_POLL_SECONDS)
                await self._attempts.exchange_with_peers()
        finally:
            supervisor.set_problem(unit, "prepare", None)

    def _why_keep_revision(self, rollout: RolloutInputs) -> str:
        """Returns why the unit starts with its last good revision; "" if it gets the planned revision."""
        unit = rollout.unit
        planned = self._attempts.planned_revision(unit)
        return why_start_keeps_revision(
            rollout,
            is_forced=any(restart.ignores_halt for restart in self._pending_restarts_of(unit)),
            is_asked_for=self._is_change_asked_for(unit),
            has_crashed=self._has_crashed(unit),
            why_no_place=self._moves.describe_occupants(planned.spec) if planned else "",
        )

    def _ask_for_change(self, unit: str) -> None:
        """Queues a restart for the change that a boot or an operator's start should have brought.

        Does nothing after a crash, or if a pending restart already asks for the change.
        """
        if not self._has_crashed(unit) and not self._is_change_asked_for(unit):
            reason = "it was started without its change"
            self._node.queue_restart(Restart(unit, "settings", reason, was_left_out=True))

    def _drop_requests_for_link(self, unit: str, why: str) -> None:
        """Ends the requests of an operator or an apply, which would otherwise restart the engine again and again."""
        advice = (
            "put the link back or change weights_id;"
            f" if the weights are equal, kvtierctl restart --ignore-halt {unit_name(unit)} takes them"
        )
        for restart in self._pending_restarts_of(unit):
            if not restart.is_automatic:
                restart.is_change_refused = True
                restart.mark_ended("dropped", f"{why}; {advice}")

    def _is_forced_by_operator(self, unit: str) -> bool:
        return any(r.ignores_halt and r.requester == "operator" for r in self._pending_restarts_of(unit))

    def _pending_restarts_of(self, unit: str) -> list[Restart]:
        return [restart for restart in self._node.restarts.pending() if restart.unit == unit]

    def _is_change_asked_for(self, unit: str) -> bool:
        """Returns whether a pending restart of an operator or an apply asks for the planned revision."""
        return any(
            not r.is_automatic and r.target is RestartTarget.PLANNED for r in self._pending_restarts_of(unit)
        )

    def _has_crashed(self, unit: str) -> bool:
        """Returns whether the unit, which is down, had an earlier run that no operator has stopped."""
        return self._node.supervisor.instance(unit) is not None and unit not in self._attempts.stopped_units

    async def _prepare_old_revision(self, old: Revision, new: Revision, plan: NodePlan, why: str) -> bool:
        """Writes the old revision's files for the coming start, and returns whether that revision can start.

        Either outcome adds an event, which gives ``why`` as the reason to leave the change out. After False, the unit
        is down anyway and may try the change.

        Raises:
            UnitError: the new revision's weights are missing too. The supervisor tries again.
        """
        node = self._node
        unit = new.spec.id
        try:
            start = await prepare_old_start(old, plan, self._identities)
        except KvtierError as error:
            if old.contents.readable and lacks_weights(old, new):
                # A mount that is away for a moment must not let the change through.
                self._attempts.record.get_or_add(unit).release_turn()
                raise UnitError(
                    f"its weights cannot be read in {format_identity_paths(new.weights)}",
                    hint="check the mount",
                    code="engine.weights-missing",
                ) from error
            text = f"{error.message}, so it was started with a change that it should not get yet: {why}"
            self._fallback_errors[unit] = text
            node.events.add("error", "engine.old-revision-gone", text, unit=unit)
            return False
        driver = node.plugins.drivers.get(old.spec.plugin or "")
        self._old_starts[unit] = start._replace(has_served_names=bool(getattr(driver, "served_names", None)))
        kept = "settings, weights and image" if old.spec.kind == "engine" else "settings"
        text = f"it starts with the {kept} that it ran with, since {why}"
        node.events.add("warning", "engine.old-revision", text, unit=unit)
        return True
