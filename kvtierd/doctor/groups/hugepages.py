"""Hugepage checks: where the count is configured, who uses the pages, and whether more can be allocated."""

import re
from pathlib import Path
from typing import NamedTuple

from kvtierd.checks import CheckContext, Group, Outcome, absent, fail, note, ok, unknown, warn, worst
from kvtierd.doctor.own_use import require_known_use
from kvtierd.host.memory import parse_meminfo
from kvtierd.node.host_setup import count_owned_pages
from kvtierd.plan.inventory import HugepagePool, Inventory
from kvtierd.plan.pool.memory import HUGETLB_LIMIT, UNUSED_PAGES
from kvtierd.quantities import format_size

GROUP = Group("hugepages")
SYSCTL_DIRECTORIES = (
    "/etc/sysctl.d",
    "/run/sysctl.d",
    "/usr/local/lib/sysctl.d",
    "/usr/lib/sysctl.d",
    "/lib/sysctl.d",
)
SYSCTL_CONF = "/etc/sysctl.conf"
NR_HUGEPAGES_LINE = re.compile(r"^\s*-?\s*vm[./]nr_hugepages\s*=\s*(\S+)\s*$", flags=re.MULTILINE)


class _PageCountSetting(NamedTuple):
    """A place that sets vm.nr_hugepages. ``pages`` is ``None`` if the value is not a number."""

    place: str
    pages: int | None


@GROUP.check(
    "enough",
    title="Hugepages for the plan",
    why="The kernel may silently allocate fewer pages than requested. MemCache then fails to map the pool, after the"
    " engine has spent minutes loading weights.",
    fix="kvtierctl hugepages reserve, early after boot; lower [pool] dram or headroom",
)
async def check_enough_pages(context: CheckContext) -> Outcome:
    """The planned pages are free or can be allocated, within the cgroup's limit.

    Fails otherwise, and notes pages that have yet to be allocated. kvtierd's own pages count as free. Does not apply if
    no pages are planned.
    """
    plan = await context.plan()
    if plan is None or not plan.hugepages.pages:
        return absent("no valid settings" if plan is None else "the plan needs none")
    inventory = await context.inventory()
    size = plan.hugepages.page_size_bytes
    wanted = plan.hugepages.pages
    pool = _find_hugepage_pool(inventory, size)
    if pool is None:
        return fail(f"the kernel has no hugepages of {format_size(size)}")
    if limited := next((n for n in plan.notes if n.code == HUGETLB_LIMIT), None):
        return fail(
            limited.message,
            f"echo {wanted * size} > {pool.limit_file}; in Kubernetes: the pod's hugepages limit",
        )
    # Pages reserved by a mapping but not yet touched are reported as free, although they are not available.
    usable = max(0, pool.free_pages - pool.reserved_pages)
    summary = f"{wanted} pages of {format_size(size)} are planned; {pool.total_pages} are allocated, {usable} of them free"
    owned = await _count_own_pages(context, size)
    if owned > usable:  # not their sum: kvtierd's pages may be among the free ones
        usable = owned
        summary += f" and {owned} kvtierd's own"
    if usable >= wanted:
        return ok(summary)
    if (wanted - usable) * size > inventory.memory_available_bytes:
        return fail(
            f"{summary}; {format_size(inventory.memory_available_bytes)} of memory are available for more"
        )
    return note(f"{summary}; kvtierd reserves the rest when it starts")


@GROUP.check(
    "reserved",
    title="Hugepage reservations",
    why="Pages that are mapped but not yet touched count in HugePages_Free although they are unavailable. The next"
    " mapping fails, or its process later gets SIGBUS.",
    fix="find the process with grep -l hugepages /proc/*/maps; unless it is a unit of kvtierd, stop it or allocate that"
    " many more pages",
)
async def check_reserved_pages(context: CheckContext) -> Outcome:
    """No free page is reserved by an existing mapping (``HugePages_Rsvd``).

    Warns if more than half of the free pages are reserved, and notes fewer.
    """
    outcomes = []
    for pool in (await context.inventory()).hugepages:
        if pool.reserved_pages and pool.free_pages:
            text = f"{pool.reserved_pages} of {pool.free_pages} free pages of {format_size(pool.page_size_bytes)} are reserved"
            outcomes.append(warn(text) if pool.reserved_pages * 2 > pool.free_pages else note(text))
    return worst(outcomes, "no free page is reserved")


