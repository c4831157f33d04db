"""The MetaService's readiness check: it must report itself healthy and listen at the configured addresses.

MemCache ignores misspelt conf keys and binds defaults, and an answer on the metrics port may come from somebody else.
"""

import asyncio
from collections.abc import Collection

import psutil

from kvtierd.base.http import TlsFiles
from kvtierd.base.sockets import ALL_PORTS, listeners_on, socket_inodes
from kvtierd.base.system_calls import system_call
from kvtierd.errors import MemcacheError
from kvtierd.host.containers import container_pid
from kvtierd.memcache.health import Address, MetaObservation, check_meta_up
from kvtierd.memcache.rest import MetaClient
from kvtierd.plan.model import MemcacheTls

HEALTH_SECONDS = 2.0


async def check_meta(
    metrics_url: str,
    expected: Collection[Address],
    pid: int,
    *,
    container: tuple[str, str] | None = None,
    tls: MemcacheTls | None = None,
) -> str | None:
    """Returns ``None`` if the process is a healthy MetaService at the expected addresses, else the reason why not.

    Args:
        metrics_url: Where its HTTP service should be.
        expected: Every address that it must listen on.
        pid: Its process.
        tls: MemCache's TLS configuration, if TLS is on.
        container: Name and docker program when it runs in a container: then ``pid`` is docker's client.
    """
    if container is not None:
        inside = await asyncio.to_thread(container_pid, *container)
        if inside is None:
            return f"docker does not say which process the container {container[0]} has"
        pid = inside
    try:
        listening = await asyncio.to_thread(listening_addresses, pid)
    except MemcacheError as error:
        return error.message
    try:
        health = await MetaClient(metrics_url, timeout_seconds=HEALTH_SECONDS, tls=tls_files(tls)).health()
    except MemcacheError:
        health = None
    verdict = check_meta_up(MetaObservation(str(pid), health, listening), expected)
    return None if verdict.ok else "; ".join(verdict.reasons)


def tls_files(tls: MemcacheTls | None) -> TlsFiles | None:
    """Returns the client certificate files for the MetaService's HTTP service; ``None`` without TLS."""
    return TlsFiles(**tls.http.model_dump()) if tls is not None and tls.http is not None else None


# -- Lists the TCP addresses that a process listens on.
#
# MemCache silently binds its defaults when a conf key is misspelt, so only its sockets show the real addresses.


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
