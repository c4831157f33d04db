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
from kvtierd.base.tasks import suppressed, write_in_thread
from kvtierd.base.wording import counted
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import ClusterError, KvtierError, PlanError
from kvtierd.host.memcache_tls import prepare_tls
from kvtierd.node.adjusted import adjustments_file, read_adjustments, write_adjustments
from kvtierd.node.applied_settings import SettingsSnapshot
from kvtierd.node.assembly import prepare_emulation
from kvtierd.node.carry_out import (
    check_host,
    make_directories,
    reserve_hugepages,
    save_plan,
    stored_plan_is_newer,
    sync_files,
)
from kvtierd.node.ceilings import running_ceilings
from kvtierd.node.cluster_entry import ClusterEntry
from kvtierd.node.container_check import despite_docker
from kvtierd.node.early_hugepages import can_spare_pages, fitting_last_plan, page_refusals
from kvtierd.node.gateway_model import refuse_gateway_without_engines
from kvtierd.node.host_plan import plan_this_host
from kvtierd.node.open_programs import OPEN_PROGRAM, writable_program_warnings
from kvtierd.node.preview import describe_change, revision_of, setting_messages
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node, PlanState
from kvtierd.node.witness import is_witness
from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.cluster_binding import rebound_units
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.known_failures import despite_known_failures
from kvtierd.plan.model import NodePlan, PoolPlan, Refusal
from kvtierd.plan.pool_wait import without_pool
from kvtierd.plan.units import META_ID, engine_id
from kvtierd.plan.upgrade import accept_earlier_forms, has_recorded_settings
from kvtierd.plugins import PluginSet
from kvtierd.quantities import format_size
from kvtierd.settings import Settings
from kvtierd.settings.copies import FileCopy, load_and_copy, load_copies
from kvtierd.settings.difference import differences, value_differences
from kvtierd.settings.load import InvalidSettingsError
from kvtierd.units.unit_state import UnitState

# Must list every ``UnitKind`` of ``plan.model``: ``restart_changed`` looks each unit's kind up here.
STOP_ORDER = ("engine", "gateway", "pool", "meta", "endpoint")
HALT_CHECK_SECONDS = 10.0
EDITED = "edited"  # stands in for the digest of an engine whose ``config`` file has changed

WhyHalted = Callable[[Settings, NodePlan, list[str]], Awaitable[dict[str, str]]]
ChangeRefusals = Callable[[Settings, Inventory, NodePlan, NodePlan | None], Awaitable[list[Refusal]]]