@GROUP.check(
    "owner",
    title="vm.nr_hugepages configuration",
    why="systemd-sysctl applies files in name order across directories, and the last one wins; /etc/sysctl.conf"
    " applies only if sysctl.d links to it (not on Debian 13). kvtierd reserves its pages in addition, so a"
    " leftover setting wastes memory, and each sysctl --system releases kvtierd's pages.",
    fix="remove vm.nr_hugepages from the listed files: kvtierd-hugepages.service reserves the planned number at boot",
)
def check_page_count_settings(context: CheckContext) -> Outcome:
    """The sysctl files and the kernel command line agree.

    Warns of different or malformed page counts, and of a count in /etc/sysctl.conf that is not applied at boot.
    """
    settings = _read_page_count_settings(context)
    ignored = NR_HUGEPAGES_LINE.findall(context.view.text(SYSCTL_CONF) or "")
    if ignored and all(s.place != SYSCTL_CONF for s in settings):
        return warn(
            f"{SYSCTL_CONF} ({ignored[-1]}) is not applied at boot, since no link in sysctl.d leads to it;"
            f" sysctl -p applies it. At boot: {_format_page_counts(settings) or 'nothing sets vm.nr_hugepages'}"
        )
    if not settings:
        return ok("no file sets vm.nr_hugepages")
    detail = _format_page_counts(settings)
    if any(s.pages is None for s in settings):
        return warn(f"vm.nr_hugepages is not a number: {detail}")
    if len({s.pages for s in settings}) > 1:
        return warn(f"different numbers: {detail}; {settings[-1].place} wins")
    return ok(detail)


@GROUP.check(
    "granted",
    title="Hugepage allocation",
    why="vm.nr_hugepages is a request: the kernel allocates only the pages for which it finds contiguous memory, and"
    " reports no error.",
    fix="echo 1 > /proc/sys/vm/compact_memory and retry, as kvtierctl hugepages reserve does; or reserve at boot",
)
async def check_pages_granted(context: CheckContext) -> Outcome:
    """The kernel allocated as many pages as configured.

    Warns otherwise. Applies only if a sysctl file or the kernel command line asks for pages.
    """
    settings = _read_page_count_settings(context)
    requested_pages = settings[-1].pages if settings else None
    inventory = await context.inventory()
    pool = _find_hugepage_pool(inventory, inventory.default_hugepage_size_bytes)
    if not requested_pages or pool is None:
        return absent("no hugepage count is configured")
    if pool.total_pages < requested_pages:
        return warn(f"{settings[-1].place} asks for {requested_pages}, {pool.total_pages} are allocated")
    return ok(f"{pool.total_pages} of {requested_pages}")


@GROUP.check(
    "numa",
    title="Hugepages per NUMA node",
    why="A pool whose pages all lie on one node is slow for the cards of the others, and a rank bound to an empty node fails.",
    fix='[pool] numa = "spread", or kvtierctl hugepages reserve after compacting; see /sys/devices/system/node/node*/hugepages',
)
async def check_numa_spread(context: CheckContext) -> Outcome:
    """Every NUMA node with memory has hugepages.

    Warns otherwise; only the default page size counts. Does not apply with one node, or without any such pages.
    """
    inventory = await context.inventory()
    size = inventory.default_hugepage_size_bytes
    nodes = [n for n in inventory.numa_nodes if n.memory_total_bytes]
    if size is None or len(nodes) < 2:
        return absent("one NUMA node")
    counts = {n.node: n.hugepages_total.get(size) for n in nodes}
    if any(count is None for count in counts.values()):
        return unknown("the kernel does not say how many pages each node has")
    detail = ", ".join(f"node {node}: {count}" for node, count in counts.items())
    if not any(counts.values()):
        return absent("there are no hugepages yet")
    return warn(detail) if not all(counts.values()) else ok(detail)


@GROUP.check(
    "size",
    title="Default hugepage size",
    why="MemFabric takes hugepages of 1 GiB, or else of the kernel's default size. Pages of any other size stay idle,"
    " and the pool fails or takes other memory.",
    fix="remove [pool] hugepage_size",
)
async def check_page_size(context: CheckContext) -> Outcome:
    """The planned pages are of a size that the pool takes.

    Warns otherwise, and notes allocated pages that are not of the default size. Unknown without a default size.
    """
    inventory = await context.inventory()
    default = inventory.default_hugepage_size_bytes
    if default is None:
        return unknown("the kernel has no default hugepage size")
    others = [p for p in inventory.hugepages if p.page_size_bytes != default and p.total_pages]
    detail = f"{format_size(default)}"
    if others:
        detail += "; also reserved: " + ", ".join(
            f"{p.total_pages} x {format_size(p.page_size_bytes)}" for p in others
        )
    plan = await context.plan()
    if unused := next((n for n in (plan.notes if plan else ()) if n.code == UNUSED_PAGES), None):
        return warn(unused.message)
    return note(detail) if others else ok(detail)


