"""Reads processes from ``/proc``, and sends signals without being misled by pid reuse.

Process ids are reused, so a process is identified by its id and its start time
(clock ticks since boot, field 22 of ``/proc/PID/stat``); across boots the boot id is the third part.

Imports little on purpose: the shim uses this module and has to stay small.
"""

import os
import signal
import time

from kvtierd.base.clock import kernel_boot_id
from kvtierd.base.processes import Stat, read_stat
from kvtierd.base.system_calls import system_call

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

ProcessTable = dict[int, Stat]
# The initial PID namespace, which has this number on every kernel.
HOST_PID_NAMESPACE = "pid:[4026531836]"


def boot_id() -> str:
    """Returns the kernel's id of this boot; in a container, followed by the start time of process 1.

    A container that is started again is in the same boot and has none of the processes it had.
    """
    boot = kernel_boot_id()
    if os.readlink("/proc/self/ns/pid") == HOST_PID_NAMESPACE:  # noqa: PTH115
        return boot
    first = read_stat(1)
    return boot if first is None else f"{boot}:{first.start_ticks}"


def find_process(pid: int, start_ticks: int) -> Stat | None:
    """Returns the live process with this pid and start time; ``None`` if it has ended or the pid was reused."""
    stat = read_stat(pid)
    if stat is None or stat.ended or stat.start_ticks != start_ticks:
        return None
    return stat


def pid_namespace(pid: int) -> str:
    """Returns the PID namespace of a process; "" if the process has ended or access is denied."""
    try:
        return os.readlink(f"/proc/{pid}/ns/pid")  # noqa: PTH115
    except OSError:
        return ""


@system_call
def process_table() -> ProcessTable:
    """Returns all visible processes by pid."""
    stats = (read_stat(int(name)) for name in os.listdir("/proc") if name.isdigit())  # noqa: PTH208
    return {stat.pid: stat for stat in stats if stat is not None}


def ancestry_table(pids: Iterable[int]) -> ProcessTable:
    """Returns these processes and their ancestors by pid.

    That is enough to tell whose they are, at a cost that does not grow with the host.
    """
    table: ProcessTable = {}
    todo = list(pids)
    while todo:
        pid = todo.pop()
        if pid and pid not in table and (stat := read_stat(pid)) is not None:
            table[pid] = stat
            todo.append(stat.ppid)
    return table


def process_tree(pid: int, table: Mapping[int, Stat]) -> list[Stat]:
    """Returns the process, if the table has it, and all live descendants."""
    return [*([table[pid]] if pid in table else []), *descendants([pid], table)]


def descendants(root_pids: Iterable[int], table: Mapping[int, Stat]) -> list[Stat]:
    """Returns every live process below these pids, without the roots themselves."""
    children: dict[int, list[Stat]] = {}
    for stat in table.values():
        children.setdefault(stat.ppid, []).append(stat)
    result: dict[int, Stat] = {}
    todo = list(root_pids)
    while todo:
        for child in children.get(todo.pop(), ()):
            if child.pid not in result:
                result[child.pid] = child
                todo.append(child.pid)
    return [stat for stat in result.values() if not stat.ended]


def queued_seconds(pid: int) -> float:
    """Returns how long a process's first thread has waited for a processor; zero if the kernel does not tell."""
    try:
        with open(f"/proc/{pid}/schedstat", "rb", buffering=0) as file:  # noqa: PTH123
            # The second field is the time spent on a run queue, in nanoseconds.
            return int(file.read().split()[1]) / 1e9
    except OSError, ValueError, IndexError:
        return 0.0


def read_tree_usage(pid: int, table: Mapping[int, Stat] | None = None) -> tuple[float, int]:
    """Returns the CPU seconds and resident bytes of a process and its descendants; zeros if it has ended.

    Waiting for a processor counts as work: on a busy machine a process gets little of the time that it asks for.
    """
    tree = process_tree(pid, process_table() if table is None else table)
    seconds = sum(stat.cpu_ticks for stat in tree) / os.sysconf("SC_CLK_TCK")
    seconds += sum(queued_seconds(stat.pid) for stat in tree)
    return seconds, sum(stat.memory_pages for stat in tree) * os.sysconf("SC_PAGE_SIZE")


def session_tree(leader_pid: int, leader_start_ticks: int, table: Mapping[int, Stat]) -> list[Stat]:
    """Returns the live processes of the session that this leader opened, and their descendants.

    The kernel does not give a session's id to a new process while a member lives. So if the id belongs to a
    process with another start time, no member of our session is left.
    """
    holder = table.get(leader_pid)
    if holder is not None and holder.start_ticks != leader_start_ticks:
        return []
    members = {stat.pid: stat for stat in table.values() if stat.session == leader_pid and not stat.ended}
    below = {stat.pid: stat for stat in descendants(members, table)}
    return list({**members, **below}.values())


def send_signal(target: Stat, signum: int) -> bool:
    """Signals exactly this process; returns ``False`` if it has ended.

    With a pidfd (Linux 5.3) there is no moment in which the id could pass to another process. Older kernels
    leave a gap of microseconds between check and signal.
    """
    try:
        fd = os.pidfd_open(target.pid)
    except ProcessLookupError:
        return False
    except AttributeError, OSError:
        fd = -1
    try:
        # Checked after the pidfd was opened, which proves that the descriptor refers to this process.
        if find_process(target.pid, target.start_ticks) is None:
            return False
        if fd >= 0:
            signal.pidfd_send_signal(fd, signum)
        else:
            os.kill(target.pid, signum)
    except ProcessLookupError:
        return False
    finally:
        if fd >= 0:
            os.close(fd)
    return True


@system_call
def processor_nanoseconds(pid: int) -> int | None:
    """Returns the CPU time of all threads of a process; ``None`` if the process is gone.

    /proc would round that time to ticks of 10 ms.
    """
    clock_id = (~pid << 3) | 2  # what clock_getcpuclockid(3) returns on Linux
    try:
        return time.clock_gettime_ns(clock_id)
    except OSError:
        return None
