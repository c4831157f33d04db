"""Finds the processes of all units without asking the daemon, from shim records and systemd's files."""

import contextlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil

from kvtierd.base.files import LOCK_NAME
from kvtierd.base.processes import Stat
from kvtierd.units import procfs
from kvtierd.units.ownership.processes import root_pid, unit_processes
from kvtierd.units.shim.record import read_record
from kvtierd.units.systemd.files import is_in_service, pids_under_systemd


def owned_pids(runtime: Path) -> frozenset[int]:
    """Returns the pids of all running units of the daemon with this runtime directory, under either backend."""
    services = [(unit_id, pid) for unit_id, pids in pids_under_systemd(runtime).items() for pid in pids]
    return pids_under_shims(runtime / "units") | _unit_pids(services)


def running_unit_ids(runtime: Path) -> set[str]:
    """Returns the ids of the units that have a process, under either backend."""
    return {unit_id for unit_id, _ in _live_shim_units(runtime / "units")} | set(pids_under_systemd(runtime))


def are_units_hidden(runtime: Path) -> bool:
    """Returns whether another user's daemon has run here, so that the caller cannot tell which processes are units."""
    if os.geteuid() == 0:
        return False
    try:
        return (runtime / LOCK_NAME).stat().st_uid != os.geteuid()
    except OSError as error:
        return isinstance(error, PermissionError)


def is_owned(ancestry: Sequence[Stat], runtime: Path) -> bool:
    """Returns whether a process belongs to a unit, given the process followed by its ancestors. Does not block.

    Not for processes in a unit's container: only docker knows them, so ``owned_pids`` asks it.
    """
    if ancestry and is_in_service(ancestry[0].pid):
        return True
    identities = {(stat.pid, stat.start_ticks) for stat in ancestry}
    for record in running_records(runtime / "units"):
        main = (record["pid"], record["start_ticks"])
        # The shim becomes the parent of what its unit's processes leave behind.
        shim = (record.get("shim_pid"), record.get("shim_start_ticks"))
        if main in identities or shim in identities:
            return True
    return False


def running_records(units_directory: Path) -> Iterator[dict[str, Any]]:
    """Yields this boot's shim records that have no exit; nothing if the directory is not readable."""
    try:
        directories = [entry for entry in units_directory.iterdir() if entry.is_dir()]
    except OSError:
        return
    boot = procfs.boot_id()
    for directory in directories:
        record = read_record(str(directory))
        if record is not None and record["exit"] is None and record["boot_id"] == boot:
            yield record


def pids_under_shims(units_directory: Path) -> frozenset[int]:
    """Returns the pids of all units that run under shims; empty if the records are not readable.

    Processes in a unit's container count: they are no children of docker's client, but its ports are the unit's.
    A recorded number that another process has by now is not ours: start time and boot are compared.
    """
    return _unit_pids(_live_shim_units(units_directory))


def _live_shim_units(units_directory: Path) -> list[tuple[str, int]]:
    """Returns the id and main process of each unit that runs under a shim."""
    return [
        (record["unit_id"], record["pid"])
        for record in running_records(units_directory)
        if procfs.find_process(record["pid"], record["start_ticks"])
    ]


def _unit_pids(members: Sequence[tuple[str, int]]) -> frozenset[int]:
    """Expands (unit id, pid) pairs to all processes of those units, including their containers."""
    roots = set(members)
    for unit_id, pid in members:
        with contextlib.suppress(psutil.Error):
            roots.add((unit_id, root_pid(psutil.Process(pid).cmdline(), pid) or pid))
    table = procfs.process_table() if roots else {}
    return frozenset(pid for unit_id, root in roots for pid in (root, *unit_processes(unit_id, root, table)))
