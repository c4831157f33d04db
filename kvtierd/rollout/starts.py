"""Carries out ``decision.why_start_keeps_revision``: a unit starts with the planned revision, or with its last good one."""

from __future__ import annotations

import asyncio

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.wording import unit_name
from kvtierd.errors import KvtierError
from kvtierd.node.identities import Identities, paths_of
from kvtierd.node.restart_queue import Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.plan.model import KeyPlan, NodePlan, UnitSpec, Worker
from kvtierd.plan.pool_wait import without_pool
from kvtierd.rollout.attempts import Attempts
from kvtierd.rollout.decision import (
    Rollout,
    awaits_head,
    halting_failures,
    why_edit_is_left_out,
    why_start_keeps_revision,
)
from kvtierd.rollout.edits import settings_id
from kvtierd.rollout.old_start import OldStart, redirected_keys
from kvtierd.rollout.reader import prepare_old_start, with_contents
from kvtierd.rollout.revision import Change, Revision
from kvtierd.rollout.turn import Stage
from kvtierd.rollout.unapplied_edits import LEFT_OUT, UnappliedEdits

HEAD_WAIT_SECONDS = 120.0  # then a follower takes its change, and its head follows that
HEAD_POLL_SECONDS = 0.5


class UnitStarts:
    """Before each start, the supervisor calls ``choose`` and then ``redirect`` with its result."""

    def __init__(self, node: Node, attempts: Attempts, identities: Identities, edits: UnappliedEdits) -> None:
        self._node = node
        self._attempts = attempts
        self._identities = identities
        self._edits = edits
        self._old_starts: dict[str, OldStart] = {}
        # By unit, why its last start could not have the old revision.
        self._fallback_errors: dict[str, str] = {}

    def expected(self, spec: UnitSpec) -> UnitSpec:
        """Returns what ``choose`` is likely to. The ports and cards of a change that is left out must not block a start."""
        history = self._attempts.history.find(spec.id)
        fallback = history.fallback_for(spec.id)
        planned = self._attempts.planned(spec.id)
        if spec.kind != "engine" or fallback is None or planned is None:
            return spec
        if fallback.spec.id != spec.id or planned.spec.accepts(fallback.spec.digest):
            return spec
        if why_edit_is_left_out(history, settings_id(planned)):
            return self._old_spec(spec, fallback)
        if self._attempts.is_unrivalled(spec.id):
            return spec
        # Weights and image are not read here. They change neither ports nor cards.
        change = history.change_to(planned.model_copy(update={"contents": fallback.contents}))
        keeps_revision = self._decide(self._attempts.rollout(spec.id, change))
        return self._old_spec(spec, fallback) if keeps_revision else spec

    async def choose(self, spec: UnitSpec) -> UnitSpec:
        """Returns what to start, and records that. ``spec`` is the plan's, or its variant with L3 off."""
        node = self._node
        plan = node.plan
        planned = self._attempts.planned(spec.id)
        if plan is None or planned is None:
            return spec
        self._old_starts.pop(spec.id, None)
        self._fallback_errors.pop(spec.id, None)
        history = self._attempts.history.of(spec.id)
        is_only_engine = spec.kind == "engine" and self._attempts.is_unrivalled(spec.id)
        if is_only_engine:
            history.release_turn()
        if is_only_engine and not self._may_bring_edit(planned):  # so its start need not wait for a read
            history.record_unread_start()
            self._attempts.record_start(spec.id)
            return spec

        revision = await self._read(planned)
        change = history.change_to(revision)
        shared_change = None if is_only_engine else change  # the turn and the halts are for this
        why_held = await self._why_old_revision(spec, shared_change) if shared_change else ""
        why_left_out = ""
        if spec.kind == "engine":
            self._edits.record_start(revision, change)
            why_left_out = why_edit_is_left_out(history, settings_id(revision))
        why_old = why_left_out or why_held
        last_instance = node.supervisor.instance(spec.id)
        fallback = history.fallback_for(spec.id)
        if why_old and fallback and await self._prepare_old(fallback, plan, spec.id, why_old):
            history.record_old_start(fallback, last_instance)
            if not why_left_out:
                self._ask_for_change(spec.id)
            spec = self._old_spec(spec, fallback)
        else:
            tried = self._attempts.new(spec.id, Stage.TRYING, change) if shared_change else None
            history.record_start(revision, tried, last_instance)
        self._attempts.record_start(spec.id)
        self._attempts.publish()  # before the process exists, so that the next daemon knows what it runs with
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
        return redirected_keys(old.spec.kv_keys, old.contents.real_paths | old.copied_paths)

    def notes(self) -> list[str]:
        """Names the units that could not start with what they ran with."""
        return [
            f"{unit_name(unit)}: {text}"
            for unit, text in self._fallback_errors.items()
            if self._node.view(unit)
        ]

    def _may_bring_edit(self, planned: Revision) -> bool:
        """Whether the start may bring an edit that nobody has applied. If not, any earlier one is forgotten."""
        history = self._attempts.history.of(planned.spec.id)
        good = history.good
        may_be_edited = good is not None and (good.values != planned.values or bool(planned.option_file))
        if may_be_edited and not self._edits.is_applied(planned):
            return True
        history.record_edit(None)
        return False

    def _old_revision(self, unit: str) -> Revision | None:
        engine = self._attempts.history.engines.get(unit)
        return engine.fallback_for(unit) if engine and engine.runs_old else None

    def _old_spec(self, spec: UnitSpec, old: Revision) -> UnitSpec:
        """The old specification, with L3 off if ``spec`` has it off."""
        if not spec.awaits_pool:
            return old.spec
        return without_pool(old.spec, self._node.plugins.drivers.get(old.spec.plugin or ""), old.files or ())

    async def _read(self, revision: Revision) -> Revision:
        supervisor = self._node.supervisor
        if paths := paths_of(revision.weights):
            reason = f"reads {paths} before its start; if that does not end, check the mount"
            supervisor.set_problem(revision.spec.id, "prepare", reason)
        try:
            return await with_contents(revision, self._identities)
        finally:
            supervisor.set_problem(revision.spec.id, "prepare", None)

    async def _why_old_revision(self, spec: UnitSpec, change: Change) -> str:
        """Returns why this start must leave its change out, or ""."""
        attempts = self._attempts
        history = attempts.history.of(spec.id)
        await self._wait_for_head(spec.id, change)
        if history.attempt is None:
            # Of two units that crash at once, at least one sees the other.
            history.record_attempt(attempts.new(spec.id, Stage.ASKS, change))
        if spec.kind != "meta":  # after a failover, the whole pool would wait for the lost master's answer
            await attempts.ask_peers()
        rollout = attempts.rollout(spec.id, change)
        why = self._decide(rollout)
        if why:
            history.record_halt(change, rollout.failures, halting_failures(rollout))
        return why

    async def _wait_for_head(self, unit: str, change: Change) -> None:
        """Lets the head of a multi-host engine choose its revision before this part does."""
        supervisor = self._node.supervisor
        deadline_seconds = monotonic_seconds() + HEAD_WAIT_SECONDS
        try:
            while (
                awaits_head(self._attempts.rollout(unit, change)) and monotonic_seconds() < deadline_seconds
            ):
                supervisor.set_problem(
                    unit, "prepare", "waits until its head has chosen the settings to start with"
                )
                await asyncio.sleep(HEAD_POLL_SECONDS)
                await self._attempts.ask_peers()
        finally:
            supervisor.set_problem(unit, "prepare", None)

    def _decide(self, rollout: Rollout) -> str:
        unit = rollout.unit
        return why_start_keeps_revision(
            rollout,
            is_forced=any(restart.ignores_halt for restart in self._requests_for(unit)),
            is_asked_for=self._is_change_asked_for(unit),
            has_crashed=self._has_crashed(unit),
        )

    def _ask_for_change(self, unit: str) -> None:
        """Queues a restart for the change that a boot or an operator's start should have brought."""
        if not self._has_crashed(unit) and not self._is_change_asked_for(unit):
            self._node.queue_restart(Restart(unit, "settings", LEFT_OUT))

    def _requests_for(self, unit: str) -> list[Restart]:
        return [restart for restart in self._node.restarts.pending() if restart.unit == unit]

    def _is_change_asked_for(self, unit: str) -> bool:
        return any(not r.automatic and r.target is RestartTarget.PLANNED for r in self._requests_for(unit))

    def _has_crashed(self, unit: str) -> bool:
        return self._node.supervisor.instance(unit) is not None and unit not in self._attempts.stopped

    async def _prepare_old(self, old: Revision, plan: NodePlan, unit: str, why: str) -> bool:
        """Returns whether the old revision can start. If not, the unit is down anyway and may try the change."""
        node = self._node
        try:
            start = await prepare_old_start(old, plan, self._identities)
        except KvtierError as error:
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
