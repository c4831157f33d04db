"""Finds our systemd services from transient unit files and cgroups, which needs neither D-Bus nor a daemon."""

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path

from kvtierd.base.processes import SLICE
from kvtierd.units.systemd.properties import SUFFIX, parse_marker

TRANSIENT = Path("/run/systemd/transient")
# Where a control group is: unified (v2), hybrid, or legacy (v1) hierarchy.
CGROUPS = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified"), Path("/sys/fs/cgroup/systemd"))


def pids_under_systemd(
    owner: Path, transient: Path = TRANSIENT, cgroups: Sequence[Path] = CGROUPS
) -> dict[str, frozenset[int]]:
    """Returns the pids in the cgroup of each unit of this daemon, by unit id; units without any are left out.

    Args:
        owner: The daemon's runtime directory; units of other daemons are left out.
        transient: Where systemd keeps the definitions of transient units.
        cgroups: Where control groups may be mounted.
    """
    pids_by_unit: dict[str, frozenset[int]] = {}
    for file in transient.glob(f"kvtier-*{SUFFIX}"):
        if _read_unit_owner(file) != str(owner.absolute()):
            continue
        pids = frozenset(pid for base in cgroups for pid in _read_cgroup_pids(base / SLICE / file.name))
        if pids:
            pids_by_unit[file.name.removesuffix(SUFFIX)] = pids
    return pids_by_unit


def read_cgroups(pid: int) -> str:
    """Returns the lines that name a process's cgroups; "" if the process has ended."""
    try:
        return Path(f"/proc/{pid}/cgroup").read_text()
    except OSError:
        return ""


def is_in_service(pid: int, unit_id: str = "", cgroups_of: Callable[[int], str] = read_cgroups) -> bool:
    """Returns whether a process is in the cgroup of this unit; without ``unit_id``, of any unit of any kvtierd."""
    group = unit_id + SUFFIX if unit_id else "kvtier-"
    return f"/{SLICE}/{group}" in cgroups_of(pid)


def _read_unit_owner(file: Path) -> str | None:
    """Returns the daemon's runtime directory from the marker in a unit file; ``None`` without a marker."""
    with contextlib.suppress(OSError):
        for line in file.read_text(errors="replace").splitlines():
            if line.startswith("Description="):
                # Written by systemd, which doubles its own sign for specifiers.
                marker = parse_marker(line.removeprefix("Description=").replace("%%", "%"))
                return marker.owner if marker is not None else None
    return None


def _read_cgroup_pids(group: Path) -> list[int]:
    """Returns the visible pids in the cgroup and all cgroups below; empty for a missing cgroup."""
    pids: list[int] = []
    for file in group.rglob("cgroup.procs") if group.is_dir() else ():
        with contextlib.suppress(OSError):
            pids += [int(text) for text in file.read_text().split() if text != "0"]
    return pids