@GROUP.check(
    "fragmentation",
    title="Memory fragmentation",
    why="A hugepage needs contiguous memory. After a long uptime memory is fragmented, and the kernel allocates few"
    " pages although memory is free.",
    fix="echo 1 > /proc/sys/vm/compact_memory; if that does not help, reserve at boot (kvtierd-hugepages.service)",
)
async def check_fragmentation(context: CheckContext) -> Outcome:
    """/proc/buddyinfo shows enough contiguous memory for the missing pages.

    Gives only a note otherwise. Unknown if the file is unreadable. Does not apply if no pages are planned.
    """
    plan = await context.plan()
    if plan is None or not plan.hugepages.pages:
        return absent("no valid settings" if plan is None else "the plan needs no hugepages")
    inventory = await context.inventory()
    size = plan.hugepages.page_size_bytes
    pool = _find_hugepage_pool(inventory, size)
    owned = await _count_own_pages(context, size)
    missing = plan.hugepages.pages - max(owned, pool.free_pages if pool else 0)
    if missing <= 0:
        return ok("none is missing")
    text = context.view.text("/proc/buddyinfo")
    if text is None:
        return unknown("/proc/buddyinfo cannot be read")
    pieces = _count_contiguous_blocks(text, inventory.kernel_page_size_bytes, size)
    summary = f"{missing} pages are missing, {pieces} contiguous blocks of {format_size(size)} are free"
    return (
        ok(summary)
        if pieces >= missing
        else note(f"{summary}; the kernel has to compact memory for the rest")
    )


async def _count_own_pages(context: CheckContext, page_bytes: int) -> int:
    """Returns how many pages kvtierd holds, free or in use; 0 for a recorded host or an unreadable ledger."""
    settings = context.settings
    if settings is None or context.view.root != Path("/"):
        return 0
    require_known_use(context, "hugepages")
    return await context.once("own hugepages", lambda: count_owned_pages(settings, page_bytes))


def _find_hugepage_pool(inventory: Inventory, page_bytes: int | None) -> HugepagePool | None:
    return next((p for p in inventory.hugepages if p.page_size_bytes == page_bytes), None)


def _count_contiguous_blocks(buddyinfo: str, page_bytes: int, wanted_bytes: int) -> int:
    """Returns how many blocks of ``wanted_bytes`` the kernel's free lists hold; a larger block counts as several.

    ``page_bytes`` is the kernel's base page size, not that of a hugepage.
    """
    total = 0
    for line in buddyinfo.splitlines():
        counts = re.findall(r"(?<=\s)\d+", line.partition("zone")[2])
        for order, count in enumerate(counts):
            total += int(count) * ((page_bytes << order) // wanted_bytes)
    return total


def _format_page_counts(settings: list[_PageCountSetting]) -> str:
    """Returns each place with its number of pages in brackets, separated by commas."""
    return ", ".join(f"{s.place} ({'?' if s.pages is None else s.pages})" for s in settings)


def _parse_boot_page_counts(cmdline: str, default_bytes: int | None) -> list[int | None]:
    """Returns the total of each ``hugepages=N`` or ``hugepages=0:N,1:N`` that is for pages of the default size.

    A malformed value gives ``None``. Without ``default_bytes``, all sizes count. Words after ``--`` are ignored.
    """
    counts: list[int | None] = []
    of_default_size = True
    for word in cmdline.partition(" -- ")[0].split():
        key, _, value = word.partition("=")
        if key == "default_hugepagesz":
            of_default_size = True
        elif key == "hugepagesz" and (match := re.match(r"(\d+)([KMG]?)", value.upper())):
            size_bytes = int(match[1]) * 1024 ** ("", "K", "M", "G").index(match[2])
            of_default_size = default_bytes in {None, size_bytes}
        elif key == "hugepages" and of_default_size:
            valid = re.fullmatch(r"\d+|\d+:\d+(,\d+:\d+)*", value)
            counts.append(sum(int(part.rpartition(":")[2]) for part in value.split(",")) if valid else None)
    return counts


def _read_page_count_settings(context: CheckContext) -> list[_PageCountSetting]:
    """Returns the places that set vm.nr_hugepages: the kernel command line, then the sysctl files by name.

    They are applied in this order, so the last wins. /etc/sysctl.conf counts only through a link in sysctl.d.
    """
    view = context.view
    default_bytes = parse_meminfo(view.text("/proc/meminfo") or "").get("Hugepagesize")
    at_boot = _parse_boot_page_counts(view.text("/proc/cmdline") or "", default_bytes)
    page_settings = [_PageCountSetting("the kernel command line", pages) for pages in at_boot]
    files: dict[str, str] = {}
    # A file in an earlier directory overrides one of the same name in a later one.
    for directory in SYSCTL_DIRECTORIES:
        for name in view.names(directory):
            if name.endswith(".conf"):
                files.setdefault(name, f"{directory}/{name}")
    for _, path in sorted(files.items()):
        values = NR_HUGEPAGES_LINE.findall(view.text(path) or "")
        linked = values and view.path(path).resolve() == view.path(SYSCTL_CONF).resolve()
        place = SYSCTL_CONF if linked else path
        page_settings += [
            _PageCountSetting(place, int(value) if value.isdecimal() else None) for value in values
        ]
    return page_settings
