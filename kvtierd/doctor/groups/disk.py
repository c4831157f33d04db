"""Disk checks: free space and inodes for state and logs, write access, and files that fill the disk."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from kvtierd.checks import CheckContext, Group, Outcome, absent, fail, note, ok, unknown, warn, worst
from kvtierd.doctor.host_files import file_facts, mount_of, mounts, nearest, present, resolved
from kvtierd.quantities import format_size
from kvtierd.settings.model import PathsSettings

GROUP = Group("disk")
KIB: Final = 1024
GIB: Final = 1024**3
NONE_LEFT_BYTES: Final = 64 * 1024**2
LITTLE_BYTES: Final = 2 * GIB
LITTLE_SHARE: Final = 0.03
LARGE_LOG_BYTES: Final = GIB
FEW_INODES: Final = 100
CORE_ROOM_BYTES: Final = 100 * GIB
DISK_KEY: Final = "ubsio.disk.path"
MEMCACHE_LOGS: Final = ("/var/log/memcache_hybrid", "/var/log/memfabric_hybrid")


@GROUP.check(
    "space",
    title="There is free space for state and logs",
    why="On a full disk kvtierd cannot keep its state, MemCache cannot write its log and ends with exit status 0, and engines lose"
    " their output.",
    fix="du -xh --max-depth 2 /var | sort -h; journalctl --vacuum-size=2G; delete old logs of MemCache",
)
async def space(context: CheckContext) -> Outcome:
    """``df -kP`` of each directory, or of the nearest one above it that is there."""
    found, well = [], []
    for usage in await _disk_usages(context, "-kP"):
        if isinstance(usage, Outcome):
            found.append(usage)
            continue
        total, free = usage.total * KIB, usage.free * KIB
        detail = (
            f"{format_size(free)} of {format_size(total)} free on {usage.mount} ({', '.join(usage.whose)})"
        )
        if free < NONE_LEFT_BYTES:
            found.append(fail(detail))
        elif free < LITTLE_BYTES or free < total * LITTLE_SHARE:
            found.append(warn(detail))
        else:
            well.append(detail)
    return worst(found, "; ".join(well))


@GROUP.check(
    "inodes",
    title="There are inodes for state and logs",
    why="Without inodes no file can be made although df shows free space: the same failures, with 'No space left on device'.",
    fix="df -i; find the directory with millions of files (often a cache or spool) and empty it",
)
async def inodes(context: CheckContext) -> Outcome:
    """``df -iP``; file systems without a fixed number of inodes have no limit."""
    found, well = [], []
    for usage in await _disk_usages(context, "-iP"):
        if isinstance(usage, Outcome):
            found.append(usage)
            continue
        whose = ", ".join(usage.whose)
        if not usage.total:
            well.append(f"no limit on {usage.mount} ({whose})")
            continue
        detail = f"{usage.free} of {usage.total} inodes free on {usage.mount} ({whose})"
        if usage.free < FEW_INODES:
            found.append(fail(detail))
        elif usage.free < usage.total * LITTLE_SHARE:
            found.append(warn(detail))
        else:
            well.append(detail)
    return worst(found, "; ".join(well))


class _DiskUsage(NamedTuple):
    """The ``df`` result for one file system, in df's units, and what kvtierd stores there."""

    total: int
    free: int
    mount: str
    whose: tuple[str, ...] = ()


async def _disk_usages(context: CheckContext, option: str) -> list[_DiskUsage | Outcome]:
    """The usage of each file system, plus an outcome for each directory for which ``df`` fails."""
    rooms: dict[str, _DiskUsage] = {}
    unsaid: list[Outcome] = []
    for path, whose in _directories(context).items():
        answer = await _df(context, option, path)
        if isinstance(answer, Outcome):
            unsaid.append(answer)
            continue
        known = rooms.get(answer.mount)
        rooms[answer.mount] = answer._replace(whose=(*(known.whose if known else ()), *whose))
    return [*rooms.values(), *unsaid]


async def _df(context: CheckContext, option: str, path: str) -> _DiskUsage | Outcome:
    """Runs ``df`` for one directory; returns its figures or the reason for the failure."""
    result = await context.run("df", option, path)
    line = result.stdout.strip().splitlines()[-1:] if result.ok else []
    match = re.fullmatch(r".*?\s(\d+|-)\s+(\d+|-)\s+(\d+|-)\s+(\d+%|-)\s+(/.*)", line[0]) if line else None
    if not match:
        return unknown(result.describe() or f"df said nothing of {path}")
    total, free = (int(n) if n != "-" else 0 for n in (match[1], match[3]))
    return _DiskUsage(total, free, match[5])


@GROUP.check(
    "read-only",
    title="State, logs and sockets are on file systems that can be written",
    why="A kernel that found an error on a disk makes it read-only: everything looks as before, and nothing is kept.",
    fix="dmesg | grep -i 'remount'; check the disk, then fsck; in a container: mount the directory writable",
)
def read_only(context: CheckContext) -> Outcome:
    """/proc/mounts."""
    table = mounts(context.view)
    if not any(mount.directory == "/" for mount in table):
        return unknown("/proc/mounts has no /")
    found = []
    for what, path in _wanted(context).items():
        mount = mount_of(table, resolved(context.view, path))
        if mount is not None and mount.read_only:
            found.append(fail(f"{path} ({what}) is on {mount.directory} ({mount.kind}), which is read-only"))
    return worst(found, "all of them")


