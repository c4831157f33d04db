"""Finds the processes of a unit, on the host or in its container. Blocking: call it in a thread."""

from collections.abc import Callable, Sequence

from kvtierd.base.processes import SHIM_NAME
from kvtierd.host.containers import container_pid, remembered_pid
from kvtierd.plan.docker import container_of
from kvtierd.units import procfs
from kvtierd.units.systemd.files import is_in_service, read_cgroups


def root_pid(argv: Sequence[str], main_pid: int | None) -> int | None:
    """Returns the pid that runs a unit's program: the container's first process, or else ``main_pid``.

    ``None`` when the unit is not running or docker does not answer.
    """
    container = container_of(argv)
    return main_pid if container is None else container_pid(*container)


def known_root_pid(argv: Sequence[str], main_pid: int | None) -> int | None:
    """Returns the same as ``root_pid`` without asking docker, so ``None`` until that has named a container's process."""
    container = container_of(argv)
    return main_pid if container is None else remembered_pid(*container)


def unit_processes(
    unit_id: str,
    root: int | None,
    table: procfs.ProcessTable,
    cgroups_of: Callable[[int], str] = read_cgroups,
) -> procfs.ProcessTable:
    """Returns the root process, then its session, the unit's orphans and all descendants; empty without a root."""
    if root is None or root not in table:
        return {}
    # Orphans are reparented to the shim, which has no other children, or to systemd, and stay in the unit's cgroup.
    parent = table[root].ppid
    under_shim = parent in table and table[parent].comm == SHIM_NAME
    in_service = is_in_service(root, unit_id, cgroups_of)
    members = {root: table[root]}
    for pid, stat in table.items():
        orphan = stat.ppid == parent and (
            under_shim or (in_service and is_in_service(pid, unit_id, cgroups_of))
        )
        if (orphan or stat.session == root) and not stat.ended:
            members[pid] = stat
    return members | {stat.pid: stat for stat in procfs.descendants(members, table)}
