"""Lists the TCP addresses that a process listens on.

MemCache silently binds its defaults when a conf key is misspelt, so only its sockets show the real addresses.
"""

from __future__ import annotations

import psutil

from kvtierd.base.sockets import ALL_PORTS, listeners_on, socket_inodes
from kvtierd.base.system_calls import system_call
from kvtierd.errors import MemcacheError


@system_call
def listening_addresses(pid: int) -> frozenset[tuple[str, int]]:
    """Returns (address, port) of every listening TCP socket of a process and its children.

    A process that has ended listens nowhere. Costs a few milliseconds.

    Raises:
        MemcacheError: Another user's process, which this user may not inspect (``memcache.listening``).
    """
    try:
        process = psutil.Process(pid)
        family = [process, *process.children(recursive=True)]
    except psutil.NoSuchProcess:
        return frozenset()
    inodes: set[int] = set()
    for member in family:
        member_inodes = socket_inodes(member.pid)
        if member_inodes is None:
            raise MemcacheError(
                f"cannot see on which ports process {member.pid} listens",
                why="it belongs to another user",
                hint="run kvtierd as root or as the user that runs MemCache",
                code="memcache.listening",
            )
        inodes |= member_inodes
    return frozenset(
        (listener.address, listener.port) for listener in listeners_on(ALL_PORTS) if listener.inode in inodes
    )
