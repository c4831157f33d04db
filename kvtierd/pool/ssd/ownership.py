"""Takes a disk over for the SSD tier, and gives it back. Only kvtierctl does this; the daemon writes to no disk."""

import os

from kvtierd.errors import HostError
from kvtierd.host import disks
from kvtierd.host.disk_ledger import DiskLedger
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import Disk
from kvtierd.plan.pool.disks import prepare_command, why_not_preparable
from kvtierd.quantities import format_size

ERASE_SECONDS = 60.0


async def prepare(
    view: HostView, name: str, state_dir: str, *, confirmed: bool, identity: str | None = None
) -> Disk:
    """Erases a disk's signatures and records it as ours. Returns the disk as it was before.

    ``identity`` is that of the disk which the operator has seen under this name. Raises ``HostError`` without
    ``confirmed``, for an unsuitable disk or another identity, and if the erasure fails.
    """
    disk = _with_openers(view, await disks.inspect_disk(view, name, state_dir))
    if refused := why_not_preparable(disk):
        raise refused
    # ``why_not_preparable`` refuses a disk without an identity or a path; ``_erase_disk`` relies on the path.
    assert disk.identity is not None
    if identity not in {None, disk.identity}:
        raise HostError(
            f"{name} is another disk now; nothing was changed",
            why=f"its identity is {disk.identity}, not {identity}",
            hint="run this without --identity and --yes to see what the disk holds",
            code="ssd.other-disk",
        )
    if not confirmed:
        about = ", ".join(filter(None, (disk.model, format_size(disk.size_bytes or 0), disk.identity)))
        raise HostError(
            f"this would destroy everything on {name} ({about}); nothing was changed",
            why=f"it holds {', '.join(disk.holds) or 'no known signature, but may hold raw data'}",
            hint=prepare_command(disk),
            code="ssd.not-confirmed",
        )
    ledger = DiskLedger(state_dir)
    with ledger.locked() as entries:
        # A half-erased disk is not ours, and a full state directory must show before anything is erased.
        entries.pop(disk.identity, None)
        ledger.write(entries)
        try:
            await _erase_disk(view, disk)
            after = await disks.inspect_disk(view, name, state_dir)
            if after.holds or after.problem:
                raise OSError(after.problem or f"it still holds {', '.join(after.holds)}")
        except OSError as error:
            raise HostError(
                f"{name} is not prepared, and may be partly erased",
                why=str(error),
                hint="check dmesg, then run this again",
                code="ssd.erase-failed",
            ) from error
        ledger.write({**entries, disk.identity: {"name": name}})
    return disk


def release(view: HostView, name: str, state_dir: str, configured: tuple[str, ...]) -> str:
    """Removes a disk, given by path or identity, from the ledger and returns its identity. Writes nothing to it.

    Raises ``HostError`` if the disk is not prepared, is among ``configured``, or is open in a process.
    """
    ledger = DiskLedger(state_dir)
    with ledger.locked() as entries:
        identity = name if name in entries else disks.describe_disk(view, name).identity
        if identity is None or identity not in entries:
            raise HostError(
                f"{name} is not a prepared disk",
                hint="kvtierctl ssd list shows them; name one that is gone by its identity",
                code="ssd.not-prepared",
            )
        uses = ["listed in [pool] ssd" for path in configured if disks.is_same_disk(view, path, identity)]
        for path in disks.devices_with_identity(view, identity):
            uses += disks.describe_openers(view, path)
        if uses:
            raise HostError(
                f"{name} is in use: {', '.join(uses)}",
                hint="remove it from [pool] ssd and run kvtierctl apply first",
                code="ssd.in-use",
            )
        del entries[identity]
        ledger.write(entries)
    return identity


def _with_openers(view: HostView, disk: Disk) -> Disk:
    """Returns a copy of the disk whose ``used_by`` also names the processes that have it open."""
    return disk.model_copy(update={"used_by": (*disk.used_by, *disks.describe_openers(view, disk.name))})


async def _erase_disk(view: HostView, disk: Disk) -> None:
    """Wipes the signatures, first bytes and partitions of a disk. Raises ``OSError``."""

    async def run_program(program: str, *words: str) -> None:
        """Runs a system program, and raises ``OSError`` if it fails."""
        argv = [disks.system_program(view, program), *words]
        result = await view.runner.run(argv, timeout_seconds=ERASE_SECONDS)
        if not result.ok:
            raise OSError(result.describe())

    assert disk.path is not None
    # While this is open, nobody can mount the disk or a partition. It is also why wipefs needs --force.
    with os.fdopen(os.open(disk.path, os.O_WRONLY | os.O_EXCL), "wb") as stream:
        if not disks.is_same_disk(view, disk.path, disk.identity):
            raise OSError("another disk has taken its place")
        parts = disks.list_partitions(view, disk.path)
        # A partition's identity begins with its disk's and "@", so no partition of another disk is wiped.
        verified_partitions = [
            p for p in parts if (disks.describe_disk(view, p).identity or "").startswith(f"{disk.identity}@")
        ]
        await run_program("wipefs", "--all", "--force", *verified_partitions, disk.path)
        stream.write(bytes(disks.MIN_BYTES))  # headers that libblkid does not know
        stream.flush()
        os.fsync(stream)
        if parts:
            await run_program("partx", "--delete", disk.path)
