"""Samples the host's memory and, less often, its NPUs.

Memory is read from /proc and /sys under a configurable root, so tests can use fixture trees. npu-smi can hang
unkillably in a broken driver, so it runs in the background with exponential backoff.
"""

import os
from collections.abc import Callable
from typing import Final

from kvtierd.base.tasks import FORGET_FAILURES_SECONDS, Job
from kvtierd.errors import KvtierError
from kvtierd.host.inventory import read_npus
from kvtierd.host.memory import SHM, parse_meminfo, read_hugepage_pools, read_numa_nodes
from kvtierd.host.view import HostView
from kvtierd.observe.snapshot import HostSnapshot, NpuSnapshot, NumaSnapshot

NPU_SECONDS: Final = 60.0
NPU_MAX_SECONDS: Final = 3600.0
NPU_TIMEOUT_SECONDS: Final = 10.0
# After an exception the next poll must come before that failure is forgotten, or it would leave the status.
NPU_MAX_RETRY_SECONDS: Final = FORGET_FAILURES_SECONDS / 2
MAX_PROBLEM_CHARS: Final = 500
NO_NUMA: Final = 0


def read_host(
    view: HostView,
    node: str,
    at_seconds: float,
    *,
    headroom_bytes: int = 0,
    shm_directory: str = SHM,
    free_bytes: Callable[[str], int | None] | None = None,
) -> HostSnapshot:
    """Reads the host's memory from a few dozen small files. Blocks; never raises: unreadable values are unknown.

    ``free_bytes`` returns the free space at a path, by default from statvfs. ``headroom_bytes`` is only recorded.
    """
    meminfo = parse_meminfo(view.text("/proc/meminfo") or "")
    free_space = free_bytes or _free_bytes
    try:
        shm = str(view.path(shm_directory))
    except OSError:
        shm = ""
    return HostSnapshot(
        node=node,
        at_seconds=at_seconds,
        available_bytes=meminfo.get("MemAvailable"),
        total_bytes=meminfo.get("MemTotal"),
        headroom_bytes=headroom_bytes,
        hugepages=() if meminfo.get("Hugetlb") == 0 else _read_hugepages(view),
        shm_free_bytes=free_space(shm) if shm else None,
    )


def _read_hugepages(view: HostView) -> tuple[NumaSnapshot, ...]:
    """Returns the total and free bytes of hugepages for each NUMA node that has any.

    If the kernel lists none by node, all of the host's count as node 0.
    """
    snapshots = [
        NumaSnapshot(
            node.node,
            sum(size * pages for size, pages in node.hugepages_total.items()),
            sum(size * node.hugepages_free.get(size, 0) for size in node.hugepages_total),
        )
        for node in read_numa_nodes(view)
        if node.hugepages_total
    ]
    if not snapshots:
        pools = read_hugepage_pools(view)
        total = sum(p.page_size_bytes * p.total_pages for p in pools)
        snapshots = [NumaSnapshot(NO_NUMA, total, sum(p.page_size_bytes * p.free_pages for p in pools))]
    return tuple(snapshot for snapshot in snapshots if snapshot.total_bytes)


def _free_bytes(path: str) -> int | None:
    """Returns the available space of the file system at ``path``; ``None`` if it cannot be read."""
    try:
        file_system = os.statvfs(path)
    except OSError:
        return None
    return file_system.f_bavail * file_system.f_frsize


class NpuWatch:
    """Polls NPU health and memory every minute, backing off while npu-smi fails.

    Attributes:
        npus, at_seconds: The last non-empty listing and its time.
        problem: The last error; "" if there was none or npu-smi is not installed.
    """

    def __init__(self, view: HostView, *, timeout_seconds: float = NPU_TIMEOUT_SECONDS) -> None:
        self.npus: tuple[NpuSnapshot, ...] = ()
        self.at_seconds: float | None = None
        self.problem = ""
        self._view = view
        self._timeout_seconds = timeout_seconds
        self._pause_seconds = NPU_SECONDS
        self._next_seconds = float("-inf")
        self._job = Job("polling npu-smi")

    def poll_if_due(self, now_seconds: float) -> None:
        """Starts a background poll if one is due and none is running."""
        if now_seconds < self._next_seconds or self._job.busy:
            return
        self._next_seconds = now_seconds + self._pause_seconds
        self._job.start(self._poll, now_seconds)

    async def close(self) -> None:
        await self._job.close()

    async def _poll(self, now_seconds: float) -> None:
        """Runs npu-smi, stores the listing or the problem, and schedules the next poll, later after a failure.

        A missing npu-smi is no problem. An error other than ``KvtierError`` is raised again.
        """
        try:
            npus, problems, _, fault = await read_npus(self._view, timeout_seconds=self._timeout_seconds)
        except Exception as error:
            self.problem = f"cannot run npu-smi: {type(error).__name__}: {error}"[:MAX_PROBLEM_CHARS]
            self._schedule_next_poll(now_seconds, min(NPU_MAX_RETRY_SECONDS, 2 * self._pause_seconds))
            if not isinstance(error, KvtierError):
                raise  # the job logs and counts it, so the status shows a poll that keeps failing
            return
        absent = fault == "missing"
        self.problem = "" if absent else "; ".join(problems)[:MAX_PROBLEM_CHARS]
        if problems and not any(npu.health for npu in npus):
            npus = ()  # they are from /dev, or have no figures
        if npus:
            self.at_seconds = now_seconds
            self.npus = tuple(
                NpuSnapshot(n.device, n.card, n.name, n.health, n.hbm_total_bytes, n.hbm_used_bytes)
                for n in npus
            )
        # A hung npu-smi leaves an unkillable process: polling every minute would pile them up.
        longer = NPU_MAX_SECONDS if absent else min(NPU_MAX_SECONDS, 2 * self._pause_seconds)
        self._schedule_next_poll(now_seconds, NPU_SECONDS if npus else longer)

    def _schedule_next_poll(self, now_seconds: float, pause_seconds: float) -> None:
        """Sets the time of the next poll, and keeps ``pause_seconds`` as the base for further backoff."""
        self._pause_seconds = pause_seconds
        self._next_seconds = now_seconds + self._pause_seconds
