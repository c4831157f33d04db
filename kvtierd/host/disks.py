"""Asks the kernel and libblkid what a disk is, what it holds and who uses it. Nothing here writes."""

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
    """Returns ``describe_disk``'s facts plus the disk's signatures, exclusive use, and whether the ledger has it.

    An error or a timeout becomes the result's ``problem``.
    """
    disk = describe_disk(view, name)
    if disk.path is None:
        return disk
    fields: dict[str, object] = {}
    try:
        fields["ours"] = disk.identity in DiskLedger(state_dir).read()
        async with asyncio.timeout(INSPECT_SECONDS):
            if view.live and not disk.used_by and await asyncio.to_thread(_is_claimed, disk.path):
                fields["used_by"] = ("opened exclusively, or mounted in a container",)
            holds = await _read_signatures(view, disk.path)
            for part in list_partitions(view, disk.path):
                inside = await _read_signatures(view, part) if view.exists(part) else []
                holds.append(f"partition {part}" + (f" with {' and '.join(inside)}" if inside else ""))
            fields["holds"] = tuple(holds)
    except TimeoutError:
        fields["problem"] = f"no answer within {INSPECT_SECONDS:.0f} s"
    except (OSError, StateError) as error:
        fields["problem"] = error.message_with_reason() if isinstance(error, StateError) else str(error)
        fields["needs_root"] = os.geteuid() != 0
    return disk.model_copy(update=fields)


def describe_disk(view: HostView, name: str) -> Disk:
    """Returns a disk's path, identity, size, model and uses without opening it; a ``problem`` if it is not found.

    The identity is ``None`` unless exactly one device has it.
    """
    try:
        path, sysfs = _locate_device(view, name)
    except OSError as error:
        return Disk(name=name, problem=error.strerror or str(error))
    identity = _read_disk_identity(view, sysfs)
    whole = _whole_disk_sysfs(view, sysfs)
    rotational = view.integer(f"{whole}/queue/rotational")
    return Disk(
        name=name,
        path=path,
        identity=identity if identity and len(devices_with_identity(view, identity)) == 1 else None,
        size_bytes=_size_bytes(view, sysfs),
        model=view.text(f"{whole}/device/model"),
        rotational=None if rotational is None else bool(rotational),
        read_only=bool(view.integer(f"{sysfs}/ro")),
        used_by=tuple(_describe_uses(view, path, sysfs)),
    )


def is_same_disk(view: HostView, path: str, identity: str | None) -> bool:
    """Returns whether the disk with this identity is still at this path.

    Reads sysfs only, so a dead disk cannot block the call.
    """
    try:
        return identity is not None and _read_disk_identity(view, _locate_device(view, path)[1]) == identity
    except OSError:
        return False


def written_bytes(view: HostView, path: str) -> int | None:
    """Returns the bytes that the kernel has written to the device since it appeared; ``None`` if unknown."""
    try:
        # The seventh field of stat counts the sectors written.
        return int(view.read(f"{_locate_device(view, path)[1]}/stat").split()[6]) * SECTOR_BYTES
    except OSError, IndexError, ValueError:
        return None


def devices_with_identity(view: HostView, identity: str) -> list[str]:
    """Returns the /dev paths that have this identity now. The hidden paths of an NVMe namespace do not count."""
    return [
        f"/dev/{name}"
        for name in view.names(BLOCK)
        if _read_disk_identity(view, f"{BLOCK}/{name}") == identity
        and not view.integer(f"{BLOCK}/{name}/hidden")
    ]


def list_partitions(view: HostView, path: str) -> list[str]:
    """Returns the /dev paths of the disk's partitions that the kernel knows. Raises ``OSError``."""
    return [f"/dev/{name}" for name in _partition_names(view, _locate_device(view, path)[1])]


def mount_points(view: HostView, path: str) -> list[str]:
    """Returns the sorted directories where a device and its partitions are mounted."""
    return sorted(
        fields[1].replace("\\040", " ") for fields in _table_rows_for_device(view, "/proc/mounts", path)
    )


def describe_openers(view: HostView, path: str) -> list[str]:
    """Returns "opened by NAME (pid N)" for each process that has this device, or an overlapping one, open.

    UBS IO's open is not exclusive.
    """
    try:
        sysfs = _locate_device(view, path)[1]
    except OSError:
        return []
    related = (
        sysfs,
        _whole_disk_sysfs(view, sysfs),
        *(f"{sysfs}/{name}" for name in _partition_names(view, sysfs)),
    )
    numbers = {view.text(f"{device}/dev") for device in related}
    descriptions = set()
    for pid in filter(str.isdecimal, view.names("/proc")):
        for descriptor in view.names(f"/proc/{pid}/fd"):
            link = Path(f"/proc/{pid}/fd/{descriptor}")
            with contextlib.suppress(OSError):
                # Other files are not looked at: they may be on a dead mount.
                if "dev" in link.readlink().parts and _block_major_minor(link) in numbers:
                    descriptions.add(f"opened by {view.text(f'/proc/{pid}/comm')} (pid {pid})")
    return sorted(descriptions)


