"""Asks the kernel and libblkid what a disk is, what it holds and who uses it. Nothing here writes."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import os
import re
import shutil
import stat
import time
from pathlib import Path

from kvtierd.errors import StateError
from kvtierd.host.disk_ledger import DiskLedger
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import Disk

BLOCK = "/sys/class/block"
SECTOR_BYTES = 512  # the unit of sysfs, whatever the disk's own
MIN_BYTES = 1024**2  # below it: no medium, or the stub of an extended partition
INSPECT_SECONDS = 10.0
# The first with content is the identity, which the ledger stores. In another order, prepared disks may not be recognised.
_IDENTITY_FILES = ("wwid", "device/wwid", "dm/uuid", "md/uuid", "serial", "loop/backing_file")


async def inspect_disk(view: HostView, name: str, state_dir: str) -> Disk:
    """Everything that decides whether a disk may be used. What cannot be found out is its ``problem``."""
    disk = describe(view, name)
    if disk.path is None:
        return disk
    fields: dict[str, object] = {}
    try:
        fields["ours"] = disk.identity in DiskLedger(state_dir).read()
        async with asyncio.timeout(INSPECT_SECONDS):
            if view.live and not disk.used_by and await asyncio.to_thread(_is_claimed, disk.path):
                fields["used_by"] = ("opened exclusively, or mounted in a container",)
            holds = await _signatures(view, disk.path)
            for part in partitions(view, disk.path):
                inside = await _signatures(view, part) if view.exists(part) else []
                holds.append(f"partition {part}" + (f" with {' and '.join(inside)}" if inside else ""))
            fields["holds"] = tuple(holds)
    except TimeoutError:
        fields["problem"] = f"no answer within {INSPECT_SECONDS:.0f} s"
    except (OSError, StateError) as error:
        fields["problem"] = error.message_with_reason() if isinstance(error, StateError) else str(error)
        fields["needs_root"] = os.geteuid() != 0
    return disk.model_copy(update=fields)


def describe(view: HostView, name: str) -> Disk:
    """What anybody can learn about a disk without opening it."""
    try:
        path, sysfs = _locate(view, name)
    except OSError as error:
        return Disk(name=name, problem=error.strerror or str(error))
    identity = _identity(view, sysfs)
    whole = _whole(view, sysfs)
    rotational = view.integer(f"{whole}/queue/rotational")
    return Disk(
        name=name,
        path=path,
        identity=identity if identity and len(paths_of(view, identity)) == 1 else None,
        size_bytes=_size_bytes(view, sysfs),
        model=view.text(f"{whole}/device/model"),
        rotational=None if rotational is None else bool(rotational),
        read_only=bool(view.integer(f"{sysfs}/ro")),
        used_by=tuple(_uses(view, path, sysfs)),
    )


def is_same_disk(view: HostView, path: str, identity: str | None) -> bool:
    """Whether the disk with this identity is still at this path. Reads sysfs only, so a dead disk cannot block it."""
    try:
        return identity is not None and _identity(view, _locate(view, path)[1]) == identity
    except OSError:
        return False


def written_bytes(view: HostView, path: str) -> int | None:
    """What the kernel has written to the device since it appeared."""
    try:
        # The seventh field of stat counts the sectors written.
        return int(view.read(f"{_locate(view, path)[1]}/stat").split()[6]) * SECTOR_BYTES
    except (OSError, IndexError, ValueError):
        return None


def paths_of(view: HostView, identity: str) -> list[str]:
    """The devices that have this identity now. The hidden paths of an NVMe namespace do not count."""
    return [
        f"/dev/{name}"
        for name in view.names(BLOCK)
        if _identity(view, f"{BLOCK}/{name}") == identity and not view.integer(f"{BLOCK}/{name}/hidden")
    ]


def partitions(view: HostView, path: str) -> list[str]:
    """The partitions that the kernel knows. Raises ``OSError``."""
    return [f"/dev/{name}" for name in _partition_names(view, _locate(view, path)[1])]


def mount_points(view: HostView, path: str) -> list[str]:
    """Where a device and its partitions are mounted."""
    return sorted(fields[1].replace("\\040", " ") for fields in _lines_about(view, "/proc/mounts", path))


def openers(view: HostView, path: str) -> list[str]:
    """The processes that have this device open, or one that overlaps it. UBS IO's open is not exclusive."""
    try:
        sysfs = _locate(view, path)[1]
    except OSError:
        return []
    related = (sysfs, _whole(view, sysfs), *(f"{sysfs}/{name}" for name in _partition_names(view, sysfs)))
    numbers = {view.text(f"{device}/dev") for device in related}
    descriptions = set()
    for pid in filter(str.isdecimal, view.names("/proc")):
        for descriptor in view.names(f"/proc/{pid}/fd"):
            link = Path(f"/proc/{pid}/fd/{descriptor}")
            with contextlib.suppress(OSError):
                # Other files are not looked at: they may be on a dead mount.
                if "dev" in link.readlink().parts and _device_number(link) in numbers:
                    descriptions.add(f"opened by {view.text(f'/proc/{pid}/comm')} (pid {pid})")
    return sorted(descriptions)


