"""Decides whether a disk may be overwritten: one rule for the planner, the doctor and ``kvtierctl ssd``."""

import shlex

from kvtierd.errors import HostError
from kvtierd.plan.inventory import Disk


def why_not_usable(disk: Disk) -> HostError | None:
    """Returns the error that forbids the pool to write to this disk, or ``None`` if the pool may.

    A disk without a signature needs ``ssd prepare`` too: it may hold raw data, or have another disk's former name.
    """
    if error := why_not_preparable(disk):
        return error
    hint = f"if nothing on it is needed: {prepare_command(disk)}"
    if disk.holds:
        return HostError(
            f"{_disk_label(disk)} holds {', '.join(disk.holds)}",
            why="it was formatted after it was prepared" if disk.ours else "the SSD tier would overwrite it",
            hint=hint,
            code="ssd.not-empty",
        )
    if not disk.ours:
        return HostError(
            f"{_disk_label(disk)} has not been prepared for the SSD tier",
            why=f"no prepared disk has its identity ({disk.identity}); it may hold data without a signature",
            hint=f"kvtierctl ssd list shows where the prepared disks are now; {hint}",
            code="ssd.not-prepared",
        )
    return None


def prepare_command(disk: Disk) -> str:
    """Returns the ``ssd prepare`` command line that erases this disk, and no other that has its name by then."""
    identity = ["--identity", disk.identity] if disk.identity else []
    return shlex.join(["kvtierctl", "ssd", "prepare", disk.name, *identity, "--yes"])


def why_not_preparable(disk: Disk) -> HostError | None:
    """Returns the error that forbids even ``ssd prepare`` to take this disk over, or ``None``.

    Such a disk is missing, in use, read-only or without an identity, or could not be examined. Data on it is no error.
    """
    label = _disk_label(disk)
    if disk.path is None:
        return HostError(
            f"{label} is not a disk of this host",
            why=disk.problem or "the inventory does not list it",
            hint="lsblk lists the disks; the names in /dev/disk/by-id stay the same after a reboot",
            code="ssd.missing",
        )
    if disk.used_by:
        return HostError(
            f"{label} is in use: {', '.join(disk.used_by)}",
            why="the SSD tier overwrites the whole device",
            hint="choose another disk, or end that use first",
            code="ssd.in-use",
        )
    if disk.read_only:
        return HostError(
            f"{label} is read-only",
            why="it was set so, or it is worn out",
            hint=f"check dmesg and smartctl -H {disk.path}; blockdev --setrw {disk.path} makes it writable",
            code="ssd.read-only",
        )
    if disk.identity is None:
        return HostError(
            f"{label} has no WWID or serial number of its own",
            why="after a reboot it could be mistaken for another disk",
            hint="give a virtual disk a serial number, or use an LVM volume or multipath device on top of it",
            code="ssd.no-identity",
        )
    # This must come before the check of problem, which is set too. plan.pool.ssd knows this code and only notes it.
    if disk.needs_root:
        return HostError(
            f"only root can check what {label} holds and whether it is prepared",
            why=disk.problem or "",
            hint="run this as root",
            code="ssd.needs-root",
        )
    if disk.problem:
        return HostError(
            f"cannot tell what {label} holds",
            why=disk.problem,
            hint=f"check dmesg, and that wipefs --no-act {disk.path} (util-linux) works",
            code="ssd.unknown",
        )
    return None


def _disk_label(disk: Disk) -> str:
    """Returns the disk's name, followed by its device path in parentheses if that differs."""
    return disk.name if disk.path in (None, disk.name) else f"{disk.name} ({disk.path})"
