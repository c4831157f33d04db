"""One bounded HTTP GET over asyncio streams, for metrics and health on the local host.

A small HTTP/1.1 reader instead of a library: importing aiohttp costs the daemon 8 to 14 MiB of its 80 MB for a few
GET requests a second, and http.client has no deadline for a whole call.

It never sends ``Connection: close``: memcache_hybrid 1.3.0 answers that, and HTTP/1.0, without the body. Each call
opens a connection and hangs up after the answer, except after ``keep_connections``.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import re
import socket
import ssl
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from kvtierd.base.tasks import sleep_to_tick
from kvtierd.base.tcp import connect, connect_tls, reading, send_all
from kvtierd.errors import KvtierError

MAX_BODY_BYTES = 8 * 1024**2
MAX_HEAD_BYTES = 16 * 1024
BATCH_SECONDS = 0.05
MAX_IDLE_CONNECTIONS = 4
_BODY_FIELDS = re.compile(r"\r\n[ \t]*(content-length|transfer-encoding)[ \t]*:([^\r]*)")


class HttpError(KvtierError):
    """A request that got no valid HTTP response.

    ``stable_code`` is ``http.url``, ``http.unreachable``, ``http.timeout``, ``http.tls`` (certificate problem) or
    ``http.answer`` (the response is not HTTP, incomplete or too long).
    """

    code = "http"


class TlsFiles(NamedTuple):
    """For ``https://``: the trusted CA, the client certificate and key, and the expected server name.

    Without a CA the server is not verified; that is only for units of this host.
    """

    ca: str
    cert: str
    key: str
    server_name: str


# Idle connections by HOST:PORT, least recently used first.
ConnectionPool = dict[str, list[tuple[socket.socket, TlsFiles | None]]]
_idle: ConnectionPool = {}


class HttpAnswer(NamedTuple):
    """An HTTP response with any status."""

    status: int
    body: bytes


def keep_connections(*urls: str, pool: ConnectionPool | None = None) -> None:
    """From now on, GETs to these servers reuse connections. They replace the servers named before.

    With ``pool``, this applies only to the requests that are given that pool.
    """
    pool = _idle if pool is None else pool
    authorities = {url.partition("://")[2].partition("/")[0] for url in urls}
    for other in pool.keys() - authorities:
        for link, _ in pool.pop(other):
            link.close()
    for authority in authorities:
        pool.setdefault(authority, [])


async def http_get(
    url: str,
    *,
    timeout_seconds: float | None = 2.0,
    max_body_bytes: int = MAX_BODY_BYTES,
    body_of_status: int | None = None,
    method: str = "GET",
    json_body: Any = None,
    bearer: str | None = None,
    tls: TlsFiles | None = None,
    batched: bool = False,
    pool: ConnectionPool | None = None,
) -> HttpAnswer:
    """Sends one request, by default a GET, and returns the response.

    Args:
        url: ``http://HOST:PORT/PATH``, already quoted; ``https://`` with ``tls``, and only with it.
        timeout_seconds: The limit of the whole call, from connecting to the last byte; ``None`` if the caller has one.
        max_body_bytes: A longer body is an error.
        body_of_status: Read the body only of an answer with this status; ``None``: of any.
        bearer: A key for ``Authorization: Bearer``: letters, digits and ``._~+/=-``. It never appears in errors.
        batched: Read the answer up to ``BATCH_SECONDS`` late, so that one wake-up serves all routine polls.
        pool: See ``keep_connections``.

    Raises:
        HttpError: There was no answer; see its codes.
    """
    host, port, authority, path = _split(url, "https" if tls is not None else "http")
    try:
        async with asyncio.timeout(timeout_seconds):
            request = _request(method, path, authority, json_body, bearer)
            pool = _idle if pool is None else pool
            keeps = method == "GET" and authority in pool

            async def ask(link: socket.socket) -> HttpAnswer:
                with contextlib.ExitStack() as cleanup:
                    cleanup.enter_context(link)
                    await send_all(link, request)
                    if batched:
                        await sleep_to_tick(BATCH_SECONDS)
                    with reading(link, MAX_HEAD_BYTES) as reader:
                        answer = await _read_response(
                            reader, max_body_bytes, None if keeps else body_of_status
                        )
                    reader.feed_eof()
                    # Only after exactly one whole answer: the rest would be taken for the next.
                    idle = pool.get(authority) if keeps and reader.at_eof() else None
                    if idle is not None and len(idle) < MAX_IDLE_CONNECTIONS:
                        idle.append((link, tls))
                        cleanup.pop_all()
                    return answer

            while keeps and pool.get(authority):
                link, its_tls = pool[authority].pop(0)
                with contextlib.suppress(OSError, EOFError, ValueError):  # closed or spoilt while idle
                    if its_tls == tls:
                        return await ask(link)
                link.close()
            if tls is None:
                return await ask(await connect(host, port))
            return await ask(await connect_tls(host, port, tls_context(url, tls), tls.server_name))
    except TimeoutError as error:
        if timeout_seconds is None:
            raise
        raise HttpError(f"{url} did not answer within {timeout_seconds:g} s", code="http.timeout") from error
    except ssl.SSLError as error:
        raise HttpError(
            f"{url} and kvtierd do not accept each other's certificates",
            why=getattr(error, "verify_message", "") or error.reason or str(error),
            hint="kvtierctl certs show says whose they are and until when",
            code="http.tls",
        ) from error
    except OSError as error:
        raise HttpError(
            f"{url} cannot be reached: {error.strerror or error}", code="http.unreachable"
        ) from error
    except (asyncio.IncompleteReadError, asyncio.LimitOverrunError, ValueError) as error:
        raise HttpError(
            f"{url} did not answer in HTTP, or not completely", why=str(error), code="http.answer"
        ) from error


def _request(method: str, path: str, authority: str, json_body: Any, bearer: str | None) -> bytes:
    head = f"{method} {path} HTTP/1.1\r\nHost: {authority}\r\nAccept: */*\r\n"
    if bearer is not None:
        head += f"Authorization: Bearer {bearer}\r\n"
    if json_body is None and method == "GET":
        return f"{head}\r\n".encode("ascii")
    body = b"" if json_body is None else json.dumps(json_body).encode()
    return (
        f"{head}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n".encode("ascii") + body
    )


async def fetch_text(
    url: str, *, timeout_seconds: float = 2.0, batched: bool = False, pool: ConnectionPool | None = None
) -> str:
    """The body of a 200 answer as text, undecodable bytes replaced: for metrics.

    Raises:
        HttpError: No answer, or another status (``http.status``).
    """
    answer = await http_get(url, timeout_seconds=timeout_seconds, batched=batched, pool=pool)
    if answer.status != 200:
        raise HttpError(f"{url} answered with status {answer.status}", code="http.status")
    return answer.body.decode(errors="replace")


def tls_context(url: str, tls: TlsFiles) -> ssl.SSLContext:
    """Built for each connection, to pick up renewed certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if not tls.ca:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return context
    try:
        context.load_verify_locations(tls.ca)
        context.load_cert_chain(tls.cert, tls.key)
    except (OSError, ssl.SSLError) as error:
        raise HttpError(
            f"{url} cannot be asked: a certificate cannot be used",
            why=f"one of {tls.ca}, {tls.cert} and {tls.key}: {error.strerror or error}",
            hint="kvtierctl certs makes them; their places are in [cluster] tls",
            code="http.tls",
        ) from error
    return context