def system_program(view: HostView, name: str) -> str:
    """Also finds a program in sbin, which the PATH of cron and of plain ``su`` lacks."""
    if not view.live or shutil.which(name):
        return name
    return shutil.which(name, path="/usr/sbin:/sbin") or name


def _device_number(node: Path) -> str:
    status = node.stat()
    if not stat.S_ISBLK(status.st_mode):
        raise OSError("it is not a block device")
    return f"{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"


def _locate(view: HostView, name: str) -> tuple[str, str]:
    """The device node and its directory in sysfs. Raises ``OSError`` if there is no working device."""
    node = Path(os.path.realpath(view.path(name), strict=True))
    sysfs = f"/sys/dev/block/{_device_number(node)}" if view.live else f"{BLOCK}/{node.name}"
    if _size_bytes(view, sysfs) < MIN_BYTES:
        raise OSError("the kernel reports no capacity for it")
    state = view.text(f"{_whole(view, sysfs)}/device/state")
    if state in {"offline", "transport-offline", "dead", "deleting"}:
        raise OSError(f"the kernel reports it as {state}")
    return f"/{node.relative_to(view.root.resolve())}", sysfs


def _size_bytes(view: HostView, sysfs: str) -> int:
    return (view.integer(f"{sysfs}/size") or 0) * SECTOR_BYTES


def _whole(view: HostView, sysfs: str) -> str:
    return f"{sysfs}/.." if view.exists(f"{sysfs}/partition") else sysfs


def _partition_names(view: HostView, sysfs: str) -> list[str]:
    return [name for name in view.names(sysfs) if view.exists(f"{sysfs}/{name}/partition")]


def _identity(view: HostView, sysfs: str) -> str | None:
    """Stored in the ledger: a change of its spelling needs a migration."""
    whole = _whole(view, sysfs)
    value = next(filter(None, (view.text(f"{whole}/{file}") for file in _IDENTITY_FILES)), None)
    if value is None:
        return None
    identity = " ".join(value.split())
    if offset := view.integer(f"{whole}/loop/offset"):
        identity += f"+{offset}"
    if whole != sysfs:
        identity += f"@{view.text(f'{sysfs}/start')}+{view.text(f'{sysfs}/size')}"
    return identity


def _is_part_of(device: str, path: str) -> bool:
    # A partition of /dev/nvme0n1 is /dev/nvme0n1p2, and one of /dev/sda is /dev/sda2.
    suffix = r"(p\d+)?" if path[-1].isdecimal() else r"\d*"
    return re.fullmatch(re.escape(path) + suffix, device) is not None


def _lines_about(view: HostView, table: str, path: str) -> list[list[str]]:
    lines = (line.split() for line in (view.text(table) or "").splitlines())
    return [fields for fields in lines if len(fields) > 1 and _is_part_of(fields[0], path)]


def _uses(view: HostView, path: str, sysfs: str) -> list[str]:
    """The uses that can be named. ``_is_claimed`` finds mounts under other names and in other namespaces."""
    uses = [f"mounted at {directory}" for directory in mount_points(view, path)]
    uses += [f"active swap on {fields[0]}" for fields in _lines_about(view, "/proc/swaps", path)]
    for part in (".", *_partition_names(view, sysfs)):
        for holder in view.names(f"{sysfs}/{part}/holders"):
            uses.append(f"held by {view.text(f'{BLOCK}/{holder}/dm/name') or holder}")
    for name in view.names(BLOCK):
        if _is_part_of(view.text(f"{BLOCK}/{name}/loop/backing_file") or "", path):
            uses.append(f"held by {name}")
    return uses


def _is_claimed(path: str) -> bool:
    """Whether the kernel refuses an exclusive open. Raises ``OSError``, also if the disk cannot be read."""
    with Path(path).open("rb", buffering=0) as stream:  # wipefs lists nothing after a read error
        stream.read(SECTOR_BYTES)
        stream.seek(-SECTOR_BYTES, os.SEEK_END)
        stream.read(SECTOR_BYTES)
    for _ in range(5):  # another kvtierctl may be asking the same
        try:
            os.close(os.open(path, os.O_RDONLY | os.O_EXCL))
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            time.sleep(0.02)
        else:
            return False
    return True


async def _signatures(view: HostView, path: str) -> list[str]:
    """Unlike blkid, wipefs lists every signature, also conflicting and damaged ones."""
    argv = [system_program(view, "wipefs"), "--no-act", "--json", "--output=TYPE,USAGE,LABEL", path]
    result = await view.runner.run(argv, timeout_seconds=INSPECT_SECONDS)
    if not result.ok:
        raise OSError(result.describe())
    try:
        signatures = json.loads(result.stdout)["signatures"] if result.stdout.strip() else []
        kinds = {"filesystem": "file system", "partition-table": "partition table"}
        texts = (
            f"{s['type']} {kinds.get(s['usage'], 'signature')}" + (f" {s['label']!r}" if s["label"] else "")
            for s in signatures
        )
        return list(dict.fromkeys(texts))
    except (ValueError, KeyError, TypeError):
        raise OSError(f"wipefs printed {result.stdout[:80]!r}") from None
