"""Disk checks: free space and inodes for state and logs, write access, and files that fill the disk."""

import asyncio
import re
from typing import Final, NamedTuple

from kvtierd.checks import (
    COMMAND_SECONDS,
    CheckContext,
    Group,
    Outcome,
    absent,
    fail,
    note,
    ok,
    unknown,
    warn,
    worst,
)
from kvtierd.doctor.host_files import (
    find_mount,
    nearest_existing_path,
    path_exists,
    read_mounts,
    resolve_links,
    stat_file,
)
from kvtierd.quantities import GIB, KIB, format_size
from kvtierd.settings.model import PathsSettings

GROUP = Group("disk")
MIN_FREE_BYTES: Final = 64 * 1024**2
LOW_FREE_BYTES: Final = 2 * GIB
LOW_FREE_SHARE: Final = 0.03
LARGE_LOG_BYTES: Final = GIB
FEW_INODES: Final = 100
CORE_ROOM_BYTES: Final = 100 * GIB
WORN_PERCENT: Final = 90
DISK_CONF_KEY: Final = "ubsio.disk.path"
MEMCACHE_LOGS: Final = ("/var/log/memcache_hybrid", "/var/log/memfabric_hybrid")


@GROUP.check(
    "space",
    title="Free disk space",
    why="On a full disk kvtierd cannot save its state, MemCache cannot write its log and exits with code 0, and"
    " engine output is lost.",
    fix="du -xh --max-depth 2 /var | sort -h; journalctl --vacuum-size=2G; delete old logs of MemCache",
)
async def check_free_space(context: CheckContext) -> Outcome:
    """State, log and runtime directories and /tmp have 2 GiB and 3% free.

    Warns otherwise, and fails below ``MIN_FREE_BYTES``. Unknown if ``df`` fails.
    """
    outcomes = []
    for usage in await _disk_usages(context, "-kP"):
        if isinstance(usage, Outcome):
            outcomes.append(usage)
            continue
        total = usage.total * KIB
        free = usage.free * KIB
        detail = (
            f"{format_size(free)} of {format_size(total)} free on {usage.mount} ({', '.join(usage.uses)})"
        )
        if free < MIN_FREE_BYTES:
            outcomes.append(fail(detail))
        elif free < LOW_FREE_BYTES or free < total * LOW_FREE_SHARE:
            outcomes.append(warn(detail))
        else:
            outcomes.append(ok(detail))
    return worst(outcomes, "; ".join(outcome.found for outcome in outcomes))


@GROUP.check(
    "inodes",
    title="Free inodes",
    why="Without free inodes, creating a file fails with 'No space left on device' although df shows free space.",
    fix="df -i; find the directory with millions of files (often a cache or spool) and empty it",
)
async def check_free_inodes(context: CheckContext) -> Outcome:
    """State, log and runtime directories and /tmp have 3% of their inodes free.

    Warns otherwise, and fails below ``FEW_INODES``. A file system without a limit passes. Unknown if ``df`` fails.
    """
    outcomes = []
    for usage in await _disk_usages(context, "-iP"):
        if isinstance(usage, Outcome):
            outcomes.append(usage)
            continue
        uses = ", ".join(usage.uses)
        if not usage.total:
            outcomes.append(ok(f"no limit on {usage.mount} ({uses})"))
            continue
        detail = f"{usage.free} of {usage.total} inodes free on {usage.mount} ({uses})"
        if usage.free < FEW_INODES:
            outcomes.append(fail(detail))
        elif usage.free < usage.total * LOW_FREE_SHARE:
            outcomes.append(warn(detail))
        else:
            outcomes.append(ok(detail))
    return worst(outcomes, "; ".join(outcome.found for outcome in outcomes))


class _DiskUsage(NamedTuple):
    """The ``df`` result for one file system, in df's units, and what kvtierd stores there."""

    total: int
    free: int
    mount: str
    uses: tuple[str, ...] = ()


async def _disk_usages(context: CheckContext, option: str) -> list[_DiskUsage | Outcome]:
    """Returns the usage of each file system that kvtierd writes to, and an outcome for each failed ``df``.

    ``option`` is passed to ``df``, and decides whether the figures are KiB or inodes.
    """
    usages: dict[str, _DiskUsage] = {}
    failures: list[Outcome] = []
    for path, uses in _uses_by_directory(context).items():
        answer = await _run_df(context, option, path)
        if isinstance(answer, Outcome):
            failures.append(answer)
            continue
        mount_usage = usages.get(answer.mount)
        usages[answer.mount] = answer._replace(uses=(*(mount_usage.uses if mount_usage else ()), *uses))
    return [*usages.values(), *failures]


async def _run_df(context: CheckContext, option: str, path: str) -> _DiskUsage | Outcome:
    """Runs ``df`` for one directory and returns its figures, or an unknown outcome with the reason.

    A figure of "-" becomes 0.
    """
    result = await context.run("df", option, path)
    line = result.stdout.strip().splitlines()[-1:] if result.ok else []
    match = re.fullmatch(r".*?\s(\d+|-)\s+(\d+|-)\s+(\d+|-)\s+(\d+%|-)\s+(/.*)", line[0]) if line else None
    if not match:
        return unknown(result.describe() or f"df reported nothing for {path}")
    total, free = (int(n) if n != "-" else 0 for n in (match[1], match[3]))
    return _DiskUsage(total, free, match[5])


