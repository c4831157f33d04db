"""Reads one process and its ancestors from ``/proc``, and names the marks of kvtierd's own processes.

Imports little on purpose: the shim uses this module and has to stay small.
"""

from collections import namedtuple

from kvtierd.base.system_calls import system_call

SLICE = "kvtierd.slice"  # of the daemon and all units under systemd
SHIM_NAME = "kvtierd-shim"  # a shim's name in the kernel


class Stat(
    namedtuple(
        "Stat", "pid comm state ppid session start_ticks cpu_ticks memory_pages threads", defaults=(0, 0, 1)
    )
):
    """One process at one moment. ``state`` is the kernel's letter (``R S D T Z X`` ...).

    ``cpu_ticks`` is processor time, with that of children that have ended; ``memory_pages`` is resident memory.
    """

    __slots__ = ()

    pid: int
    comm: str
    state: str
    ppid: int
    session: int
    start_ticks: int
    cpu_ticks: int
    memory_pages: int
    threads: int

    @property
    def ended(self) -> bool:
        """Whether the process is a zombie, which only waits to be reaped by its parent."""
        return self.state in "ZXx"

    @property
    def all_threads_ended(self) -> bool:
        """The state is the first thread's. Sockets and devices stay open until the last thread has ended."""
        return self.ended and self.threads <= 1


def parse_stat(text: bytes) -> Stat:
    """Parses the content of ``/proc/PID/stat``. The command may itself contain spaces and parentheses."""
    opening = text.index(b"(")
    closing = text.rindex(b")")
    # ``fields[n]`` is field n + 3 of proc(5). The four CPU times are utime, stime, cutime and cstime.
    fields = text[closing + 2 :].split()
    return Stat(
        pid=int(text[:opening]),
        comm=text[opening + 1 : closing].decode(errors="replace"),
        state=fields[0].decode(),
        ppid=int(fields[1]),
        session=int(fields[3]),
        start_ticks=int(fields[19]),
        cpu_ticks=sum(map(int, fields[11:15])),
        memory_pages=int(fields[21]),
        threads=int(fields[17]),
    )


@system_call
def read_stat(pid: int) -> Stat | None:
    """Returns the parsed ``/proc/PID/stat``, or ``None`` if there is no such process."""
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:  # noqa: PTH123
            return parse_stat(file.read())
    except OSError, ValueError:  # gone before or while it was read
        return None


def ancestors(pid: int) -> list[Stat]:
    """Returns the process, its parent, and so on up to the first process or a hidden one; empty without the process."""
    ancestry: list[Stat] = []
    unreadable: set[int] = set()
    while pid and pid not in unreadable:
        stat = read_stat(pid)
        if stat is not None:
            ancestry.append(stat)
            pid = stat.ppid
            continue
        unreadable.add(pid)
        if ancestry:  # if this parent has ended meanwhile, its child has another one
            pid = ancestry.pop().pid
    return ancestry
