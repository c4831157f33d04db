"""Checks a holder's disks before it starts, and turns off those that fail.

MemCache survives the loss of a disk, so a running holder keeps its DRAM; its next start is without that disk.
"""

import asyncio
from collections.abc import Callable

import structlog

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.problems import Problem
from kvtierd.base.tasks import Job
from kvtierd.errors import KvtierError
from kvtierd.host.disks import inspect_disk, is_same_disk
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.model import SsdDisk, UnitSpec
from kvtierd.plan.pool.disks import why_not_usable
from kvtierd.pool.link import PoolLink
from kvtierd.pool.ssd.report import ssd_problems
from kvtierd.units.unit_state import UnitState

log = structlog.get_logger(__name__)

POLL_SECONDS = 5.0
RETRY_SECONDS = 30.0
CHECK_VALID_SECONDS = 3.0
MAX_CRASHES = 3
CRASH_WINDOW_SECONDS = 3600.0
CLUSTER_POLL_SECONDS = 60.0


class SsdMonitor:
    """Checks the pool holders' disks, and turns off the disks that fail.

    The I/O runs in one background task at a time, so that a slow disk never blocks the daemon's loop.
    """

    def __init__(
        self,
        node: Node,
        applier: SettingsApplier,
        pool: PoolLink,
        snapshot: Callable[[], Snapshot],
        *,
        now: Callable[[], float] = monotonic_seconds,
    ) -> None:
        self._node = node
        self._applier = applier
        self._now = now
        self._pool = pool
        self._snapshot = snapshot
        self.job = Job("SSDs")
        self._poll_at = 0.0
        self._cluster_poll_at = now() + CLUSTER_POLL_SECONDS
        self._starting_units: set[str] = set()
        self._checked_starts: dict[str, tuple[object, float]] = {}  # unit -> for which start, and until when
        self._crashes: dict[str, dict[object, float]] = {}  # unit -> exit -> when it was seen
        self._failed_disks: dict[str, str] = {}  # disks that are still to be turned off -> why
        self._error = ""

    def request_check_before_start(self, spec: UnitSpec) -> str | None:
        """Requests a check of the unit's disks if one is due, and returns why the unit must wait, or ``None``.

        UBS IO overwrites the disks, so each start needs a check. A unit with a failed disk waits for a new plan.
        """
        if not spec.disks:
            return None
        if failed := [
            self._failed_disks[d.name] for d in self._active_disks(spec.id) if d.name in self._failed_disks
        ]:
            return f"waits for a plan without its SSD: {failed[0]}; {self._error}".removesuffix("; ")
        start, until = self._checked_starts.get(spec.id, (None, 0.0))
        if start == self._next_start_token(spec.id) and self._now() < until:
            return None
        view = self._node.view(spec.id)
        if view is not None and view.state not in {UnitState.BACKOFF, UnitState.FAILED}:
            self._starting_units.add(spec.id)
        return f"waits for the check of {', '.join(spec.disks)}"

    def problems(self) -> list[Problem]:
        observed = self._snapshot()
        return ssd_problems(observed) if observed.has_ssd else []

    def run_round(self) -> None:
        """Counts the holders' crashes, and starts the due check of disks or SSD thresholds in the background.

        Either check can change the plan: it turns off failed disks, or switches the thresholds.
        """
        node = self._node
        now = self._now()
        disks = self._active_disks()
        if self._failed_disks:  # a reload may have turned them off or removed them
            self._failed_disks = {
                d.name: self._failed_disks[d.name] for d in disks if d.name in self._failed_disks
            }
        for unit in {disk.unit for disk in disks}:
            self._count_crash(unit)
        if not node.has_tried_planning or self.job.busy:
            return
        in_cluster = node.settings.cluster.mode != "standalone" or node.adjusted.ssd_in_cluster
        if in_cluster and now >= self._cluster_poll_at:
            self._cluster_poll_at = now + CLUSTER_POLL_SECONDS
            self.job.start(self._adjust_ssd_thresholds)
        elif disks and (self._starting_units or now >= self._poll_at):
            self._poll_at = now + POLL_SECONDS
            self.job.start(self._check_disks)

    def _active_disks(self, unit: str | None = None) -> list[SsdDisk]:
        """Returns the plan's active disks: those of ``unit``, or all."""
        plan = self._node.plan
        return [d for d in plan.ssd.active if unit in (None, d.unit)] if plan and plan.ssd else []

    def _next_start_token(self, unit: str) -> object:
        """Returns an opaque value that identifies the unit's next start with its present disks."""
        view = self._node.view(unit)
        # This value is only compared. It changes with the unit's disks and with each run, so a check serves one
        # start.
        return self._active_disks(unit), view and (view.instance, view.restarts)

    def _count_crash(self, unit: str) -> None:
        """Records the crash of a unit that is in backoff, and marks its disks as failed at ``MAX_CRASHES`` in an hour.

        Does nothing while the pool is down.
        """
        view = self._node.view(unit)
        now = self._now()
        # Without a MetaService it would fail without its disks too.
        if view is None or view.state is not UnitState.BACKOFF or self._pool.pool_view.state == "down":
            return
        crashes = {k: at for k, at in self._crashes.pop(unit, {}).items() if now - at < CRASH_WINDOW_SECONDS}
        # Every round of a backoff sees the same crash; the key makes it count once.
        crashes.setdefault((view.instance, view.restarts), now)
        if len(crashes) < MAX_CRASHES:
            self._crashes[unit] = crashes
            return
        why = f"{unit} failed {MAX_CRASHES} times with it (kvtierctl logs {unit})"
        self._failed_disks |= {disk.name: why for disk in self._active_disks(unit)}
        self._poll_at = now

    async def _check_disks(self) -> None:
        """Turns off disks that have failed or vanished, or that a starting unit must not overwrite.

        Starting units whose disks pass may start within ``CHECK_VALID_SECONDS``.
        """
        for unit in tuple(self._starting_units):
            # Taken before the awaits: if the unit's disks or its run change meanwhile, this check does not count.
            start = self._next_start_token(unit)
            for disk in self._active_disks(unit):
                if why := await self._why_not_overwrite(disk):
                    self._failed_disks[disk.name] = why
            self._checked_starts[unit] = start, self._now() + CHECK_VALID_SECONDS
            self._starting_units.discard(unit)
            self._node.supervisor.wake()
        for disk in self._active_disks():
            if not await asyncio.to_thread(is_same_disk, self._node.access.view, disk.path, disk.identity):
                self._failed_disks.setdefault(disk.name, "it vanished while it was in use")
        if self._failed_disks:
            await self._turn_off_disks(dict(self._failed_disks))

    async def _why_not_overwrite(self, disk: SsdDisk) -> str | None:
        """Inspects the disk, and returns why a holder must not overwrite it, or ``None``."""
        inspected = await inspect_disk(self._node.access.view, disk.path, self._node.settings.paths.state)
        if error := why_not_usable(inspected):
            return error.message
        return None if inspected.identity == disk.identity else f"{disk.path} is another disk now"

    async def _turn_off_disks(self, failed: dict[str, str]) -> None:
        """Takes the failed disks (name -> reason) out of the plan. An error adds an event and schedules a retry."""
        try:
            await self._applier.adjust(lambda adjusted: adjusted.without_ssds(failed))
        except KvtierError as error:
            if not self._error:
                text = f"cannot turn off the failed SSD {', '.join(failed)}: {error.message}"
                self._node.events.add("error", "ssd.off-failed", text)
            self._error = error.message
            self._poll_at = self._now() + RETRY_SECONDS
            return
        self._error = ""
        # ``run_round`` may have added disks during the await; those are still to be turned off.
        self._failed_disks = {name: why for name, why in self._failed_disks.items() if name not in failed}
        self._checked_starts.clear()
        self._crashes.clear()
        self._node.supervisor.wake()

    async def _adjust_ssd_thresholds(self) -> None:
        """Gives a master without disks the SSD thresholds while its MetaService counts writes to other nodes' disks."""
        node = self._node
        pool = self._snapshot().pool
        if pool is None or "flushed_bytes" not in pool.totals:
            return
        by_hand = "ubsio.disk.path" in node.settings.meta.local_conf
        wanted = pool.totals["flushed_bytes"] > 0 and not by_hand and not self._active_disks()
        if wanted != node.adjusted.ssd_in_cluster:
            try:
                await self._applier.adjust(lambda a: a.model_copy(update={"ssd_in_cluster": wanted}))
            except KvtierError as error:
                log.warning("ssd.thresholds-failed", error=error.message)