def system_program(view: HostView, name: str) -> str:
    """Returns ``name``, or the program's path if it is only in sbin, which the PATH of cron and plain ``su`` lacks."""
    if not view.live or shutil.which(name):
        return name
    return shutil.which(name, path="/usr/sbin:/sbin") or name


def _block_major_minor(node: Path) -> str:
    """Returns the device's "MAJOR:MINOR". Raises ``OSError`` if ``node`` is no block device."""
    status = node.stat()
    if not stat.S_ISBLK(status.st_mode):
        raise OSError("it is not a block device")
    return f"{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"


def _locate_device(view: HostView, name: str) -> tuple[str, str]:
    """Returns the device node and its directory in sysfs. Raises ``OSError`` if there is no working device."""
    node = Path(os.path.realpath(view.path(name), strict=True))
    sysfs = f"/sys/dev/block/{_block_major_minor(node)}" if view.live else f"{BLOCK}/{node.name}"
    if _size_bytes(view, sysfs) < MIN_BYTES:
        raise OSError("the kernel reports no capacity for it")
    state = view.text(f"{_whole_disk_sysfs(view, sysfs)}/device/state")
    if state in {"offline", "transport-offline", "dead", "deleting"}:
        raise OSError(f"the kernel reports it as {state}")
    return f"/{node.relative_to(view.root.resolve())}", sysfs


def _size_bytes(view: HostView, sysfs: str) -> int:
    """Returns the device's capacity; 0 if sysfs does not tell."""
    return (view.integer(f"{sysfs}/size") or 0) * SECTOR_BYTES


def _whole_disk_sysfs(view: HostView, sysfs: str) -> str:
    return f"{sysfs}/.." if view.exists(f"{sysfs}/partition") else sysfs


def _partition_names(view: HostView, sysfs: str) -> list[str]:
    return [name for name in view.names(sysfs) if view.exists(f"{sysfs}/{name}/partition")]


def _read_disk_identity(view: HostView, sysfs: str) -> str | None:
    """Returns the disk's WWID, UUID, serial or backing file, plus any offset or partition extent; else ``None``.

    The ledger stores this text, so a change of its spelling needs a migration.
    """
    whole = _whole_disk_sysfs(view, sysfs)
    value = next(filter(None, (view.text(f"{whole}/{file}") for file in _IDENTITY_FILES)), None)
    if value is None:
        return None
    identity = " ".join(value.split())
    if offset := view.integer(f"{whole}/loop/offset"):
        identity += f"+{offset}"
    if whole != sysfs:
        identity += f"@{view.text(f'{sysfs}/start')}+{view.text(f'{sysfs}/size')}"
    return identity


def _is_same_or_partition_of(device: str, path: str) -> bool:
    # A partition of /dev/nvme0n1 is /dev/nvme0n1p2, and one of /dev/sda is /dev/sda2.
    suffix = r"(p\d+)?" if path[-1].isdecimal() else r"\d*"
    return re.fullmatch(re.escape(path) + suffix, device) is not None


def _table_rows_for_device(view: HostView, table: str, path: str) -> list[list[str]]:
    """Returns the split lines of a file like /proc/mounts that begin with this device or one of its partitions."""
    lines = (line.split() for line in (view.text(table) or "").splitlines())
    return [fields for fields in lines if len(fields) > 1 and _is_same_or_partition_of(fields[0], path)]


def _describe_uses(view: HostView, path: str, sysfs: str) -> list[str]:
    """Returns a phrase for each mount, swap area and holding device of the disk and its partitions.

    ``_is_claimed`` finds mounts under other names and in other namespaces.
    """
    uses = [f"mounted at {directory}" for directory in mount_points(view, path)]
    uses += [f"active swap on {fields[0]}" for fields in _table_rows_for_device(view, "/proc/swaps", path)]
    for part in (".", *_partition_names(view, sysfs)):
        for holder in view.names(f"{sysfs}/{part}/holders"):
            uses.append(f"held by {view.text(f'{BLOCK}/{holder}/dm/name') or holder}")
    for name in view.names(BLOCK):
        if _is_same_or_partition_of(view.text(f"{BLOCK}/{name}/loop/backing_file") or "", path):
            uses.append(f"held by {name}")
    return uses


def _is_claimed(path: str) -> bool:
    """Returns whether the kernel refuses an exclusive open. Raises ``OSError``, also if the disk cannot be read."""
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


async def _read_signatures(view: HostView, path: str) -> list[str]:
    """Returns a phrase for each signature that wipefs finds, such as "ext4 file system". Raises ``OSError``.

    Unlike blkid, wipefs lists every signature, also conflicting and damaged ones.
    """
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
    except ValueError, KeyError, TypeError:
        raise OSError(f"wipefs printed {result.stdout[:80]!r}") from None
