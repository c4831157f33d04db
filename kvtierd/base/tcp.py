"""TCP and TLS connections on the event loop, without the cost of an asyncio transport."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import ssl
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

_NONBLOCKING_STREAM = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
T = TypeVar("T")


async def connect(host: str, port: int) -> socket.socket:
    """A non-blocking TCP socket, connected to the first address of the host that accepts. Raises ``OSError``.

    On loopback it needs no turn of the event loop.
    """
    if (numeric := _numeric_family(host)) is not None:
        return await _connect_to(numeric, (host, port))
    *others, last = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for family, *_, address in others:
        with contextlib.suppress(OSError):
            return await _connect_to(family, address)
    return await _connect_to(last[0], last[-1])


def _numeric_family(host: str) -> int | None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.inet_pton(family, host)
    except OSError:
        return None
    return family


async def _connect_to(family: int, address: tuple[Any, ...]) -> socket.socket:
    link = socket.socket(family, _NONBLOCKING_STREAM)
    try:
        code = link.connect_ex(address)
        if code == errno.EINPROGRESS:
            code = link.connect_ex(address)  # a second call returns the result, or EALREADY
        if code == errno.EALREADY:
            await _ready(link, to_read=False)
            code = link.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    except BaseException:
        link.close()
        raise
    if code not in {0, errno.EISCONN}:
        link.close()
        raise OSError(code, os.strerror(code))
    return link


async def connect_tls(host: str, port: int, context: ssl.SSLContext, server_name: str) -> ssl.SSLSocket:
    """``connect``, and the TLS handshake."""
    with await connect(host, port) as plain:
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # a request follows the handshake at once
        link = context.wrap_socket(plain, server_hostname=server_name or None, do_handshake_on_connect=False)
    try:
        await _when_ready(link, link.do_handshake)
    except BaseException:
        link.close()
        raise
    return link


async def send_all(link: socket.socket, data: bytes) -> None:
    """Like the loop's ``sock_sendall``, which refuses TLS sockets."""
    rest = memoryview(data)
    while rest:
        rest = rest[await _when_ready(link, link.send, rest) :]


async def _when_ready(link: socket.socket, call: Callable[..., T], *arguments: object) -> T:
    while True:
        try:
            return call(*arguments)
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
            await _ready(link, to_read=isinstance(error, ssl.SSLWantReadError))


async def _ready(link: socket.socket, *, to_read: bool) -> None:
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    add, remove = (loop.add_reader, loop.remove_reader) if to_read else (loop.add_writer, loop.remove_writer)
    add(link.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        remove(link.fileno())


@contextlib.contextmanager
def reading(link: socket.socket, limit_bytes: int) -> Iterator[asyncio.StreamReader]:
    """A reader of the socket. It has no flow control, so the caller must keep reading until it leaves the block."""
    loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(limit_bytes)

    def receive() -> None:
        try:
            if data := link.recv(65536):
                reader.feed_data(data)
            else:
                reader.feed_eof()
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            pass
        except OSError as error:
            reader.set_exception(error)

    watching = False

    def watch() -> None:
        nonlocal watching
        watching = True
        loop.add_reader(link.fileno(), receive)

    receive()
    later = loop.call_soon(watch)  # not needed if everything has arrived already
    try:
        yield reader
    finally:
        later.cancel()
        if watching:
            loop.remove_reader(link.fileno())
