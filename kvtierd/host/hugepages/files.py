"""Reads and writes the kernel's hugepage counts in sysfs, and compacts memory through /proc.

Errors come out as ``HugepageError`` with the reason an operator can act on.
"""

import errno
import os
import threading
from pathlib import Path

from kvtierd.errors import HugepageError
from kvtierd.host.memory import HUGEPAGES, NODES, parse_meminfo
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import Record
from kvtierd.quantities import KIB, format_size


class HugepageCounts(Record):
    """One pool of the kernel, in pages. ``total`` includes ``surplus``; per-node pools know no ``reserved``."""

    total: int
    free: int
    reserved: int = 0
    surplus: int = 0

    @property
    def persistent(self) -> int:
        """The count written to ``nr_hugepages``, without surplus pages, which go away when their user ends."""
        return self.total - self.surplus

    @property
    def committed(self) -> int:
        """The pages in use, or promised to a mapping that has not touched them yet (which still count as free)."""
        return min(self.total, self.total - self.free + self.reserved)


class HugepageFiles:
    """Reads and writes hugepage counts below ``root``."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._view = HostView(root)

    @property
    def boot_id(self) -> str:
        """The kernel's id of this boot; empty when it cannot be read."""
        return self._view.text("/proc/sys/kernel/random/boot_id") or ""

    def sizes_bytes(self) -> tuple[int, ...]:
        """Returns the hugepage sizes that this kernel has, smallest first."""
        names = self._view.names(HUGEPAGES)
        digits = (name.removeprefix("hugepages-").removesuffix("kB") for name in names)
        return tuple(sorted(int(digit) * KIB for digit in digits if digit.isdecimal()))

    def numa_nodes(self) -> tuple[int, ...]:
        names = self._view.names(NODES)
        return tuple(
            sorted(int(name[4:]) for name in names if name.startswith("node") and name[4:].isdecimal())
        )

    def available_bytes(self) -> int | None:
        """Returns ``MemAvailable``, or ``None`` when it is unknown."""
        return parse_meminfo(self._view.text("/proc/meminfo") or "").get("MemAvailable")

    def read(self, page_size_bytes: int, node: int | None) -> HugepageCounts:
        """Returns the counts of the hugepages of this size on a NUMA node, or on the whole host for ``None``.

        Raises:
            HugepageError: ``hugepages.no-size`` or ``hugepages.no-node``: this kernel does not have it.
        """
        here = self._sysfs_directory(page_size_bytes, node)
        total = self._view.integer(f"{here}/nr_hugepages")
        free = self._view.integer(f"{here}/free_hugepages")
        if total is None or free is None:
            raise self._missing_size_or_node_error(page_size_bytes, node)
        return HugepageCounts(
            total=total,
            free=free,
            reserved=self._view.integer(f"{here}/resv_hugepages") or 0,
            surplus=self._view.integer(f"{here}/surplus_hugepages") or 0,
        )

    def write(self, page_size_bytes: int, node: int | None, pages: int) -> None:
        """Asks the kernel for this many persistent pages. It may silently grant fewer: read back.

        Raises:
            HugepageError: the kernel refuses; the code says why.
        """
        path = self._view.path(f"{self._sysfs_directory(page_size_bytes, node)}/nr_hugepages")
        try:
            self._write_kernel_file(path, str(pages))
        except OSError as exc:
            raise self._write_refused_error(path, page_size_bytes, node, exc) from exc

    def compact_memory(self, timeout_seconds: float) -> str:
        """Writes out dirty pages, drops clean caches and compacts memory, so that huge pages can be found.

        Returns:
            What could not be done; empty when all was. It never fails: it only improves the odds.
        """
        # sync waits for every file system, also for a dead network mount: it needs a timeout.
        syncing = threading.Thread(target=self._sync_file_systems, daemon=True, name="hugepages-sync")
        syncing.start()
        syncing.join(timeout_seconds)
        missed = ["sync did not end in time"] if syncing.is_alive() else []
        # 3 drops the page cache, directory entries and inodes. That comes first, so that compaction has more room.
        for name, value in (("drop_caches", "3"), ("compact_memory", "1")):
            try:
                self._write_kernel_file(self._view.path(f"/proc/sys/vm/{name}"), value)
            except OSError as exc:
                missed.append(f"{name}: {exc.strerror or exc}")
        return "; ".join(missed)

    def _write_kernel_file(self, path: Path, value: str) -> None:
        """Writes the value to an existing file in one call. Tests override this to simulate the kernel."""
        handle = os.open(path, os.O_WRONLY | os.O_TRUNC | os.O_CLOEXEC)
        try:
            os.write(handle, value.encode())
        finally:
            os.close(handle)

    def _sync_file_systems(self) -> None:
        os.sync()

    def _sysfs_directory(self, page_size_bytes: int, node: int | None) -> str:
        base = HUGEPAGES if node is None else f"{NODES}/node{node}/hugepages"
        return f"{base}/hugepages-{page_size_bytes // KIB}kB"

    def _missing_size_or_node_error(self, page_size_bytes: int, node: int | None) -> HugepageError:
        sizes = self.sizes_bytes()
        size = format_size(page_size_bytes)
        if not sizes:
            return HugepageError(
                "this kernel has no hugepages of any size",
                why=f"{HUGEPAGES} is missing or empty (a kernel without CONFIG_HUGETLBFS, or a container without /sys)",
                hint='use a kernel with hugepages, or set [pool] hugepages = "off" where the protocol allows it',
                code="hugepages.no-size",
            )
        if page_size_bytes not in sizes:
            return HugepageError(
                f"this kernel has no hugepages of {size}",
                why=f"it has {', '.join(format_size(other) for other in sizes)}",
                hint="choose one of these sizes, or boot with hugepagesz= for the one you want",
                code="hugepages.no-size",
            )
        nodes = ", ".join(str(number) for number in self.numa_nodes()) or "none"
        return HugepageError(
            f"NUMA node {node} has no hugepages of {size}",
            why=f"the NUMA nodes of this host are: {nodes}",
            hint="reserve without a node, or correct the node numbers",
            code="hugepages.no-node",
        )

    def _write_refused_error(
        self, path: Path, page_size_bytes: int, node: int | None, exc: OSError
    ) -> HugepageError:
        message = f"{path} cannot be written"
        if exc.errno == errno.EROFS:
            return HugepageError(
                message,
                why="the unit has ProtectKernelTunables=yes, or /proc/sys and /sys are mounted read-only "
                "(an unprivileged container)",
                hint="let kvtierd-hugepages.service reserve, which has no such protection, or reserve on the host",
                code="hugepages.read-only",
            )
        if exc.errno in (errno.EACCES, errno.EPERM):
            return HugepageError(
                message,
                why=f"{exc.strerror}: only root may change the kernel's hugepages (this process has uid {os.geteuid()})",
                hint="run it as root, or let kvtierd-hugepages.service reserve at boot",
                code="hugepages.permission",
            )
        if exc.errno == errno.ENOENT:
            return self._missing_size_or_node_error(page_size_bytes, node)
        if exc.errno == errno.EINVAL:
            kib = page_size_bytes // KIB
            return HugepageError(
                message,
                why=f"this kernel cannot make pages of {format_size(page_size_bytes)} while it runs",
                hint=f"reserve them at boot: hugepagesz={kib}K hugepages=N on the kernel's command line",
                code="hugepages.not-at-runtime",
            )
        return HugepageError(message, why=exc.strerror or str(exc))
