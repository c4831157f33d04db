"""Compacts memory before a pool holder takes fabric memory, and checks that a started pool uses its hugepages."""

import asyncio
from collections.abc import Mapping

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.host.hugepages.files import HugepageFiles
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.pool.memory import FABRIC_PROTOCOL, total_pool_bytes
from kvtierd.pool.client_recovery import ClientRecovery
from kvtierd.quantities import format_size
from kvtierd.units.views import UnitView

SYNC_SECONDS = 5.0
COMPACT_SECONDS = 60.0


class PoolMemory:
    """A precondition for the start of pool holders, and a check after each start of the pool's providers."""

    def __init__(self, node: Node, recovery: ClientRecovery, files: HugepageFiles | None = None) -> None:
        self._node = node
        self._files = files or HugepageFiles()
        self._recovery = recovery
        self._note = ""
        self._compaction = Job("compact memory")
        self._compacted_for: set[tuple[str, str | None]] = set()
        self._wait_until = 0.0
        self._others_bytes: int | None = None  # the least use of hugepages that was seen
        # The providers' instances at the last comparison; the note stays until one of them changes.
        self._checked_instances: list[str | None] = []

    def notes(self) -> list[str]:
        """Returns a line if the running pool is not in its hugepages."""
        return [self._note] if self._note else []

    def compact_before_start(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        """Starts to compact memory if a pool holder needs that, and returns why the holder must wait, or ``None``.

        Only real fabric memory needs a compaction. The holder waits for ``COMPACT_SECONDS`` at most.

        One compaction serves all holders that are down when it begins. Engines get none: it empties the page cache,
        which has their weights.
        """
        plan = self._node.plan
        if spec.kind != "pool" or plan is None or plan.pool.protocol != FABRIC_PROTOCOL:
            return None
        if plan.series == "emulated":  # its fabric memory is ordinary pages
            return None
        if not self._compaction.busy:
            # The instance is that of the unit's last run, so after its next run it needs a new compaction.
            run = spec.id, views[spec.id].instance
            if run in self._compacted_for:
                return None
            self._compacted_for = {run, *((v.id, v.instance) for v in views.values() if not v.pid)}
            self._wait_until = monotonic_seconds() + COMPACT_SECONDS
            self._compaction.start(self._compact_memory)
        return "waits until memory is compacted" if monotonic_seconds() < self._wait_until else None

    async def _compact_memory(self) -> None:
        """Has the kernel compact the host's memory, and adds a warning event if that fails."""
        if missed := await asyncio.to_thread(self._files.compact_memory, SYNC_SECONDS):
            self._node.events.add("warning", "memory.not-compacted", f"the pool may not fit: {missed}")

    def run_round(self, plan: NodePlan) -> None:
        """Compares the hugepages that the providers took with the pool's size, once all providers have joined.

        A shortfall sets the note and adds a warning event.
        """
        node = self._node
        in_engines = plan.pool.placement == "engine"
        providers = [u.id for u in plan.units if u.kind == "pool" or (in_engines and u.uses_pool)]
        views = [node.view(unit) for unit in providers]
        instances = [view.instance if view and view.pid else None for view in views]
        if instances == self._checked_instances:
            return
        self._note = ""
        self._checked_instances = []
        if not plan.hugepages.pages:
            return
        used_bytes = sum(self._files.read(size, None).committed * size for size in self._files.sizes_bytes())
        if self._others_bytes is None:  # of a pool that runs already, all pages in use may be its own
            self._others_bytes = 0 if any(instances) else used_bytes
        self._others_bytes = min(self._others_bytes, used_bytes)
        clients = self._recovery.clients.values()
        if not {c.instance for c in clients if c.linked or c.ranks}.issuperset(instances):
            return
        self._checked_instances = instances
        taken_bytes = used_bytes - self._others_bytes
        pool_bytes = total_pool_bytes(plan.pool)
        if taken_bytes < pool_bytes:
            self._note = (
                f"the pool of {format_size(pool_bytes)} took only {format_size(taken_bytes)} of hugepages: the rest is"
                " in other memory, while the reserved pages stay idle; kvtierctl doctor checks their size and limits"
            )
            node.events.add("warning", "hugepages.unused", self._note)
