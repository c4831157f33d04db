"""Applies settings: makes and checks a plan, then sets up hugepages, directories and files.

An error before ``_apply_plan`` leaves the host unchanged, apart from an early reservation of hugepages.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence

from kvtierd.base.accounts import file_owner
from kvtierd.base.clock import unix_seconds
from kvtierd.base.events import Severity
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.secrets.redact import redact
from kvtierd.base.tasks import suppress_and_log, write_in_thread
from kvtierd.base.wording import pluralize
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import ClusterError, KvtierError, PlanError, StateError
from kvtierd.host.memcache_tls import prepare_tls
from kvtierd.node.applying.candidate import CandidatePlan, CandidatePlanner
from kvtierd.node.applying.changes import ChangeDescriber, NamesLost, PreviewMoves, WhyHalted
from kvtierd.node.applying.hugepages import PlanHugepages
from kvtierd.node.applying.refusals import (
    is_gateway_stale,
    raise_if_only_invalid_keys,
    refuse_accidental_rename,
    refuse_breakage,
    refuse_gateway_without_engines,
)
from kvtierd.node.applying.restarts import handle_ssd_changes, queue_changed_restarts
from kvtierd.node.applying.running import units_with_old_cluster
from kvtierd.node.gateway_keys import GatewayKeys
from kvtierd.node.history.entries import (
    Entry,
    EntryOutcome,
    Origin,
    SettingsSnapshot,
    Source,
    settings_digest,
)
from kvtierd.node.host_setup import (
    check_host,
    make_directories,
    save_plan,
    sync_files,
)
from kvtierd.node.joining.cluster_entry import ClusterEntry, describe_join_refusal
from kvtierd.node.joining.witness import is_witness
from kvtierd.node.planning.inputs import prepare_emulation
from kvtierd.node.planning.writable_programs import OPEN_PROGRAM, writable_program_warnings
from kvtierd.node.preview.describe import setting_messages
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node, PlanState
from kvtierd.node.stores.adjustments import adjustments_file, write_adjustments
from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan, Refusal
from kvtierd.settings import Settings
from kvtierd.settings.copies import FileCopy, load_and_copy, load_copies
from kvtierd.settings.difference import diff_settings, setting_values
from kvtierd.settings.load import InvalidSettingsError
from kvtierd.units.unit_state import UnitState

ChangeRefusals = Callable[[Settings, Inventory, NodePlan, NodePlan | None], Awaitable[list[Refusal]]]

REFUSED = ProblemKind(
    "plan.refused", "No plan can be made from the settings, so the last one stays in force."
)
NEEDS_APPLY = ProblemKind(
    "plan.needs-apply", "The settings need restarts, which only `kvtierctl apply` begins."
)


def _describe_plan_error(error: KvtierError) -> Problem:
    if isinstance(error, ClusterError):
        return describe_join_refusal(error)
    kind = NEEDS_APPLY if error.stable_code == NEEDS_APPLY.code else REFUSED
    return kind(error.message, hint=error.hint or "correct that, then run kvtierctl apply")


class SettingsApplier:
    """Applies settings and policy adjustments to a node, one change at a time.

    Args:
        on_plan: Awaited when a plan has been put in force.
        workers: Returns the engines of all nodes, as the gateways see them.
        refresh_workers: Brings that view up to date.
        why_halted: Returns, for those of the given units whose restart into a plan would be halted, the reason.
        with_edited_options: Returns the engines of a plan whose ``config`` file has changed since their start.
        names_lost: Returns the served names in use whose last engine a plan, given with its names by unit, takes away.
        change_refusals: Returns what doctor has against a plan that is to replace another.
        units_to_retry: Returns the units that have failed with what they never served with.
        entry: Checks a change of ``[cluster]``, and keeps it out of the plan while the daemon has the old values.
        preview_moves: Returns why engines that trade ports or devices would be deadlocked, by unit, and notes on order.
        gateway_keys: Knows what the running gateway was started with.
        has_gate_turned_off: Returns whether the reuse gate has turned itself off.
        why_drain_is_short: Returns why an engine's state allows no long wait for its requests, else ``None``.

    Attributes:
        seen_dies: How many NPUs the last attempt found; ``None`` before the first, and in emulation.
    """

    def __init__(
        self,
        node: Node,
        on_plan: Callable[[], Awaitable[None]],
        workers: Callable[[], Sequence[pb.GatewayWorker]] = tuple,
        refresh_workers: Callable[[], Awaitable[None]] | None = None,
        why_halted: WhyHalted | None = None,
        with_edited_options: Callable[[NodePlan], Awaitable[set[str]]] | None = None,
        names_lost: NamesLost = lambda *_: [],
        change_refusals: ChangeRefusals | None = None,
        entry: ClusterEntry | None = None,
        gateway_keys: GatewayKeys | None = None,
        units_to_retry: Callable[[], Collection[str]] = tuple,
        preview_moves: PreviewMoves = lambda *_: ({}, []),
        has_gate_turned_off: Callable[[], bool] = bool,
        why_drain_is_short: Callable[[str], str | None] = lambda _: None,
    ) -> None:
        self._units_to_retry = units_to_retry
        self._gateway_keys = gateway_keys
        self._change_refusals = change_refusals
        self._entry = entry or ClusterEntry(node)
        self._with_edited_options = with_edited_options
        self.node = node
        self._on_plan = on_plan
        self._last_applied: NodePlan | None = None
        # Held from planning to the end of applying, so that no other change is applied in between.
        self._reload_lock = asyncio.Lock()
        self._adjustments_file = adjustments_file(
            node.state_dir, lambda text: node.events.add("error", "policy.adjustments", text)
        )
        self._reported_problems: set[str] = set()  # problems that already have an event
        self.seen_dies: int | None = None
        self._requested_settings = node.settings  # as read at the start or by the last reload
        self._requested_copies: tuple[FileCopy, ...] = ()
        self._inventory_gaps = 0  # of the plan in force, see ``CandidatePlan``
        self._planner = CandidatePlanner(node, self._entry, self._adjustments_file, refresh_workers)
        self._changes = ChangeDescriber(
            node, workers, names_lost, preview_moves, why_halted, has_gate_turned_off, why_drain_is_short
        )
        self._hugepages = PlanHugepages(node)

    @property
    def has_accepted_plan(self) -> bool:
        """Whether a plan has been applied since the daemon started."""
        return self.node.plan_state.is_accepted

    @property
    def needs_retry(self) -> bool:
        """Whether ``retry`` may find a better plan: the plan is untried, refused, or from an incomplete inventory."""
        return self.node.plan_state not in {PlanState.COMPLETE, PlanState.NEEDS_APPLY}

    async def retry(self, *, restart_changed: bool) -> bool:
        """Makes and applies a plan, starts failed units if more NPUs have appeared, and returns whether it applied one.

        Does not read the settings file, which may be half edited.

        An accepted plan is replaced only by one for the same settings with more NPUs or fewer gaps.

        Raises:
            KvtierError: as ``reload`` does.
        """
        async with self._reload_lock:
            node = self.node
            dies_before = self.seen_dies or 0  # read first: ``_check_and_apply`` overwrites it
            settings = node.settings if self.has_accepted_plan else self._requested_settings
            with contextlib.nullcontext() if self.has_accepted_plan else self._track_plan_problem():
                new = await self._planner.make(settings, node.plugins, None, restart_changed=restart_changed)
                if self.has_accepted_plan and not self._is_better(new):
                    return False
                await self._check_and_apply(new, restart_changed=restart_changed)
            if new.plan.dies > dies_before:
                for view in node.supervisor.views():
                    if view.state is UnitState.FAILED and new.plan.unit(view.id) is not None:
                        node.supervisor.request_start(view.id)
            return True

    def _is_better(self, new: CandidatePlan) -> bool:
        """Returns whether ``new`` has more NPUs than the plan in force, or as many and fewer gaps; true without a plan."""
        plan = self.node.plan
        if plan is None:
            return True
        if new.plan.dies != plan.dies:
            return new.plan.dies > plan.dies
        return new.inventory_gaps < self._inventory_gaps

    async def reload(
        self, restart_changed: bool, *, is_first: bool = False, origin: Origin | None = None
    ) -> pb.ReloadReply:
        """Reloads plugins and settings, makes and applies a plan, and returns the changes.

        ``restart_changed`` queues restarts of the changed units. A refusal is recorded as the plan problem, and leaves
        the old plan in force. A witness only takes the new settings.

        ``is_first``: the daemon has just started, so its fallback, if any, is read in place of the file.
        ``origin`` is for what no operator's apply or reload has brought.

        Raises:
            KvtierError: the settings are wrong, the plan is refused, or applying it failed. Also if there was nothing
                to bring but an invalid key or certificate.
        """
        async with self._reload_lock:
            node = self.node
            with self._track_plan_problem():
                # One may have been installed meanwhile.
                node.plugins = await asyncio.to_thread(node.access.load_plugins)
                copies = node.fallback.copies if is_first and node.fallback is not None else ()
                self._requested_settings, self._requested_copies = await self._read_settings(copies)
                source = Source.APPLY if restart_changed else Source.RELOAD
                if is_first:
                    source = Source.FALLBACK if copies else Source.START
                origin = origin or Origin(source)
                if is_first:
                    await self._prepare_stored_emulation()
                if await self._is_still_witness(self._requested_settings):
                    await self._entry.check_change(self._requested_settings, None)
                    changed = diff_settings(node.settings, self._requested_settings)
                    node.settings = self._requested_settings  # it has no plan, but follows the list of peers
                    node.set_settings_copies(self._requested_copies)
                    self._record_entry(origin, SettingsSnapshot(values=setting_values(node.settings)), {})
                    return pb.ReloadReply(changed_settings=setting_messages(changed))
                new = await self._planner.make(
                    self._requested_settings, node.plugins, None, restart_changed=restart_changed
                )
                new = dataclasses.replace(new, origin=origin)
                if restart_changed:
                    new = await self._with_extra_restarts(new)
                new = await self._with_gateway_change(new)
                reply = await self._check_and_apply(new, restart_changed=restart_changed)
        if restart_changed:
            raise_if_only_invalid_keys(new.gateway, reply)
            await self._changes.add_halted_restarts(new, reply)
        return reply

    async def preview(
        self, copies: tuple[FileCopy, ...] = (), relinked: frozenset[str] = frozenset()
    ) -> pb.ReloadReply:
        """Returns what ``reload`` with restarts would do now, and changes nothing. Raises as ``reload`` does.

        ``copies`` are read in place of the settings files. ``relinked`` is as in ``Origin``.
        """
        reply, _ = await self.preview_plan(copies, relinked)
        return reply

    async def preview_plan(
        self, copies: tuple[FileCopy, ...], relinked: frozenset[str]
    ) -> tuple[pb.ReloadReply, CandidatePlan | None]:
        """Returns the reply of ``preview``, and the plan that it describes; a witness has none."""
        async with self._reload_lock:
            plugins = await asyncio.to_thread(self.node.access.load_plugins)
            settings, _ = await self._read_settings(copies)
            if await self._is_still_witness(settings):
                await self._entry.check_change(settings, None)
                changed = diff_settings(self.node.settings, settings)
                return pb.ReloadReply(changed_settings=setting_messages(changed), dry_run=True), None
            new = await self._planner.make(settings, plugins, None, restart_changed=True)
            new = dataclasses.replace(new, origin=Origin(Source.APPLY, relinked=relinked))
            new = await self._with_gateway_change(await self._with_extra_restarts(new))
            await self._check_candidate(new, restart_changed=True)
            files = await asyncio.to_thread(sync_files, new.plan.files, dry_run=True)
            reply = self._changes.describe(new, files)
            reply.dry_run = True
        if not copies:
            raise_if_only_invalid_keys(new.gateway, reply)
        await self._changes.add_halted_restarts(new, reply)
        return reply, new

    async def _is_still_witness(self, settings: Settings) -> bool:
        return self.node.witness and await asyncio.to_thread(is_witness, settings)

    async def adjust(self, change: Callable[[Adjustments], Adjustments]) -> NodePlan:
        """Applies and returns a plan with changed policy adjustments, without restarting the changed units.

        The settings file is not read again. The adjustments are saved before the host is changed.

        Raises:
            KvtierError: as ``reload`` does. Adjustments and files are then restored, unless the plan is already in force.
        """
        async with self._reload_lock:
            node = self.node
            adjusted = change(node.adjusted)
            node.plugins = await asyncio.to_thread(node.access.load_plugins)
            new = await self._planner.make(node.settings, node.plugins, adjusted, restart_changed=False)
            await self._check_candidate(new, restart_changed=False)
            await write_in_thread(write_adjustments, self._adjustments_file, adjusted)
            try:
                await self._apply_plan(new, restart_changed=False)
            except BaseException:
                await self._roll_back(new.plan)
                raise
            return new.plan

    @contextlib.contextmanager
    def _track_plan_problem(self) -> Iterator[None]:
        """Records the block's ``KvtierError`` as the plan problem and re-raises it; success clears the problem.

        The status shows the problem. The current plan stays in force. Invalid settings are not recorded under a fallback.
        """
        try:
            yield
        except KvtierError as error:
            # The fallback's own problem names the mistake.
            is_shown = self.node.fallback is not None and isinstance(error, InvalidSettingsError)
            if not is_shown:
                self.record_failure(_describe_plan_error(error))
            raise
        self.node.plan_problem = None

    def record_failure(self, problem: Problem) -> None:
        """Sets the node's plan problem and, until a plan is accepted, the state ``REFUSED`` or ``NEEDS_APPLY``."""
        self.node.plan_problem = problem
        if not self.has_accepted_plan:
            needs_apply = problem.code == NEEDS_APPLY.code
            self.node.plan_state = PlanState.NEEDS_APPLY if needs_apply else PlanState.REFUSED

    async def _check_and_apply(self, new: CandidatePlan, *, restart_changed: bool) -> pb.ReloadReply:
        """Checks and applies the plan, and returns the changes.

        Claims the state directory if a cluster is to be joined. Updates the plan state and, even on error, ``seen_dies``.

        A refused plan raises, but before the first accepted plan it may still have hugepages reserved early.
        """
        try:
            if new.plan.refusals:
                await self._hugepages.reserve_early(new)
                await self._hugepages.reserve_for_stored_plan(new)
            await self._check_candidate(new, restart_changed=restart_changed)
            await self._claim_state(new.settings)
            reply = await self._apply_plan(new, restart_changed=restart_changed)
        finally:
            # Not sooner: units that wait for cards would start under the last plan.
            self.seen_dies = None if new.plan.emulated else new.plan.dies
        self.node.plan_state = PlanState.INCOMPLETE if new.inventory_gaps else PlanState.COMPLETE
        return reply

    async def _claim_state(self, settings: Settings) -> None:
        """Claims the state directory if the node has yet to join the cluster of ``settings``.

        Another node's state is thus set aside before its plan is replaced. A refusal is suppressed here, and
        ``ClusterEntry.admit`` reports it.
        """
        if settings.cluster.mode != "standalone" and not self.node.membership.is_clustered:
            with suppress_and_log("claim the state directory", ClusterError):
                await self._entry.claim_state(settings)

    async def _prepare_stored_emulation(self) -> None:
        """Prepares the emulation, which a boot has removed, for the stored plan: the first new one may be refused."""
        stored = self.node.plan
        if stored is not None and stored.emulated:
            await asyncio.to_thread(prepare_emulation, self.node.settings)

    async def _roll_back(self, plan: NodePlan) -> None:
        """Restores the saved adjustments and the generated files after a failed change, unless ``plan`` is in force.

        A failure to restore them becomes an event.
        """
        node = self.node
        if self._last_applied is plan:
            return  # it is in force
        try:
            await write_in_thread(write_adjustments, self._adjustments_file, node.adjusted)
            if node.plan is not None:
                await asyncio.to_thread(sync_files, node.plan.files)
        except (KvtierError, OSError) as error:
            node.events.add(
                "error",
                "policy.half-done",
                f"a change could not be applied, and what was written of it stays until kvtierctl reload: {error}",
            )

    async def _read_settings(
        self, copies: tuple[FileCopy, ...] = ()
    ) -> tuple[Settings, tuple[FileCopy, ...]]:
        """Returns the settings from ``copies``, else from disk, with copies of their files.

        Raises ``PlanError`` for changed ``[paths]``.
        """
        if copies:
            settings = await asyncio.to_thread(load_copies, self.node.settings_file, copies)
        else:
            settings, copies = await asyncio.to_thread(load_and_copy, self.node.settings_file)
        if settings.paths != self.node.settings.paths:
            raise PlanError(
                "[paths] cannot change while kvtierd runs", hint="kvtierctl stop --all, then restart kvtierd"
            )
        return settings, copies

    async def _with_extra_restarts(self, new: CandidatePlan) -> CandidatePlan:
        """Returns ``new`` with what only an operator's apply restarts, although the plan may be the same.

        Those are the engines whose ``config`` file has changed, and the units that have failed with a change.
        """
        edited = await self._with_edited_options(new.plan) if self._with_edited_options else ()
        return dataclasses.replace(
            new, edited=edited, retried={*self._units_to_retry(), *new.origin.relinked}
        )

    async def _with_gateway_change(self, new: CandidatePlan) -> CandidatePlan:
        """Returns ``new`` with what it, and replaced key files, change for the gateway's clients."""
        if self._gateway_keys is None:
            return new
        change = await self._gateway_keys.compare(new.settings, new.inventory, new.plan)
        return dataclasses.replace(new, gateway=change)

    async def _check_candidate(self, new: CandidatePlan, *, restart_changed: bool) -> None:
        """Raises if the plan has refusals, does not fit the host or the cluster, or would break running units.

        Once a plan is accepted, doctor's refusals and a gateway left without engines raise too. So do invalid keys, if
        the gateway is to restart for its settings.
        """
        plan = new.plan
        refusals = list(plan.refusals)
        # Not for the first plan: at a boot the other units must start, and each unit reports what it lacks.
        if self.has_accepted_plan and self._change_refusals is not None:
            refusals += await self._change_refusals(new.settings, new.inventory, plan, self.node.plan)
        if not refusals and restart_changed and is_gateway_stale(self.node, plan):
            refusals += new.gateway.refusals
        if refusals:
            raise PlanError(
                "the plan is refused: " + redact("; ".join(r.message for r in refusals)),
                hint=redact("; ".join(dict.fromkeys(r.hint for r in refusals if r.hint))),
                code="plan.refused",
            )
        await check_host(new.settings, plan)
        await self._entry.check_change(new.settings, plan)
        refuse_breakage(self.node, new.settings, plan, restart_changed=restart_changed)
        refuse_gateway_without_engines(self.node, new.settings)
        refuse_accidental_rename(self.node, new.settings, plan)

    def _find_stale_and_changed(
        self, new: CandidatePlan, stale_units: Sequence[str]
    ) -> tuple[dict[str, str], set[str]]:
        """Returns the digests of the running units that lack the new settings, and the units with another plan."""
        node = self.node
        plan = new.plan
        digests_before = {unit.id: unit.digest for unit in node.plan.units} if node.plan else {}
        changed = {unit.id for unit in plan.units if digests_before.get(unit.id) != unit.digest}
        # While a resize waits, the plan keeps the providers as they are, although their settings have changed.
        unresized = {
            unit.id for unit in plan.units if plan.pool.pending_bytes and plan.pool.is_provider(unit)
        }
        running = node.supervisor.running_digests()
        stale = {unit: running[unit] for unit in (*stale_units, *unresized) if unit in running}
        return stale, changed | unresized

    def _record_entry(
        self,
        origin: Origin,
        snapshot: SettingsSnapshot,
        stale: Mapping[str, str],
        changed: Collection[str] = (),
    ) -> None:
        """Adds the settings in force to the history in memory, unless they are its last entry."""
        node = self.node
        entry = Entry(
            at_unix_seconds=unix_seconds(),
            source=origin.source,
            revision=origin.revision,
            outcome=EntryOutcome.UNAPPLIED if node.only_reloaded else EntryOutcome.APPLIED,
            digest=settings_digest(node.settings),
            files=node.settings_copies,
            units={unit.id: unit.digest for unit in node.plan.units} if node.plan else {},
            changed_units=tuple(sorted(changed)),
            old_runs=tuple(filter(None, map(node.supervisor.instance, sorted(origin.relinked)))),
            snapshot=snapshot,
        )
        history = node.history.settings.with_values(settings_file=str(node.settings_file))
        node.history.settings = history.with_accepted(entry, stale)

    def _report_problems(self, plan: NodePlan, programs: list[str]) -> None:
        """Adds an event for each new problem with a plugin, a program or a left-out engine, once while it lasts."""
        problems: dict[str, tuple[Severity, str]] = dict.fromkeys(programs, ("warning", OPEN_PROGRAM))
        for plugin in self.node.plugins.plugins:
            if plugin.problem:
                problems[f"plugin {plugin.name}: {plugin.problem}"] = ("error", "plugin.broken")
            problems |= {
                f"plugin {plugin.name}: {text}": ("warning", "plugin.old") for text in plugin.warnings
            }
        problems |= dict.fromkeys(plan.left_out.values(), ("error", "engine.left-out"))
        for text, (severity, code) in problems.items():
            if text not in self._reported_problems:
                self.node.events.add(severity, code, text)
        self._reported_problems = set(problems)

    async def _apply_plan(self, new: CandidatePlan, *, restart_changed: bool) -> pb.ReloadReply:
        """Sets up hugepages, directories and files, stores the plan, puts it in force, and returns the changes.

        Also awaits ``on_plan``, adds events, and ends the backoff of changed units. With ``restart_changed``, restarts
        of all changed units are queued; without, only those for a new ``[cluster]`` or name, or for a disk that has
        another use. Raises ``PlanError`` if a running pool would grow without enough hugepages.
        """
        node = self.node
        settings = new.settings
        plan = new.plan
        if plan.emulated:
            await asyncio.to_thread(prepare_emulation, self._entry.settings_to_plan(settings))
        # Reserving sets ``node.hugepages``, which the refusal reads. Both come before the files are replaced.
        await self._hugepages.reserve(settings, plan)
        await self._hugepages.refuse_growth_without_pages(plan)
        await asyncio.to_thread(make_directories, settings, plan)
        if plan.tls is not None:
            account = file_owner(plan.tls.user)
            await asyncio.to_thread(prepare_tls, plan.tls, account.owner if account else None)
        if new.adjusted.ssd_failures and new.adjusted != node.adjusted:
            await write_in_thread(write_adjustments, self._adjustments_file, new.adjusted)
        written = await asyncio.to_thread(sync_files, plan.files)
        await write_in_thread(save_plan, settings, plan)
        reply = self._changes.describe(new, written)  # before the loop acts on the new plan
        # No await from here to ``_on_plan``: other tasks must see settings, plan and adjustments change
        # together. The first four steps read the old plan, so they come before the assignments.
        following = units_with_old_cluster(node, plan)
        node.joined = node.pool_members()
        handle_ssd_changes(node, new)
        stale_digests, changed_units = self._find_stale_and_changed(new, reply.stale_units)
        if restart_changed or settings != node.settings:
            node.only_reloaded = not restart_changed
        node.settings = settings
        # An adjustment keeps the settings, also after a refused reload.
        if settings is self._requested_settings:
            node.set_settings_copies(self._requested_copies)
        node.set_plan(plan)
        self._record_entry(new.origin, new.revision, stale_digests, changed_units)
        self._last_applied = plan
        node.adjusted = new.adjusted
        self._inventory_gaps = new.inventory_gaps
        # For the first plan, ``_check_and_apply`` sets the state after this method has succeeded.
        if self.has_accepted_plan:
            node.plan_state = PlanState.INCOMPLETE if new.inventory_gaps else PlanState.COMPLETE
        await self._on_plan()
        node.supervisor.wake()
        # No unit needs the file to run, so a full disk refuses no settings for its sake.
        with suppress_and_log("save the history", StateError):
            await write_in_thread(node.history.save)
        self._report_problems(plan, await asyncio.to_thread(writable_program_warnings, plan))
        changed = len(reply.stale_units) + len(reply.changed_down_units)
        if written or changed or reply.new_units or reply.removed_units:
            node.events.add(
                "info",
                "daemon.plan",
                f"new plan: {pluralize(len(written), 'file')} written,"
                f" {pluralize(len(plan.units), 'unit')}, {changed} changed",
            )
        for view in map(node.view, reply.changed_down_units):
            if view is not None and view.state is UnitState.BACKOFF:  # the delay was for the old settings
                node.supervisor.request_start(view.id)
        for view in map(node.view, new.retried):
            # Asked again: a stop that came while the plan was made must stay.
            is_down = view is not None and view.state in {UnitState.BACKOFF, UnitState.FAILED}
            if view is not None and is_down and plan.unit(view.id) is not None:
                node.supervisor.request_start(view.id)
        if restart_changed:
            queue_changed_restarts(node, plan, {*new.edited, *new.origin.relinked, *new.gateway.restarts})
        else:
            for unit in following:
                node.queue_restart(Restart(unit, "settings", "[cluster] or the node's name has changed"))
        return reply