@functools.lru_cache(maxsize=256)
def _split(url: str, scheme: str) -> tuple[str, int, str, str]:
    """(host, port, authority, path and query) of an address. Raises HttpError."""
    try:
        parts = urlsplit(url)
        host, port = parts.hostname, parts.port
    except ValueError:  # a port that is no number, or too large
        host = port = None
    if (
        not url.startswith(f"{scheme}://")
        or not host
        or not url.isascii()
        or not url.isprintable()
        or " " in url
    ):
        raise HttpError(
            f"{url!r} is not a valid URL",
            hint=f"write it as {scheme}://HOST:PORT/PATH",
            code="http.url",
        )
    return (
        host,
        port or (443 if scheme == "https" else 80),
        parts.netloc,
        (parts.path or "/") + (f"?{parts.query}" if parts.query else ""),
    )


async def _read_response(
    reader: asyncio.StreamReader, max_body_bytes: int, body_of_status: int | None
) -> HttpAnswer:
    head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    status_line = head.partition("\r\n")[0]
    version, _, rest = status_line.partition(" ")
    code = rest[:3]
    if not version.startswith("HTTP/1.") or not (code.isascii() and code.isdigit()):
        raise ValueError(f"not an HTTP answer: {status_line[:80]!r}")
    if body_of_status is not None and int(code) != body_of_status:
        return HttpAnswer(int(code), b"")
    fields = [(name, value.strip()) for name, value in _BODY_FIELDS.findall(head.lower())]
    if ("transfer-encoding", "chunked") in fields:
        return HttpAnswer(int(code), await _read_chunks(reader, max_body_bytes))
    lengths = {value for name, value in fields if name == "content-length"}
    if not lengths:
        return HttpAnswer(int(code), await _read_to_end(reader, max_body_bytes))
    length = lengths.pop()
    if lengths or not (length.isascii() and length.isdigit()):
        raise ValueError(f"Content-Length is {length[:40]!r}")
    _check_length(int(length), max_body_bytes)
    return HttpAnswer(int(code), await reader.readexactly(int(length)))


async def _read_chunks(reader: asyncio.StreamReader, max_body_bytes: int) -> bytes:
    body = bytearray()
    while True:
        line = await reader.readuntil(b"\r\n")
        size = int(line.split(b";")[0], 16)
        if size < 0:
            raise ValueError("a chunk has a negative size")
        _check_length(len(body) + size, max_body_bytes)
        if size == 0:
            return bytes(body)  # trailers are of no interest
        body += await reader.readexactly(size)
        if await reader.readexactly(2) != b"\r\n":
            raise ValueError("a chunk is longer than its size")


async def _read_to_end(reader: asyncio.StreamReader, max_body_bytes: int) -> bytes:
    body = bytearray()
    while block := await reader.read(65536):
        body += block
        _check_length(len(body), max_body_bytes)
    return bytes(body)


def _check_length(length: int, max_body_bytes: int) -> None:
    if length > max_body_bytes:
        raise ValueError(f"the body has {length} bytes or more; the limit is {max_body_bytes}")