@GROUP.check(
    "read-only",
    title="File system write access",
    why="After a disk error the kernel may remount a file system read-only. Processes keep running but nothing is"
    " saved.",
    fix="dmesg | grep -i 'remount'; check the disk, then fsck; in a container: mount the directory writable",
)
def check_writable_mounts(context: CheckContext) -> Outcome:
    """State, logs, sockets and /tmp are on writable mounts.

    Fails otherwise. Unknown if /proc/mounts does not list the root.
    """
    table = read_mounts(context.view)
    if not any(mount.directory == "/" for mount in table):
        return unknown("/proc/mounts has no /")
    outcomes = []
    for what, path in _directories_by_use(context).items():
        mount = find_mount(table, resolve_links(context.view, path))
        if mount is not None and mount.read_only:
            outcomes.append(
                fail(f"{path} ({what}) is on {mount.directory} ({mount.kind}), which is read-only")
            )
    return worst(outcomes, "all are writable")


@GROUP.check(
    "logs",
    title="Log sizes",
    why="MemCache renames its log at every start and deletes none; at level debug it writes gigabytes a day.",
    fix='set [meta] log_level = "info"; remove old files; use logrotate with copytruncate for open logs',
)
async def check_log_sizes(context: CheckContext) -> Outcome:
    """No log reaches 1 GiB, and no log directory 10 GiB.

    Warns otherwise. Unknown if ``du`` fails. Does not apply without a log directory.
    """
    view = context.view
    log_directory = context.settings.paths.logs if context.settings is not None else "/var/log/kvtierd"
    directories = [d for d in dict.fromkeys((log_directory, *MEMCACHE_LOGS)) if path_exists(view, d)]
    if not directories:
        return absent("there are no logs yet")
    outcomes = []
    total = 0
    for directory in directories:
        result = await context.run("du", "-ak", "--threshold=1M", directory)
        if not result.ok:
            outcomes.append(unknown(result.describe()))
            continue
        sizes = {
            name: int(kib) * KIB
            for kib, _, name in (line.partition("\t") for line in result.stdout.splitlines())
            if kib.isdecimal()
        }
        total += sizes.get(directory, 0)
        inner = {n for n in sizes if any(other.startswith(f"{n}/") for other in sizes)}
        large = {n: s for n, s in sizes.items() if s >= LARGE_LOG_BYTES and n not in inner}
        outcomes += [warn(f"{name}: {format_size(size)}") for name, size in sorted(large.items())[:10]]
        if not large and sizes.get(directory, 0) >= 10 * LARGE_LOG_BYTES:
            outcomes.append(warn(f"{directory}: {format_size(sizes[directory])} in all"))
    return worst(outcomes, f"{format_size(total)} in {', '.join(directories)}")


@GROUP.check(
    "ssd",
    title="SSD tier disks",
    why="UBS IO uses whole block devices. One that is mounted or has a file system is refused, or overwritten with"
    " force_new_disk. With no usable disk the pool uses memory only, and only MemCache's log reports it.",
    fix="inspect the disk with lsblk -f; correct its path in the settings, or erase an unused disk with kvtierctl"
    " ssd prepare DISK",
)
async def check_ssd_disks(context: CheckContext) -> Outcome:
    """Each disk in ``[pool] ssd`` is prepared, empty and unused; each ``ubsio.disk.path`` is an unmounted disk.

    Fails otherwise. In ``[pool] ssd``, a rotating disk gives a warning. Does not apply without an SSD tier.
    """
    names = _configured_ssd_paths(context)
    if not names:
        return absent("no SSD tier is set up")
    return worst(
        await asyncio.gather(*(_check_disk_usable(context, name) for name in names)), ", ".join(names)
    )


async def _check_disk_usable(context: CheckContext, name: str) -> Outcome:
    """Fails if the plan refuses a disk of ``[pool] ssd``, or another disk is not an unmounted block device.

    A disk of ``[pool] ssd`` gives a warning if it rotates, and is unknown if only root can inspect it.
    """
    # Lazy: the daemon loads the checks too, and most nodes have no SSD tier.
    from kvtierd.host.disks import inspect_disk, mount_points
    from kvtierd.plan.pool.disks import why_not_usable

    assert context.settings is not None
    if name in context.settings.pool.ssd:
        disk = await inspect_disk(context.view, name, context.settings.paths.state)
        if refused := why_not_usable(disk):
            severity = unknown if refused.stable_code == "ssd.needs-root" else fail
            return severity(refused.message_with_reason(), refused.hint)
        return warn(f"{name} is a rotating disk", "use an SSD") if disk.rotational else ok(name)
    facts = await stat_file(context, name, follow=True)
    if facts is None:
        return fail(f"{name} does not exist")
    if facts.kind != "block special file":
        return fail(f"{name} is a {facts.kind}, not a disk")
    context.read("/proc/mounts")  # without it the outcome is unknown
    used = mount_points(context.view, resolve_links(context.view, name))
    return fail(f"{name} is mounted at {', '.join(used)}") if used else ok(name)


