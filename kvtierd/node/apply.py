"""Applies settings: makes and checks a plan, then sets up hugepages, directories and files.

An error before ``_apply_plan`` leaves the host unchanged, apart from an early reservation of hugepages.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import sys
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence

from kvtierd import __version__
from kvtierd.base.accounts import file_owner
from kvtierd.base.clock import unix_seconds
from kvtierd.base.events import Severity
from kvtierd.base.secrets.redact import redact
from kvtierd.base.tasks import suppress_and_log, write_in_thread
from kvtierd.base.wording import pluralize
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import ClusterError, KvtierError, PlanError
from kvtierd.host.memcache_tls import prepare_tls
from kvtierd.node.ceilings import running_ceilings
from kvtierd.node.compat import has_recorded_settings
from kvtierd.node.gateway_keys import GatewayChange, GatewayKeys
from kvtierd.node.gateway_model import refuse_gateway_without_engines
from kvtierd.node.host_setup import (
    check_host,
    is_stored_plan_newer,
    make_directories,
    reserve_hugepages,
    save_plan,
    sync_files,
)
from kvtierd.node.joining.cluster_entry import ClusterEntry
from kvtierd.node.joining.witness import is_witness
from kvtierd.node.planning.container_check import with_docker_refusals_as_notes
from kvtierd.node.planning.early_hugepages import can_spare_pages, load_plan_for_early_pages, page_refusals
from kvtierd.node.planning.host_plan import plan_this_host
from kvtierd.node.planning.inputs import prepare_emulation
from kvtierd.node.planning.writable_programs import OPEN_PROGRAM, writable_program_warnings
from kvtierd.node.preview.describe import describe_change, setting_messages, snapshot_settings
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node, PlanState
from kvtierd.node.stores.adjustments import adjustments_file, read_adjustments, write_adjustments
from kvtierd.node.stores.applied_settings import SettingsSnapshot
from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.changes.cluster_binding import rebound_units
from kvtierd.plan.changes.upgrade import accept_pre_upgrade_digests
from kvtierd.plan.engines.pool_wait import without_pool
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan, PoolPlan, Refusal
from kvtierd.plan.units import META_ID, engine_id
from kvtierd.plan.validation.known_failures import tolerate_known_failures
from kvtierd.plugins import PluginSet
from kvtierd.quantities import format_size
from kvtierd.settings import Settings
from kvtierd.settings.copies import FileCopy, load_and_copy, load_copies
from kvtierd.settings.difference import diff_setting_values, diff_settings
from kvtierd.settings.load import InvalidSettingsError
from kvtierd.units.unit_state import UnitState

# Must list every ``UnitKind`` of ``plan.model``: ``queue_changed_restarts`` looks each unit's kind up here.
STOP_ORDER = ("engine", "gateway", "pool", "meta", "endpoint")
HALT_CHECK_SECONDS = 10.0
EDITED = "edited"  # stands in for the digest of a unit whose ``config`` file or key has changed

WhyHalted = Callable[[Settings, NodePlan, list[str]], Awaitable[dict[str, str]]]
PreviewMoves = Callable[[Settings, NodePlan], tuple[dict[str, str], list[str]]]
ChangeRefusals = Callable[[Settings, Inventory, NodePlan, NodePlan | None], Awaitable[list[Refusal]]]


@dataclasses.dataclass(frozen=True, slots=True)
class _CandidatePlan:
    """A plan that has not been checked yet, and what it was made from."""

    settings: Settings
    plan: NodePlan
    adjusted: Adjustments
    inventory: Inventory
    revision: SettingsSnapshot
    edited: Collection[str] = ()  # the engines to restart for their ``config`` files
    retried: Collection[str] = ()  # the failed units to start again
    gateway: GatewayChange = dataclasses.field(default_factory=GatewayChange)

    @property
    def inventory_gaps(self) -> int:
        """The number of facts about the host that could not be read; 0 in emulation, which always lacks a driver."""
        return 0 if self.plan.emulated else len(self.inventory.problems)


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
        names_lost: Callable[[NodePlan, Mapping[str, Collection[str]]], list[str]] = lambda *_: [],
        change_refusals: ChangeRefusals | None = None,
        entry: ClusterEntry | None = None,
        gateway_keys: GatewayKeys | None = None,
        units_to_retry: Callable[[], Collection[str]] = tuple,
        preview_moves: PreviewMoves = lambda *_: ({}, []),
    ) -> None:
        self._units_to_retry = units_to_retry
        self._preview_moves = preview_moves
        self._gateway_keys = gateway_keys
        self._names_lost = names_lost
        self._change_refusals = change_refusals
        self._entry = entry or ClusterEntry(node)
        self._with_edited_options = with_edited_options
        self.node = node
        self._on_plan = on_plan
        self._workers = workers
        self._refresh_workers = refresh_workers
        self._why_halted = why_halted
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
        self._inventory_gaps = 0  # of the plan in force, see ``_CandidatePlan``
        self._reserved_early = False
        self._reserved_for_stored_plan = False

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
                new = await self._make_candidate(
                    settings, node.plugins, None, restart_changed=restart_changed
                )
                if self.has_accepted_plan and not self._is_better(new):
                    return False
                await self._check_and_apply(new, restart_changed=restart_changed)
            if new.plan.dies > dies_before:
                for view in node.supervisor.views():
                    if view.state is UnitState.FAILED and new.plan.unit(view.id) is not None:
                        node.supervisor.request_start(view.id)
            return True

    def _is_better(self, new: _CandidatePlan) -> bool:
        """Returns whether ``new`` has more NPUs than the plan in force, or as many and fewer gaps; true without a plan."""
        plan = self.node.plan
        if plan is None:
            return True
        if new.plan.dies != plan.dies:
            return new.plan.dies > plan.dies
        return new.inventory_gaps < self._inventory_gaps

    async def reload(self, restart_changed: bool, *, is_first: bool = False) -> pb.ReloadReply:
        """Reloads plugins and settings, makes and applies a plan, and returns the changes.

        ``restart_changed`` queues restarts of the changed units. A refusal is recorded as the plan problem, and leaves
        the old plan in force. A witness only takes the new settings.

        ``is_first``: the daemon has just started, so its fallback, if any, is read in place of the file.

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
                if is_first:
                    await self._prepare_stored_emulation()
                if await self._is_still_witness(self._requested_settings):
                    await self._entry.check_change(self._requested_settings, None)
                    changed = diff_settings(node.settings, self._requested_settings)
                    node.settings = self._requested_settings  # it has no plan, but follows the list of peers
                    node.set_settings_copies(self._requested_copies)
                    return pb.ReloadReply(changed_settings=setting_messages(changed))
                new = await self._make_candidate(
                    self._requested_settings, node.plugins, None, restart_changed=restart_changed
                )
                if restart_changed:
                    new = await self._with_extra_restarts(new)
                new = await self._with_gateway_change(new)
                reply = await self._check_and_apply(new, restart_changed=restart_changed)
        if restart_changed:
            _raise_if_only_invalid_keys(new.gateway, reply)
            await self._add_halted_restarts(new, reply)
        return reply

    async def preview(self, copies: tuple[FileCopy, ...] = ()) -> pb.ReloadReply:
        """Returns what ``reload`` with restarts would do now, and changes nothing. Raises as ``reload`` does.

        ``copies`` are read in place of the settings files.
        """
        async with self._reload_lock:
            plugins = await asyncio.to_thread(self.node.access.load_plugins)
            settings, _ = await self._read_settings(copies)
            if await self._is_still_witness(settings):
                await self._entry.check_change(settings, None)
                changed = diff_settings(self.node.settings, settings)
                return pb.ReloadReply(changed_settings=setting_messages(changed), dry_run=True)
            new = await self._make_candidate(settings, plugins, None, restart_changed=True)
            new = await self._with_gateway_change(await self._with_extra_restarts(new))
            await self._check_candidate(new, restart_changed=True)
            files = await asyncio.to_thread(sync_files, new.plan.files, dry_run=True)
            reply = self._describe_change(new, files)
            reply.dry_run = True
        if not copies:
            _raise_if_only_invalid_keys(new.gateway, reply)
        await self._add_halted_restarts(new, reply)
        return reply

    async def _is_still_witness(self, settings: Settings) -> bool:
        return self.node.witness and await asyncio.to_thread(is_witness, settings)

    async def _add_halted_restarts(self, new: _CandidatePlan, reply: pb.ReloadReply) -> None:
        """Adds to ``reply`` the stale units whose restart would be halted, with reasons; on a timeout, a note.

        Call this without the reload lock: the check asks the peers, and may read weights from a mount that hangs.
        """
        if self._why_halted is None:
            return
        forced = self.node.incompatible_members(new.plan)
        units = [unit for unit in reply.stale_units if unit not in forced]
        try:
            async with asyncio.timeout(HALT_CHECK_SECONDS):
                reasons = await self._why_halted(new.settings, new.plan, units)
        except TimeoutError:
            reply.notes.append(
                f"it was not found out within {HALT_CHECK_SECONDS:g} s whether a change that has failed on another"
                " engine holds these restarts back; kvtierctl status says so once they are queued"
            )
            return
        reply.halted_restarts.extend(f"{unit}: {why}" for unit, why in reasons.items())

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
            new = await self._make_candidate(node.settings, node.plugins, adjusted, restart_changed=False)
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
                cause = error.message_with_reason() if isinstance(error, ClusterError) else error.message
                problem = "; ".join(filter(None, (cause, error.hint)))
                self.record_failure(problem, needs_apply=error.stable_code == "plan.needs-apply")
            raise
        self.node.plan_problem = ""

    def record_failure(self, problem: str, *, needs_apply: bool = False) -> None:
        """Sets the node's plan problem and, until a plan is accepted, the state ``REFUSED`` or ``NEEDS_APPLY``."""
        self.node.plan_problem = problem
        if not self.has_accepted_plan:
            self.node.plan_state = PlanState.NEEDS_APPLY if needs_apply else PlanState.REFUSED

    async def _check_and_apply(self, new: _CandidatePlan, *, restart_changed: bool) -> pb.ReloadReply:
        """Checks and applies the plan, and returns the changes.

        Claims the state directory if a cluster is to be joined. Updates the plan state and, even on error, ``seen_dies``.

        A refused plan raises, but before the first accepted plan it may still have hugepages reserved early.
        """
        try:
            if new.plan.refusals:
                await self._reserve_early(new)
                await self._reserve_for_stored_plan(new)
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

    def _units_with_old_cluster(self, plan: NodePlan) -> list[str]:
        """Returns the running units that still have the last daemon's name or ``[cluster]``; none after the first plan.

        This daemon has the new values from its start, so its first plan restarts these units without an ``apply``.
        """
        running = self.node.supervisor.running_digests()
        rebound = [] if self.has_accepted_plan else rebound_units(self.node.plan, plan)
        stale = {unit.id for unit in plan.units if not unit.accepts(running.get(unit.id, unit.digest))}
        return [unit for unit in rebound if unit in stale]

    async def _reserve_early(self, new: _CandidatePlan) -> None:
        """Reserves hugepages before all cards have appeared, once, if the number of pages is already known.

        Does nothing after an accepted plan, in emulation, if the new plan has dies, or while a pool member runs.
        """
        if (
            self.has_accepted_plan
            or self._reserved_early
            or new.plan.emulated
            or new.plan.dies
            or self._running_pool()
        ):
            return
        plan = (
            await load_plan_for_early_pages(new.settings, new.inventory)
            if page_refusals(new.plan)
            else new.plan
        )
        if plan is not None and plan.hugepages.pages:
            self._reserved_early = True
            await self._reserve_hugepages(new.settings, plan)

    async def _reserve_for_stored_plan(self, new: _CandidatePlan) -> None:
        """Reserves the hugepages of the stored plan, whose units start after a boot although ``new`` is refused.

        Acts once. Does nothing after an accepted plan, while a pool member runs, while all expected cards are missing,
        or if the host cannot spare the pages.
        """
        stored = self.node.plan
        if self.has_accepted_plan or self._reserved_for_stored_plan or stored is None or self._running_pool():
            return
        waits_for_cards = stored.dies > 0 and not new.inventory.npus  # which may be all that ``new`` lacks
        if waits_for_cards or not stored.hugepages.pages:
            return
        if await can_spare_pages(new.settings, stored, new.inventory):
            self._reserved_for_stored_plan = True
            await self._reserve_hugepages(new.settings, stored)

    async def _prepare_stored_emulation(self) -> None:
        """Prepares the emulation, which a boot has removed, for the stored plan: the first new one may be refused."""
        stored = self.node.plan
        if stored is not None and stored.emulated:
            await asyncio.to_thread(prepare_emulation, self.node.settings)

    async def _reserve_hugepages(self, settings: Settings, plan: NodePlan) -> None:
        """Reserves the plan's hugepages, stores the result in ``node.hugepages``, and adds an event for a shortage.

        A plan without hugepages releases kvtierd's pages.
        """
        node = self.node
        reported = node.hugepages.problem and not self.has_accepted_plan  # by an earlier attempt
        node.hugepages = await reserve_hugepages(
            settings, plan.hugepages, plan.pool.dram_bytes_per_provider, node.events.report_damaged_file
        )
        if node.hugepages.problem and not reported:
            node.events.add("error", "hugepages.short", node.hugepages.problem)

    async def _refuse_growth_without_pages(self, plan: NodePlan) -> None:
        """Restores the old reservation and raises ``PlanError`` if a running pool would grow without enough hugepages.

        A member that left a running pool for a larger size would not come back.
        """
        node = self.node
        running = self._running_pool()
        if node.plan is None or running is None or plan.pool.capacity_bytes <= running.capacity_bytes:
            return
        if shortage := node.hugepages.problem:
            # Goes back to the pages of the plan in force. That replaces ``node.hugepages``, so the shortage is read
            # first.
            await self._reserve_hugepages(node.settings, node.plan)
            raise PlanError(
                f"the pool cannot grow to {format_size(plan.pool.capacity_bytes)}: {shortage.splitlines()[0]}",
                hint="lower [pool] dram, or free memory and try again; nothing has been changed",
                code="plan.hugepages-short",
            )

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

    def _refuse_breakage(self, settings: Settings, plan: NodePlan, *, restart_changed: bool) -> None:
        """Raises ``PlanError`` if the plan would break running units.

        It would if it leaves out a running engine that the settings still place here, or a running gateway for a fault
        of its plugin. Without ``restart_changed``, it also would if it removes the running MetaService, or leaves the
        MetaService or endpoint running beside files that no longer fit.
        """
        running = {v.id for v in self.node.supervisor.views() if v.pid}
        for engine in settings.engine:
            unit = engine_id(engine.name)
            here = not engine.nodes or plan.node in engine.nodes
            if here and unit in running and plan.unit(unit) is None:
                raise PlanError(
                    f"engine {engine.name!r} runs, but would not be in the new plan",
                    why=plan.left_out.get(engine.name, ""),
                    hint="the engine goes on as it is; fix its plugin (kvtierctl plugins), then kvtierctl reload",
                    code="plan.engine-lost",
                )
        lost = [note.message for note in plan.notes if note.code.startswith("gateway.plugin-")]
        if lost and any(v.pid and v.kind == "gateway" for v in self.node.supervisor.views()):
            raise PlanError(
                "the gateway runs, but would not be in the new plan",
                why=lost[0],
                hint="it goes on as it is; check [gateway] plugin and kvtierctl plugins, then kvtierctl reload",
                code="plan.gateway-lost",
            )
        if plan.meta is None and META_ID in running and not restart_changed:
            raise PlanError(
                "these settings have no [pool], which stops the MetaService and drops all blocks of the pool",
                hint="kvtierctl apply does it; nothing has been changed",
                code="plan.needs-apply",
            )
        before = {u.id: u.digest for u in self.node.plan.units} if self.node.plan else {}
        running_digests = self.node.supervisor.running_digests()
        following = self._units_with_old_cluster(plan)
        moved = []
        for spec in plan.units:
            if spec.kind not in {"meta", "endpoint"} or spec.id not in running or spec.id in following:
                continue
            changed = before.get(spec.id, spec.digest) != spec.digest
            # After a downgrade, a unit differs from the stored plan and yet runs just as the new one says.
            if changed and not spec.accepts(running_digests.get(spec.id, "")):
                moved.append(spec.id)
        if moved and not restart_changed:
            raise PlanError(
                f"these settings need a restart of {' and '.join(moved)}",
                hint="kvtierctl apply does it; nothing has been changed",
                code="plan.needs-apply",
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

    async def _make_candidate(
        self,
        settings: Settings,
        plugins: PluginSet,
        adjustments: Adjustments | None,
        *,
        restart_changed: bool,
    ) -> _CandidatePlan:
        """Takes the inventory and returns a plan that is neither checked nor applied yet.

        An unusable disk that the settings in force name is turned off in the candidate's adjustments.
        ``restart_changed`` also refreshes the gateways' view of the engines.

        With ``adjustments`` of ``None``, the stored ones are used, and ``restart_changed`` tries failed disks again.
        """
        node = self.node
        master = node.plan.direct.master if node.plan is not None and node.plan.direct is not None else None
        adjusted = read_adjustments(self._adjustments_file) if adjustments is None else adjustments
        if restart_changed and adjustments is None:  # apply tries failed disks again
            adjusted = adjusted.model_copy(update={"ssd_off": {}})
        plan_with = functools.partial(
            plan_this_host,
            plugins=plugins,
            master=master,
            adjustments=adjusted,
            running=self._running_pool(),
            ceilings=running_ceilings(node),
            resize=restart_changed,
            earlier=node.plan,
        )
        settings_now = self._entry.settings_to_plan(settings)
        name = node.membership.name if node.membership.is_clustered else None
        plan, inventory = await plan_with(settings_now, node=name)
        if settings_now is not settings and self._entry.is_change(settings):
            next_daemons_plan, _ = await plan_with(settings)
            plan = plan.model_copy(update={"refusals": next_daemons_plan.refusals or plan.refusals})
        # Docker's faults refuse only a change: at boot it may be late, and each unit reports what it lacks.
        if not self.has_accepted_plan or (settings == node.settings and not restart_changed):
            plan = with_docker_refusals_as_notes(plan)
        # The engines of unchanged settings may serve without the pool, whatever has become of the stored plan.
        if settings == node.settings:
            plan = tolerate_known_failures(plan)
        # Only a disk that a reload adds can refuse the plan. One that has failed, or is missing at boot, stays off.
        disks = plan.ssd.disks if plan.ssd else ()
        disks_in_use = set(node.settings.pool.ssd) - adjusted.ssd_off.keys()
        if off := {d.name: d.off for d in disks if d.off and d.name in disks_in_use}:
            # The recursion ends: each call adds disks to ``ssd_off``, which takes them out of ``disks_in_use``.
            return await self._make_candidate(
                settings, plugins, adjusted.without_ssds(off), restart_changed=restart_changed
            )
        plan = plan.model_copy(update={"made_by": _planner_versions(plugins)})
        if restart_changed and self._refresh_workers is not None:
            await self._refresh_workers()  # for the cost of the restarts; after planning, which can take long
        revision = await asyncio.to_thread(snapshot_settings, settings, plan, plugins)
        is_unchanged = adjusted == node.adjusted and self._is_plan_made_from(settings, revision)
        plan = self._accept_earlier_forms(plan, same_settings=is_unchanged)
        return _CandidatePlan(settings, plan, adjusted, inventory, revision)

    async def _with_extra_restarts(self, new: _CandidatePlan) -> _CandidatePlan:
        """Returns ``new`` with what only an operator's apply restarts, although the plan may be the same.

        Those are the engines whose ``config`` file has changed, and the units that have failed with a change.
        """
        edited = await self._with_edited_options(new.plan) if self._with_edited_options else ()
        return dataclasses.replace(new, edited=edited, retried=self._units_to_retry())

    async def _with_gateway_change(self, new: _CandidatePlan) -> _CandidatePlan:
        """Returns ``new`` with what it, and replaced key files, change for the gateway's clients."""
        if self._gateway_keys is None:
            return new
        change = await self._gateway_keys.compare(new.settings, new.inventory, new.plan)
        return dataclasses.replace(new, gateway=change)

    def _is_plan_made_from(self, settings: Settings, snapshot: SettingsSnapshot) -> bool:
        """Returns whether the plan in force, which an earlier daemon may have stored, was made from these settings."""
        node = self.node
        if node.plan is None or settings != node.settings:
            return False
        if self.has_accepted_plan or is_stored_plan_newer(settings, node.settings_file):
            return True
        # The files were saved since, but perhaps with the same values, as after a new comment or a chmod.
        recorded = node.applied.in_force
        if recorded is None or not has_recorded_settings(node.plan):
            return False
        return not diff_setting_values(recorded.values, snapshot.values)

    def _accept_earlier_forms(self, plan: NodePlan, *, same_settings: bool) -> NodePlan:
        """Returns ``plan``, marked so that the running units that differ from it only by an upgrade keep running."""
        node = self.node
        before = self.node.plan
        if before is None:
            return plan
        planned = self._running_digests(before)
        actual = node.supervisor.running_digests()
        # ``planned`` is ``actual`` with harmless differences from the old plan removed.
        up_to_date = {u.id: actual[u.id] for u in before.units if planned.get(u.id) == u.digest}
        return accept_pre_upgrade_digests(plan, before, up_to_date, same_settings=same_settings)

    async def _check_candidate(self, new: _CandidatePlan, *, restart_changed: bool) -> None:
        """Raises if the plan has refusals, does not fit the host or the cluster, or would break running units.

        Once a plan is accepted, doctor's refusals and a gateway left without engines raise too. So do invalid keys, if
        the gateway is to restart for its settings.
        """
        plan = new.plan
        refusals = list(plan.refusals)
        # Not for the first plan: at a boot the other units must start, and each unit reports what it lacks.
        if self.has_accepted_plan and self._change_refusals is not None:
            refusals += await self._change_refusals(new.settings, new.inventory, plan, self.node.plan)
        if not refusals and restart_changed and self._is_gateway_stale(plan):
            refusals += new.gateway.refusals
        if refusals:
            raise PlanError(
                "the plan is refused: " + redact("; ".join(r.message for r in refusals)),
                hint=redact("; ".join(dict.fromkeys(r.hint for r in refusals if r.hint))),
                code="plan.refused",
            )
        await check_host(new.settings, plan)
        await self._entry.check_change(new.settings, plan)
        self._refuse_breakage(new.settings, plan, restart_changed=restart_changed)
        refuse_gateway_without_engines(self.node, new.settings)

    def _is_gateway_stale(self, plan: NodePlan) -> bool:
        """Returns whether a gateway runs with other settings than the plan's."""
        running = self.node.supervisor.running_digests()
        return any(u.kind == "gateway" and not u.accepts(running.get(u.id, u.digest)) for u in plan.units)

    def _running_pool(self) -> PoolPlan | None:
        """Returns the pool of the plan in force, or ``None`` if no member of the pool runs on this node."""
        plan = self.node.plan
        return plan.pool if plan is not None and self.node.pool_members() else None

    def _running_digests(self, plan: NodePlan) -> dict[str, str]:
        """Returns the digests of the running units, by unit id.

        A unit that differs from ``plan`` only by an upgrade, or by a start without the pool, gets the plan's digest.
        """
        running = dict(self.node.supervisor.running_digests())
        for unit in plan.units:
            if unit.accepts(running.get(unit.id, "")):
                running[unit.id] = unit.digest
            elif unit.uses_pool and self.node.supervisor.running_spec(unit).awaits_pool:
                off = without_pool(unit, self.node.plugins.drivers.get(unit.plugin or ""), plan.files)
                if running.get(unit.id) == off.digest:
                    running[unit.id] = unit.digest
        return running

    def _describe_change(self, new: _CandidatePlan, changed_files: list[str]) -> pb.ReloadReply:
        """Returns the changes that ``new`` brings. A running unit with a new ``config`` file or key counts as stale."""
        running = self._running_digests(new.plan)
        edited = sorted(running.keys() & new.edited)
        with_new_keys = running.keys() & new.gateway.restarts
        reply = describe_change(
            self.node,
            new.settings,
            new.plan,
            new.revision,
            running=running | dict.fromkeys([*edited, *with_new_keys], EDITED),
            files=changed_files,
            workers=self._workers(),
            retried=new.retried,
        )
        reply.notes.extend(f"the config file of {unit} has been edited since its start" for unit in edited)
        deadlocks, order_notes = self._preview_moves(new.settings, new.plan)
        reply.deadlocked_restarts.extend(
            pb.WaitingRestart(unit=unit, why=why) for unit, why in deadlocks.items()
        )
        reply.notes.extend(order_notes)
        reply.changed_down_units.extend({*new.gateway.restarts} - with_new_keys - {*reply.changed_down_units})
        reply.notes.extend(new.gateway.notes)
        reply.failing_requests.extend(new.gateway.failing_requests)
        reply.lost_names.extend(self._names_lost(new.plan, new.revision.served_names))
        reply.notes.extend(filter(None, [self.node.membership.describe_pending_change(new.settings)]))
        return reply

    def _record_applied_settings(self, new: _CandidatePlan, stale_units: Sequence[str]) -> None:
        """Records the candidate's settings as in force, and which running units are stale or await a resize.

        Saves nothing.
        """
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
        node.applied.put_in_force(new.revision, stale, changed | unresized, unix_seconds())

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

    async def _apply_plan(self, new: _CandidatePlan, *, restart_changed: bool) -> pb.ReloadReply:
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
        await self._reserve_hugepages(settings, plan)
        await self._refuse_growth_without_pages(plan)
        await asyncio.to_thread(make_directories, settings, plan)
        if plan.tls is not None:
            account = file_owner(plan.tls.user)
            await asyncio.to_thread(prepare_tls, plan.tls, account.owner if account else None)
        if new.adjusted.ssd_failures and new.adjusted != node.adjusted:
            await write_in_thread(write_adjustments, self._adjustments_file, new.adjusted)
        written = await asyncio.to_thread(sync_files, plan.files)
        await write_in_thread(save_plan, settings, plan)
        reply = self._describe_change(new, written)  # before the loop acts on the new plan
        # No await from here to ``_on_plan``: other tasks must see settings, plan and adjustments change
        # together. The first four steps read the old plan, so they come before the assignments.
        following = self._units_with_old_cluster(plan)
        node.joined = node.pool_members()
        self._handle_ssd_changes(new)
        self._record_applied_settings(new, reply.stale_units)
        if restart_changed or settings != node.settings:
            node.only_reloaded = not restart_changed
        node.settings = settings
        if (
            settings is self._requested_settings
        ):  # an adjustment keeps the settings, also after a refused reload
            node.set_settings_copies(self._requested_copies)
        node.set_plan(plan)
        self._last_applied = plan
        node.adjusted = new.adjusted
        self._inventory_gaps = new.inventory_gaps
        if (
            self.has_accepted_plan
        ):  # for the first plan, ``_check_and_apply`` sets the state after this method has succeeded
            node.plan_state = PlanState.INCOMPLETE if new.inventory_gaps else PlanState.COMPLETE
        await self._on_plan()
        node.supervisor.wake()
        await write_in_thread(node.applied.save)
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
            self.queue_changed_restarts(plan, {*new.edited, *new.gateway.restarts})
        else:
            for unit in following:
                node.queue_restart(Restart(unit, "settings", "[cluster] or the node's name has changed"))
        return reply

    def _handle_ssd_changes(self, new: _CandidatePlan) -> None:
        """Adds events for disks that go off or on, and queues an urgent restart of a holder whose disk has another use."""
        node = self.node
        owners = {d.name: d.unit for d in node.plan.ssd.active} if node.plan and node.plan.ssd else {}
        for disk in new.plan.ssd.disks if new.plan.ssd else ():
            was_off = disk.name in node.adjusted.ssd_off
            if was_off and not disk.off:
                node.events.add("info", "ssd.on", f"the SSD {disk.name} is used again", unit=disk.unit)
            elif disk.off and not was_off:
                node.events.add("error", "ssd.off", f"the pool runs without the SSD {disk.name}: {disk.off}")
                inspected = new.inventory.disk(disk.name)
                owner = owners.get(disk.name, "")
                if (inspected.holds or inspected.used_by) and owner in node.supervisor.running_digests():
                    node.queue_restart(Restart(owner, "settings", disk.off, urgent=True, ignores_halt=True))

    def queue_changed_restarts(self, plan: NodePlan, edited: Collection[str] = ()) -> None:
        """Queues a restart of each unit that runs, or was last started, with other settings than the plan's.

        The ``edited`` units count too. Restarts are urgent for members that the new pool cannot join, and for an
        engine whose new group needs its memory.

        The waiting restart of a unit whose change was reverted is withdrawn.
        """
        node = self.node
        # A start may be under way with the old settings, or leave the new ones out while another engine tries them.
        digests = node.supervisor.digests_of_down_units()
        digests |= {unit: {digest} for unit, digest in self._running_digests(plan).items()}
        digests |= {unit: {EDITED} for unit in edited if digests.get(unit)}
        # One cause for the whole plan: the other pool holders are then spared if the first does not serve again.
        cause = " ".join(u.digest for u in plan.units)
        together = node.incompatible_members(plan)  # one at a time, the first could not join again
        oversized = node.oversized_members(plan)
        # A restart under way may just have brought the change. It fulfils a second request, which was not reverted.
        restarting = {
            r.unit for r in node.restarts.pending() if r.state == "running" and r.requester == "settings"
        }
        # The MetaService is quiesced through the endpoint, so that goes last.
        for unit in sorted(plan.units, key=lambda u: STOP_ORDER.index(u.kind)):
            if unit.id in together:
                reason = "the pool is set up anew"
                node.queue_restart(Restart(unit.id, "settings", reason, urgent=True, ignores_halt=True))
            elif not all(map(unit.accepts, digests.get(unit.id, ()))):
                must_go = unit.id in oversized and self._is_group_waiting_for(unit.id, plan)
                reason = "its settings changed"
                node.queue_restart(
                    Restart(unit.id, "settings", reason, cause, urgent=must_go, ignores_halt=must_go)
                )
            elif unit.id not in restarting:
                node.restarts.withdraw(unit.id, "settings", "the change was reverted")

    def _is_group_waiting_for(self, unit_id: str, plan: NodePlan) -> bool:
        """Returns whether the engine's group has other units, all new, which need the engine to give memory back."""
        # ``queue_changed_restarts`` passes only units of this plan.
        group = next(unit.group for unit in plan.units if unit.id == unit_id)
        others = [self.node.view(u.id) for u in plan.units if group and u.group == group and u.id != unit_id]
        return bool(others) and all(view is None or view.instance is None for view in others)


def _raise_if_only_invalid_keys(gateway: GatewayChange, reply: pb.ReloadReply) -> None:
    """Raises ``PlanError`` if the gateway's replaced files are invalid, and an apply has nothing else to do.

    Beside other changes they are only a note, so that they hold up no repair of another unit.
    """
    units = (
        reply.stale_units,
        reply.new_units,
        reply.removed_units,
        reply.changed_down_units,
        reply.not_serving,
    )
    if gateway.refusals and not any((*units, reply.changed_settings, reply.changed_files)):
        refusal = gateway.refusals[0]
        raise PlanError(refusal.message, hint=refusal.hint, code="gateway.invalid-keys")


def _planner_versions(plugins: PluginSet) -> str:
    """Returns one line with kvtierd's version, the interpreter's prefix and the plugins' versions.

    The interpreter counts too, since its path is in units' command lines.
    """
    versions = sorted(f"{plugin.distribution} {plugin.version}" for plugin in plugins.plugins)
    return ", ".join([f"kvtierd {__version__} in {sys.prefix}", *versions])