@dataclasses.dataclass(frozen=True, slots=True)
class _Candidate:
    """A plan that has not been checked yet, and what it was made from."""

    settings: Settings
    plan: NodePlan
    adjusted: Adjustments
    inventory: Inventory
    revision: SettingsSnapshot
    edited: Collection[str] = ()  # the engines to restart for their ``config`` files

    @property
    def gaps(self) -> int:
        """Counts the facts about the host that could not be found out. Emulated hosts always lack a driver."""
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
        entry: Checks a change of ``[cluster]``, and keeps it out of the plan while the daemon has the old values.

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
    ) -> None:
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
        self._adjustments = adjustments_file(
            node.state, lambda text: node.events.add("error", "policy.adjustments", text)
        )
        self._reported: set[str] = set()  # problems that already have an event
        self.seen_dies: int | None = None
        self._requested = node.settings  # as read at the start or by the last reload
        self._requested_copies: tuple[FileCopy, ...] = ()
        self._gaps = 0  # of the plan in force, see _Candidate
        self._reserved_early = False
        self._reserved_for_stored_plan = False

    @property
    def accepted(self) -> bool:
        """Whether a plan has been applied since the daemon started."""
        return self.node.plan_state.accepted

    @property
    def incomplete(self) -> bool:
        """Whether ``retry`` may find a better plan."""
        return self.node.plan_state not in {PlanState.COMPLETE, PlanState.NEEDS_APPLY}

    async def retry(self, *, restart_changed: bool) -> bool:
        """Plans again without reading the settings file, which may be half edited; returns whether it applied a plan.

        An accepted plan is replaced only by one for the same settings with more NPUs or fewer gaps.

        Raises:
            KvtierError: as ``reload`` does.
        """
        async with self._reload_lock:
            node = self.node
            dies_before = self.seen_dies or 0  # read first: ``_accept`` overwrites it
            settings = node.settings if self.accepted else self._requested
            with contextlib.nullcontext() if self.accepted else self._shown_in_status():
                new = await self._new_plan(settings, node.plugins, None, restart_changed=restart_changed)
                if self.accepted and not self._is_better(new):
                    return False
                await self._accept(new, restart_changed=restart_changed)
            if new.plan.dies > dies_before:
                for view in node.supervisor.views():
                    if view.state is UnitState.FAILED and new.plan.unit(view.id) is not None:
                        node.supervisor.request_start(view.id)
            return True

    def _is_better(self, new: _Candidate) -> bool:
        """Whether it has more NPUs than the plan in force, or as many and fewer gaps."""
        plan = self.node.plan
        if plan is None:
            return True
        if new.plan.dies != plan.dies:
            return new.plan.dies > plan.dies
        return new.gaps < self._gaps

    async def reload(self, restart_changed: bool, *, is_first: bool = False) -> pb.ReloadReply:
        """Reads the settings, makes a plan and applies it; a refused plan changes nothing.

        ``is_first``: the daemon has just started, so its fallback, if any, is read in place of the file.

        Raises:
            KvtierError: the settings are wrong, the plan is refused, or applying it failed.
        """
        async with self._reload_lock:
            node = self.node
            with self._shown_in_status():
                # One may have been installed meanwhile.
                node.plugins = await asyncio.to_thread(node.access.load_plugins)
                copies = node.fallback.copies if is_first and node.fallback is not None else ()
                self._requested, self._requested_copies = await self._read_settings(copies)
                if is_first:
                    await self._prepare_stored_emulation()
                if await self._stays_witness(self._requested):
                    await self._entry.check_change(self._requested, None)
                    changed = differences(node.settings, self._requested)
                    node.settings = self._requested  # it has no plan, but follows the list of peers
                    node.put_copies(self._requested_copies)
                    return pb.ReloadReply(changed_settings=setting_messages(changed))
                new = await self._new_plan(
                    self._requested, node.plugins, None, restart_changed=restart_changed
                )
                if restart_changed:
                    new = await self._with_edited_engines(new)
                reply = await self._accept(new, restart_changed=restart_changed)
        if restart_changed:
            await self._add_halted_restarts(new, reply)
        return reply

    async def preview(self, copies: tuple[FileCopy, ...] = ()) -> pb.ReloadReply:
        """What ``reload`` with restarts would do now; changes nothing. Raises as ``reload`` does.

        ``copies`` are read in place of the settings files.
        """
        async with self._reload_lock:
            plugins = await asyncio.to_thread(self.node.access.load_plugins)
            settings, _ = await self._read_settings(copies)
            if await self._stays_witness(settings):
                await self._entry.check_change(settings, None)
                changed = differences(self.node.settings, settings)
                return pb.ReloadReply(changed_settings=setting_messages(changed), dry_run=True)
            new = await self._new_plan(settings, plugins, None, restart_changed=True)
            new = await self._with_edited_engines(new)
            await self._check(new, restart_changed=True)
            files = await asyncio.to_thread(sync_files, new.plan.files, dry_run=True)
            reply = self._describe(new, files)
            reply.dry_run = True
        await self._add_halted_restarts(new, reply)
        return reply

    async def _stays_witness(self, settings: Settings) -> bool:
        return self.node.witness and await asyncio.to_thread(is_witness, settings)

    async def _add_halted_restarts(self, new: _Candidate, reply: pb.ReloadReply) -> None:
        """Call it without the lock: it asks the peers, and may read weights from a mount that hangs."""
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
        """Applies a change to the policy's adjustments and returns the new plan.

        The settings file is not read again. The adjustments are saved before the host is changed.

        Raises:
            KvtierError: as ``reload`` does; nothing has changed then.
        """
        async with self._reload_lock:
            node = self.node
            adjusted = change(node.adjusted)
            node.plugins = await asyncio.to_thread(node.access.load_plugins)
            new = await self._new_plan(node.settings, node.plugins, adjusted, restart_changed=False)
            await self._check(new, restart_changed=False)
            await write_in_thread(write_adjustments, self._adjustments, adjusted)
            try:
                await self._apply_plan(new, restart_changed=False)
            except BaseException:
                await self._roll_back(new.plan)
                raise
            return new.plan

    @contextlib.contextmanager
    def _shown_in_status(self) -> Iterator[None]:
        """Shows an error in the status until a later attempt succeeds; the current plan stays in force."""
        try:
            yield
        except KvtierError as error:
            # The fallback's own problem names the mistake.
            is_shown = self.node.fallback is not None and isinstance(error, InvalidSettingsError)
            if not is_shown:
                cause = error.message_with_reason() if isinstance(error, ClusterError) else error.message
                problem = "; ".join(filter(None, (cause, error.hint)))
                self.failed(problem, needs_apply=error.stable_code == "plan.needs-apply")
            raise
        self.node.plan_problem = ""

    def failed(self, problem: str, *, needs_apply: bool = False) -> None:
        """Records that an attempt to plan has failed."""
        self.node.plan_problem = problem
        if not self.accepted:
            self.node.plan_state = PlanState.NEEDS_APPLY if needs_apply else PlanState.REFUSED

    async def _accept(self, new: _Candidate, *, restart_changed: bool) -> pb.ReloadReply:
        try:
            if new.plan.refusals:
                await self._reserve_early(new)
                await self._reserve_for_stored_plan(new)
            await self._check(new, restart_changed=restart_changed)
            await self._claim_state(new.settings)
            reply = await self._apply_plan(new, restart_changed=restart_changed)
        finally:
            # Not sooner: units that wait for cards would start under the last plan.
            self.seen_dies = None if new.plan.emulated else new.plan.dies
        self.node.plan_state = PlanState.INCOMPLETE if new.gaps else PlanState.COMPLETE
        return reply

    async def _claim_state(self, settings: Settings) -> None:
        """Sets another node's state aside before its plan is replaced. ``ClusterEntry.admit`` reports a refusal."""
        if settings.cluster.mode != "standalone" and not self.node.membership.clustered:
            with suppressed("claim the state directory", ClusterError):
                await self._entry.claim_state(settings)

    def _units_that_follow_the_daemon(self, plan: NodePlan) -> list[str]:
        """Returns the running units that still have the name or ``[cluster]`` of the last daemon.

        This daemon has the new values from its start, so its first plan restarts these units without an ``apply``.
        """
        running = self.node.supervisor.running_digests()
        rebound = [] if self.accepted else rebound_units(self.node.plan, plan)
        stale = {unit.id for unit in plan.units if not unit.accepts(running.get(unit.id, unit.digest))}
        return [unit for unit in rebound if unit in stale]

    async def _reserve_early(self, new: _Candidate) -> None:
        """Reserves hugepages before all cards have appeared, once, if the number of pages is already known."""
        if (
            self.accepted
            or self._reserved_early
            or new.plan.emulated
            or new.plan.dies
            or self._running_pool()
        ):
            return
        plan = await fitting_last_plan(new.settings, new.inventory) if page_refusals(new.plan) else new.plan
        if plan is not None and plan.hugepages.pages:
            self._reserved_early = True
            await self._reserve(new.settings, plan)

    async def _reserve_for_stored_plan(self, new: _Candidate) -> None:
        """Reserves the hugepages of the stored plan, whose units start after a boot although ``new`` is refused."""
        stored = self.node.plan
        if self.accepted or self._reserved_for_stored_plan or stored is None or self._running_pool():
            return
        waits_for_cards = stored.dies > 0 and not new.inventory.npus  # which may be all that ``new`` lacks
        if waits_for_cards or not stored.hugepages.pages:
            return
        if await can_spare_pages(new.settings, stored, new.inventory):
            self._reserved_for_stored_plan = True
            await self._reserve(new.settings, stored)

    async def _prepare_stored_emulation(self) -> None:
        """Prepares the emulation, which a boot has removed, for the stored plan: the first new one may be refused."""
        stored = self.node.plan
        if stored is not None and stored.emulated:
            await asyncio.to_thread(prepare_emulation, self.node.settings)

    async def _reserve(self, settings: Settings, plan: NodePlan) -> None:
        node = self.node
        reported = node.hugepages.problem and not self.accepted  # by an earlier attempt
        node.hugepages = await reserve_hugepages(
            settings, plan.hugepages, plan.pool.dram_bytes_per_provider, node.events.damaged
        )
        if node.hugepages.problem and not reported:
            node.events.add("error", "hugepages.short", node.hugepages.problem)

    async def _refuse_growth_without_pages(self, plan: NodePlan) -> None:
        """A member that left a running pool for a larger size would not come back."""
        node = self.node
        running = self._running_pool()
        if node.plan is None or running is None or plan.pool.capacity_bytes <= running.capacity_bytes:
            return
        if shortage := node.hugepages.problem:
            # Goes back to the pages of the plan in force. That replaces ``node.hugepages``, so the shortage is read
            # first.
            await self._reserve(node.settings, node.plan)
            raise PlanError(
                f"the pool cannot grow to {format_size(plan.pool.capacity_bytes)}: {shortage.splitlines()[0]}",
                hint="lower [pool] dram, or free memory and try again; nothing has been changed",
                code="plan.hugepages-short",
            )

    async def _roll_back(self, plan: NodePlan) -> None:
        """Restores the saved adjustments and the generated files after a change failed."""
        node = self.node
        if self._last_applied is plan:
            return  # it is in force
        try:
            await write_in_thread(write_adjustments, self._adjustments, node.adjusted)
            if node.plan is not None:
                await asyncio.to_thread(sync_files, node.plan.files)
        except (KvtierError, OSError) as error:
            node.events.add(
                "error",
                "policy.half-done",
                f"a change could not be applied, and what was written of it stays until kvtierctl reload: {error}",
            )

    def _refuse_breakage(self, settings: Settings, plan: NodePlan, *, restart_changed: bool) -> None:
        """Refuses a plan that would break running units.

        Raises:
            PlanError: an engine would be stopped because its plugin is broken; or, without ``restart_changed``, the
                MetaService or endpoint would run beside files that no longer fit it.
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
        following = self._units_that_follow_the_daemon(plan)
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
        if copies:
            settings = await asyncio.to_thread(load_copies, self.node.settings_file, copies)
        else:
            settings, copies = await asyncio.to_thread(load_and_copy, self.node.settings_file)
        if settings.paths != self.node.settings.paths:
            raise PlanError(
                "[paths] cannot change while kvtierd runs", hint="kvtierctl stop --all, then restart kvtierd"
            )
        return settings, copies

    async def _new_plan(
        self,
        settings: Settings,
        plugins: PluginSet,
        adjustments: Adjustments | None,
        *,
        restart_changed: bool,
    ) -> _Candidate:
        node = self.node
        master = node.plan.direct.master if node.plan is not None and node.plan.direct is not None else None
        adjusted = read_adjustments(self._adjustments) if adjustments is None else adjustments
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
        name = node.membership.name if node.membership.clustered else None
        plan, inventory = await plan_with(settings_now, node=name)
        if settings_now is not settings and self._entry.is_change(settings):
            next_daemons_plan, _ = await plan_with(settings)
            plan = plan.model_copy(update={"refusals": next_daemons_plan.refusals or plan.refusals})
        # Docker's faults refuse only a change: at boot it may be late, and each unit reports what it lacks.
        if not self.accepted or (settings == node.settings and not restart_changed):
            plan = despite_docker(plan)
        # The engines of unchanged settings may serve without the pool, whatever has become of the stored plan.
        if settings == node.settings:
            plan = despite_known_failures(plan)
        # Only a disk that a reload adds can refuse the plan. One that has failed, or is missing at boot, stays off.
        disks = plan.ssd.disks if plan.ssd else ()
        disks_in_use = set(node.settings.pool.ssd) - adjusted.ssd_off.keys()
        if off := {d.name: d.off for d in disks if d.off and d.name in disks_in_use}:
            # The recursion ends: each call adds disks to ``ssd_off``, which takes them out of ``disks_in_use``.
            return await self._new_plan(
                settings, plugins, adjusted.without_ssds(off), restart_changed=restart_changed
            )
        plan = plan.model_copy(update={"made_by": _software(plugins)})
        if restart_changed and self._refresh_workers is not None:
            await self._refresh_workers()  # for the cost of the restarts; after planning, which can take long
        revision = await asyncio.to_thread(revision_of, settings, plan, plugins)
        is_unchanged = adjusted == node.adjusted and self._is_plan_made_from(settings, revision)
        plan = self._accept_earlier_forms(plan, same_settings=is_unchanged)
        return _Candidate(settings, plan, adjusted, inventory, revision)

    async def _with_edited_engines(self, new: _Candidate) -> _Candidate:
        """Adds the engines whose ``config`` file has changed. Only an operator's apply restarts those."""
        if self._with_edited_options is None:
            return new
        return dataclasses.replace(new, edited=await self._with_edited_options(new.plan))

    def _is_plan_made_from(self, settings: Settings, snapshot: SettingsSnapshot) -> bool:
        """Whether the plan in force, which an earlier daemon may have stored, was made from these settings."""
        node = self.node
        if node.plan is None or settings != node.settings:
            return False
        if self.accepted or stored_plan_is_newer(settings, node.settings_file):
            return True
        # The files were saved since, but perhaps with the same values, as after a new comment or a chmod.
        recorded = node.applied.in_force
        if recorded is None or not has_recorded_settings(node.plan):
            return False
        return not value_differences(recorded.values, snapshot.values)

    def _accept_earlier_forms(self, plan: NodePlan, *, same_settings: bool) -> NodePlan:
        """Marks the running units that differ from ``plan`` only by an upgrade, so that they keep running."""
        node = self.node
        before = self.node.plan
        if before is None:
            return plan
        planned = self._running_digests(before)
        actual = node.supervisor.running_digests()
        # ``planned`` is ``actual`` with harmless differences from the old plan removed.
        up_to_date = {u.id: actual[u.id] for u in before.units if planned.get(u.id) == u.digest}
        return accept_earlier_forms(plan, before, up_to_date, same_settings=same_settings)

    async def _check(self, new: _Candidate, *, restart_changed: bool) -> None:
        plan = new.plan
        refusals = list(plan.refusals)
        # Not for the first plan: at a boot the other units must start, and each unit reports what it lacks.
        if self.accepted and self._change_refusals is not None:
            refusals += await self._change_refusals(new.settings, new.inventory, plan, self.node.plan)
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

    def _running_pool(self) -> PoolPlan | None:
        """The pool in force, while any member of it runs."""
        plan = self.node.plan
        return plan.pool if plan is not None and self.node.pool_members() else None

    def _running_digests(self, plan: NodePlan) -> dict[str, str]:
        """Returns the digests of the running units.

        One that differs from ``plan`` only by an upgrade, or by a start without the pool, counts as unchanged.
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

    def _describe(self, new: _Candidate, files: list[str]) -> pb.ReloadReply:
        running = self._running_digests(new.plan)
        edited = sorted(running.keys() & new.edited)
        reply = describe_change(
            self.node,
            new.settings,
            new.plan,
            new.revision,
            running=running | dict.fromkeys(edited, EDITED),
            files=files,
            workers=self._workers(),
        )
        reply.notes.extend(f"the config file of {unit} has been edited since its start" for unit in edited)
        reply.lost_names.extend(self._names_lost(new.plan, new.revision.served_names))
        reply.notes.extend(filter(None, [self.node.membership.describe_pending_change(new.settings)]))
        return reply

    def _remember_settings(self, new: _Candidate, stale_units: Sequence[str]) -> None:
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
        """Adds an event for each new problem with a plugin or program, not again with every reload."""
        problems: dict[str, tuple[Severity, str]] = dict.fromkeys(programs, ("warning", OPEN_PROGRAM))
        for plugin in self.node.plugins.plugins:
            if plugin.problem:
                problems[f"plugin {plugin.name}: {plugin.problem}"] = ("error", "plugin.broken")
            problems |= {
                f"plugin {plugin.name}: {text}": ("warning", "plugin.old") for text in plugin.warnings
            }
        problems |= dict.fromkeys(plan.left_out.values(), ("error", "engine.left-out"))
        for text, (severity, code) in problems.items():
            if text not in self._reported:
                self.node.events.add(severity, code, text)
        self._reported = set(problems)

    async def _apply_plan(self, new: _Candidate, *, restart_changed: bool) -> pb.ReloadReply:
        node = self.node
        settings = new.settings
        plan = new.plan
        if plan.emulated:
            await asyncio.to_thread(prepare_emulation, self._entry.settings_to_plan(settings))
        # Reserving sets ``node.hugepages``, which the refusal reads. Both come before the files are replaced.
        await self._reserve(settings, plan)
        await self._refuse_growth_without_pages(plan)
        await asyncio.to_thread(make_directories, settings, plan)
        if plan.tls is not None:
            account = file_owner(plan.tls.user)
            await asyncio.to_thread(prepare_tls, plan.tls, account.owner if account else None)
        if new.adjusted.ssd_failures and new.adjusted != node.adjusted:
            await write_in_thread(write_adjustments, self._adjustments, new.adjusted)
        written = await asyncio.to_thread(sync_files, plan.files)
        await write_in_thread(save_plan, settings, plan)
        reply = self._describe(new, written)  # before the loop acts on the new plan
        # No await from here to ``_on_plan``: other tasks must see settings, plan and adjustments change
        # together. The first four steps read the old plan, so they come before the assignments.
        following = self._units_that_follow_the_daemon(plan)
        node.joined = node.pool_members()
        self._handle_ssd_changes(new)
        self._remember_settings(new, reply.stale_units)
        if restart_changed or settings != node.settings:
            node.only_reloaded = not restart_changed
        node.settings = settings
        if settings is self._requested:  # an adjustment keeps the settings, also after a refused reload
            node.put_copies(self._requested_copies)
        node.put_plan(plan)
        self._last_applied = plan
        node.adjusted = new.adjusted
        self._gaps = new.gaps
        if self.accepted:  # for the first plan, ``_accept`` sets the state after this method has succeeded
            node.plan_state = PlanState.INCOMPLETE if new.gaps else PlanState.COMPLETE
        await self._on_plan()
        node.supervisor.wake()
        await write_in_thread(node.applied.save)
        self._report_problems(plan, await asyncio.to_thread(writable_program_warnings, plan))
        changed = len(reply.stale_units) + len(reply.changed_down_units)
        if written or changed or reply.new_units or reply.removed_units:
            node.events.add(
                "info",
                "daemon.plan",
                f"new plan: {counted(len(written), 'file')} written, {counted(len(plan.units), 'unit')}, {changed} changed",
            )
        for view in map(node.view, reply.changed_down_units):
            if view is not None and view.state is UnitState.BACKOFF:  # the delay was for the old settings
                node.supervisor.request_start(view.id)
        if restart_changed:
            self.restart_changed(plan, new.edited)
        else:
            for unit in following:
                node.queue_restart(Restart(unit, "settings", "[cluster] or the node's name has changed"))
        return reply

    def _handle_ssd_changes(self, new: _Candidate) -> None:
        """Reports disks that go off or on, and restarts a holder whose disk is now used for something else."""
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

    def restart_changed(self, plan: NodePlan, edited: Collection[str] = ()) -> None:
        """Queues a restart of each unit that runs, or was last started, with other settings than those of the plan."""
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
                must_go = unit.id in oversized and self._group_waits_for(unit.id, plan)
                reason = "its settings changed"
                node.queue_restart(
                    Restart(unit.id, "settings", reason, cause, urgent=must_go, ignores_halt=must_go)
                )
            elif unit.id not in restarting:
                node.restarts.withdraw(unit.id, "settings", "the change was reverted")

    def _group_waits_for(self, unit_id: str, plan: NodePlan) -> bool:
        """Whether the rest of the engine's group is new, and cannot start before the engine has given memory back."""
        # ``restart_changed`` passes only units of this plan.
        group = next(unit.group for unit in plan.units if unit.id == unit_id)
        others = [self.node.view(u.id) for u in plan.units if group and u.group == group and u.id != unit_id]
        return bool(others) and all(view is None or view.instance is None for view in others)


def _software(plugins: PluginSet) -> str:
    """Identifies the version of the code that plans.

    The interpreter counts too, since its path is in units' command lines.
    """
    versions = sorted(f"{plugin.distribution} {plugin.version}" for plugin in plugins.plugins)
    return ", ".join([f"kvtierd {__version__} in {sys.prefix}", *versions])
