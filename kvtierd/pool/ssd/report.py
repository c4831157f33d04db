"""PURE: the SSD tier as ``kvtierctl status`` and the status page show it."""

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.observe.snapshot import DiskSnapshot, Snapshot, SsdSnapshot
from kvtierd.quantities import format_duration, format_size

SSD_FAILING = ProblemKind("ssd.failing", "An SSD of the pool fails its SMART check.")
SSD_SILENT = ProblemKind("ssd.silent", "An SSD of the pool no longer answers smartctl.")
SSD_HOT = ProblemKind("ssd.temperature", "An SSD of the pool is outside its temperature limits.")
SSD_DROPPED = ProblemKind("ssd.io-errors", "MemCache has stopped using an SSD after I/O errors.")


def ssd_tier_figures(snapshot: Snapshot) -> SsdSnapshot:
    """Returns the SSD tier's figures, which are all unknown except on a master whose MetaService answers."""
    pool = snapshot.pool
    if pool is None or pool.ssd is None or pool.hung_seconds or pool.problem:
        return SsdSnapshot()
    return pool.ssd


def ssd_problems(snapshot: Snapshot) -> list[Problem]:
    """Describes failed, failing and hot disks, and those that no longer answer smartctl.

    Disks that are switched off are reported by the plan instead.
    """
    problems = list(filter(None, map(_disk_problem, snapshot.disks)))
    pool = snapshot.pool
    if pool is None or pool.ssd is None:
        return problems
    owners = {segment.rank: segment for segment in pool.segments if segment.unit}
    for rank, count in pool.ssd.failed_disks.items():
        remedy = "restart its owner"
        if owner := owners.get(rank):
            remedy = f"run kvtierctl restart {owner.unit} on {owner.node}"
        message = f"MemCache stopped using {count} SSD(s) of rank {rank} after I/O errors"
        problems.append(SSD_DROPPED(message, hint=f"check dmesg, then {remedy}", subject=f"rank {rank}"))
    return problems


def _disk_problem(disk: DiskSnapshot) -> Problem | None:
    """Returns the first problem of a disk that fails, no longer answers smartctl or is hot."""
    name = disk.name
    if disk.healthy is False:
        complaints = f" ({disk.complaints})" if disk.complaints else ""
        return SSD_FAILING(
            f"the SSD {name} fails its SMART check{complaints}", hint="replace it", subject=name
        )
    if disk.smart_up is False:
        message = f"the SSD {name} no longer answers smartctl ({disk.health_problem})"
        return SSD_SILENT(message, hint=f"check dmesg and smartctl -x {name}", subject=name)
    if disk.temperature_ok is False:
        message = f"the SSD {name} is outside its temperature limits"
        return SSD_HOT(message, hint="check the host's fans and airflow", subject=name)
    return None


def disk_summary(disk: DiskSnapshot) -> str:
    """Returns a disk's writes, wear and complaints in one line."""
    return "; ".join(filter(None, (_describe_writes_and_wear(disk), disk.complaints)))


def ssd_tier_state(snapshot: Snapshot) -> tuple[str, str]:
    """Returns the SSD tier's state ("ready", "degraded", "down" or "unknown") and the reason for it."""
    ssd = ssd_tier_figures(snapshot)
    faults = [f"{disk.name} is off" for disk in snapshot.disks if disk.off]
    all_off = len(faults) == len(snapshot.disks) and not snapshot.peers and snapshot.is_master
    faults += [f"a disk of rank {rank} has failed" for rank in ssd.failed_disks]
    if faults:
        down = (all_off and snapshot.disks) or (ssd.failed_disks and not ssd.capacity_bytes)
        return "down" if down else "degraded", "; ".join(faults)
    if ssd.capacity_bytes:
        return "ready", ""
    if not snapshot.is_master:
        return "unknown", f"its figures are on {snapshot.master or 'the master'}"
    return "unknown", "no holder has reported a disk; a running one reports every 30 s"


def _describe_writes_and_wear(disk: DiskSnapshot) -> str:
    """Returns a line with the disk's daily writes, wear and remaining life, or why the disk is off."""
    if disk.off:
        return f"off: {disk.off}"
    writes = "writes a day are not known yet"
    if (per_day := disk.written_bytes_per_day) is not None:
        writes = (
            f"{format_size(round(per_day))} written a day ({per_day / max(1, disk.size_bytes):.2f} times its size,"
            f" measured over {format_duration(disk.measured_seconds)})"
        )
    if disk.wear_used_percent is None:
        return f"{writes}; wear unknown" + (f" ({disk.health_problem})" if disk.health_problem else "")
    life = ""
    if (days := disk.life_left_days) is not None:
        time_left = f"{days / 365:.0f} years" if days >= 730 else f"{days:.0f} days"
        life = f", about {time_left} left at this rate"
    return f"{writes}; {disk.wear_used_percent} % of its rated life used{life}"
