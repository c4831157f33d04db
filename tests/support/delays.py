"""Makes the emulated driver take its time to allocate, copy and unmap, or lose a link, as hardware does.

The settings are symbolic links in the emulation root that each call reads, so they can change while processes run.
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from kvtierd.emulator.launch import delays_dir_for
from kvtierd.emulator.memory import make_shared_directory


def set_delays(
    root: Path,
    *,
    allocate_seconds: float | None = None,
    copy_seconds: float | None = None,
    unmap_seconds: float | None = None,
    pid: int | None = None,
) -> None:
    """Sets delays for the processes of an emulation. A call that waits already follows the new value, so 0 releases it.

    Args:
        root: The emulation root. It need not exist yet.
        allocate_seconds: How long a rank waits for its pool memory, with ``host_shm`` and ``device_sdma``.
            Over ``device_rdma`` MemFabric does not ask the driver for that memory. ``None`` changes nothing.
        copy_seconds: How long each call of the driver that copies waits before it moves its bytes. MemCache makes
            one or more such calls for a batch, often one for each key. ``None`` changes nothing.
        unmap_seconds: How long another rank's memory stays mapped after its release, with ``device_sdma``.
            ``None`` changes nothing.
        pid: The only process to which the values apply, as it knows itself. Its own values override the common ones.
    """
    make_shared_directory(delays_dir_for(root))
    for work, seconds in (("allocate", allocate_seconds), ("copy", copy_seconds), ("unmap", unmap_seconds)):
        if seconds is None:
            continue
        name = work if pid is None else f"{work}-{pid}"
        _write_number(delays_dir_for(root) / name, round(seconds * 1000))


def set_card_link(root: Path, pid: int, *, is_up: bool) -> None:
    """Takes the link of one process's card down or up. Its TCP connections stay.

    Over ``device_rdma`` all copies from and to the process fail, and two ranks whose copy has failed stay apart until
    one of them restarts. Over ``device_sdma`` only the process's own copies fail. ``host_shm`` uses no link.
    """
    make_shared_directory(delays_dir_for(root))
    _write_number(delays_dir_for(root) / f"link-down-{pid}", 0 if is_up else 1)


def _write_number(path: Path, number: int) -> None:
    # A waiting call that found no link for a moment would end early.
    link = path.with_name(f".{path.name}")
    link.unlink(missing_ok=True)
    link.symlink_to(str(number))
    link.replace(path)


def is_waiting(root: Path, work: Literal["allocate", "copy", "unmap"], pid: int) -> bool:
    """Returns whether a thread of process ``pid`` is inside a delay now, or was when the process was killed."""
    return any(delays_dir_for(root).glob(f"waiting-{work}-{pid}-*"))