@GROUP.check(
    "logs",
    title="No log has grown out of bounds",
    why="MemCache renames its log at every start and deletes none; at level debug it writes gigabytes a day.",
    fix='[meta] log_level = "info"; remove old files; logrotate with copytruncate for what is written to all the time',
)
async def logs(context: CheckContext) -> Outcome:
    """Sizes by ``du``; no log is read."""
    view = context.view
    own = context.settings.paths.logs if context.settings is not None else "/var/log/kvtierd"
    directories = [d for d in dict.fromkeys((own, *MEMCACHE_LOGS)) if present(view, d)]
    if not directories:
        return absent("there are no logs yet")
    found, total = [], 0
    for directory in directories:
        result = await context.run("du", "-ak", "--threshold=1M", directory)
        if not result.ok:
            found.append(unknown(result.describe()))
            continue
        sizes = {
            name: int(kib) * KIB
            for kib, _, name in (line.partition("\t") for line in result.stdout.splitlines())
            if kib.isdecimal()
        }
        total += sizes.get(directory, 0)
        inner = {n for n in sizes if any(other.startswith(f"{n}/") for other in sizes)}
        large = {n: s for n, s in sizes.items() if s >= LARGE_LOG_BYTES and n not in inner}
        found += [warn(f"{name}: {format_size(size)}") for name, size in sorted(large.items())[:10]]
        if not large and sizes.get(directory, 0) >= 10 * LARGE_LOG_BYTES:
            found.append(warn(f"{directory}: {format_size(sizes[directory])} in all"))
    return worst(found, f"{format_size(total)} in {', '.join(directories)}")


@GROUP.check(
    "ssd",
    title="The disks of the SSD tier are there and nobody else's",
    why="UBS IO takes whole block devices. One that is mounted or has a file system is refused, or overwritten with force_new_disk; with"
    " none that can be used the tier is memory only, and says so in its log alone.",
    fix="lsblk -f shows what is on a disk; wipefs -a DISK once you are sure; then the path in [meta] local_conf",
)
async def ssd(context: CheckContext) -> Outcome:
    """ubsio.disk.path of [meta] local_conf: block devices, not mounted, on disks without mounted partitions."""
    settings = context.settings
    written = settings.meta.local_conf.get(DISK_KEY, "") if settings is not None else ""
    disks = [disk for disk in re.split(r"[\s,;:]+", written) if disk]
    if not disks:
        return absent("no SSD tier is set up")
    table, found = mounts(context.view), []
    for disk in disks:
        facts = await file_facts(context, disk, follow=True)
        used = sorted(m.directory for m in table if re.fullmatch(re.escape(disk) + r"(?:p?\d+)?", m.device))
        if facts is None:
            found.append(fail(f"{disk} does not exist"))
        elif facts.kind != "block special file":
            found.append(fail(f"{disk} is a {facts.kind}, not a disk"))
        elif used:
            found.append(fail(f"{disk} is mounted at {', '.join(used)}"))
    return worst(found, ", ".join(disks))


@GROUP.check(
    "core-dumps",
    title="A core dump of an engine does not fill a disk",
    why="An engine's core has all of its memory, hundreds of GiB with its pool: it fills the disk and keeps the card held while it is"
    " written.",
    fix="systemd-coredump with ExternalSizeMax=, or sysctl kernel.core_pattern='|/bin/false'; or a large disk of its own",
)
async def core_dumps(context: CheckContext) -> Outcome:
    """kernel.core_pattern, and the free space in its directory."""
    pattern = context.view.text("/proc/sys/kernel/core_pattern")
    if pattern is None:
        return unknown("/proc/sys/kernel/core_pattern cannot be read")
    if pattern.startswith("|"):
        return ok(
            f"cores go to {pattern[1:].split()[0].rpartition('/')[2] if pattern[1:].split() else 'nobody'}"
        )
    if not pattern.startswith("/"):
        return note(f"cores go to the working directory ({pattern or 'core'}), for units /")
    directory = nearest(context.view, pattern.rpartition("/")[0] or "/")
    answer = await _df(context, "-kP", directory)
    if isinstance(answer, Outcome):
        return answer
    free = answer.free * KIB
    detail = f"cores go to {pattern}, with {format_size(free)} free on {answer.mount}"
    return note(detail) if free < CORE_ROOM_BYTES else ok(detail)


def _wanted(context: CheckContext) -> dict[str, str]:
    """Maps each kind of data that kvtierd and MemCache store to its directory."""
    paths = context.settings.paths if context.settings is not None else PathsSettings()
    return {"state": paths.state, "logs": paths.logs, "runtime": paths.runtime, "/tmp": "/tmp"}


def _directories(context: CheckContext) -> dict[str, list[str]]:
    """Maps each existing directory to the kinds of data stored in it."""
    found: dict[str, list[str]] = {}
    for what, path in _wanted(context).items():
        found.setdefault(nearest(context.view, path), []).append(what)
    return found