@GROUP.check(
    "ssd-health",
    title="SSD health and wear",
    why="A cache writes all day. A worn-out SSD becomes read-only or loses data.",
    fix="smartctl -x DISK shows the details; replace the disk, and run kvtierctl ssd prepare for the new one",
)
async def check_ssd_health(context: CheckContext) -> Outcome:
    """Each disk of the SSD tier passes its SMART check without a warning and has used less than 90% of its endurance.

    Fails if the SMART check does, warns of wear, heat and errors, and notes unreadable SMART data. Does not apply
    without an SSD tier.
    """
    names = _configured_ssd_paths(context)
    if not names:
        return absent("no SSD tier is set up")
    outcomes = await asyncio.gather(*(_check_disk_health(context, name) for name in names))
    return worst(outcomes, "; ".join(outcome.found for outcome in outcomes))


async def _check_disk_health(context: CheckContext, name: str) -> Outcome:
    """Fails if the disk's SMART check does, warns of wear, heat and errors, and notes unreadable SMART data."""
    from kvtierd.pool.ssd.health import describe_complaints
    from kvtierd.pool.ssd.smart import read_health

    health = await read_health(context.view, resolve_links(context.view, name), COMMAND_SECONDS)
    if health.problem:
        advice = "install smartmontools 7 or newer and run this as root; virtual disks report no wear"
        return note(f"the wear of {name} is not known: {health.problem}", advice)
    used = health.wear_used_percent
    wrong = describe_complaints(health)
    if health.passed is False:
        return fail(f"{name} fails its SMART check: {wrong or 'it gives no reason'}")
    wear = "does not report its wear" if used is None else f"has used {used}% of its endurance"
    detail = f"{name} {wear}; {wrong}".removesuffix("; ")
    if used is not None and used >= WORN_PERCENT:
        return warn(detail)
    if health.temperature_ok is False:
        return warn(detail, f"check the host's fans and airflow; smartctl -x {name} shows the temperature")
    if wrong:
        return warn(detail, f"smartctl -x {name} shows the details; replace the disk if its errors grow")
    return ok(detail)


def _configured_ssd_paths(context: CheckContext) -> list[str]:
    """Returns the distinct disks in ``[pool] ssd`` and in the conf key ``ubsio.disk.path``."""
    if context.settings is None:
        return []
    by_hand = re.findall(r"[^\s,;:]+", context.settings.meta.local_conf.get(DISK_CONF_KEY, ""))
    return list(dict.fromkeys((*context.settings.pool.ssd, *by_hand)))


@GROUP.check(
    "core-dumps",
    title="Core dump destination",
    why="An engine's core dump can be hundreds of GiB with its pool memory. It fills the disk, and the card stays"
    " held while it is written.",
    fix="use systemd-coredump with ExternalSizeMax=, a large dedicated disk, or sysctl"
    " kernel.core_pattern='|/bin/false'",
)
async def check_core_dumps(context: CheckContext) -> Outcome:
    """Core dumps go to a handler, or to a directory with 100 GiB free.

    Gives only a note otherwise. Unknown if the pattern or the free space cannot be read.
    """
    pattern = context.view.text("/proc/sys/kernel/core_pattern")
    if pattern is None:
        return unknown("/proc/sys/kernel/core_pattern cannot be read")
    if pattern.startswith("|"):
        handler_argv = pattern.removeprefix("|").split()
        handler = handler_argv[0].rpartition("/")[2] if handler_argv else "nobody"
        return ok(f"cores go to {handler}")
    if not pattern.startswith("/"):
        return note(f"cores go to the working directory ({pattern or 'core'}), which is / for units")
    directory = nearest_existing_path(context.view, pattern.rpartition("/")[0] or "/")
    answer = await _run_df(context, "-kP", directory)
    if isinstance(answer, Outcome):
        return answer
    free = answer.free * KIB
    detail = f"cores go to {pattern}, with {format_size(free)} free on {answer.mount}"
    return note(detail) if free < CORE_ROOM_BYTES else ok(detail)


def _directories_by_use(context: CheckContext) -> dict[str, str]:
    """Maps each kind of data that kvtierd and MemCache store to its directory."""
    paths = context.settings.paths if context.settings is not None else PathsSettings()
    return {"state": paths.state, "logs": paths.logs, "runtime": paths.runtime, "/tmp": "/tmp"}


def _uses_by_directory(context: CheckContext) -> dict[str, list[str]]:
    """Maps each data directory, or its nearest existing parent, to the kinds of data stored there."""
    directories: dict[str, list[str]] = {}
    for what, path in _directories_by_use(context).items():
        directories.setdefault(nearest_existing_path(context.view, path), []).append(what)
    return directories
