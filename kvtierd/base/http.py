"""One bounded HTTP request with aiohttp, for the metrics, probes and calls of units.

It never sends ``Connection: close``: memcache_hybrid 1.3.0 answers that, and HTTP/1.0, without the body. A request has a
connection of its own, unless it asks to keep one and runs inside ``kept_connections``.
"""

import asyncio
import contextlib
import contextvars
import functools
import os
import ssl
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import aiohttp
import yarl

from kvtierd.base.system_calls import system_call
from kvtierd.errors import KvtierError

MAX_BODY_BYTES = 8 * 1024**2
IDLE_SECONDS = 75.0  # after which a kept connection is closed

_kept_session: contextvars.ContextVar[aiohttp.ClientSession] = contextvars.ContextVar("kept connections")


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


class HttpAnswer(NamedTuple):
    """An HTTP response with any status."""

    status: int
    body: bytes


@contextlib.asynccontextmanager
async def kept_connections() -> AsyncIterator[None]:
    """Lets requests with ``keep`` reuse connections, in this block and in the tasks that it starts."""
    async with _new_session() as session:
        token = _kept_session.set(session)
        try:
            yield
        finally:
            _kept_session.reset(token)


@system_call
async def http_request(
    url: str,
    *,
    timeout_seconds: float | None = 2.0,
    max_body_bytes: int = MAX_BODY_BYTES,
    body_of_status: int | None = None,
    method: str = "GET",
    json_body: Any = None,
    bearer: str | None = None,
    tls: TlsFiles | None = None,
    keep: bool = False,
    headers: Mapping[str, str] | None = None,
) -> HttpAnswer:
    """Sends one request, by default a GET, and returns the response with any status. Follows no redirect.

    Args:
        url: ``http://HOST:PORT/PATH``, already quoted; ``https://`` with ``tls``, and only with it.
        timeout_seconds: The limit of the whole call, from connecting to the last byte; ``None`` if the caller has one.
        max_body_bytes: A longer body is an error.
        body_of_status: Read the body only with this status; with any for ``None`` or on a kept connection.
        bearer: A key for ``Authorization: Bearer``. It never appears in errors.
        keep: Use a connection that stays open; see ``kept_connections``.

    Raises:
        HttpError: There was no answer; see its codes.
    """
    address = _parse_url(url, "https" if tls is not None else "http")
    headers = dict(headers or {})
    if method != "GET":
        headers["Content-Type"] = "application/json"
    if bearer is not None:
        headers["Authorization"] = f"Bearer {bearer}"
    kept_session = _kept_session.get(None) if keep else None
    try:
        async with (
            asyncio.timeout(timeout_seconds),
            _session_for_request(kept_session) as session,
            session.request(
                method,
                address,
                headers=headers,
                json=json_body,
                allow_redirects=False,
                ssl=True if tls is None else _current_context(url, tls),
                server_hostname=(tls.server_name or None) if tls is not None else None,
            ) as response,
        ):
            # An unread body would end a kept connection.
            reads_body = kept_session is not None or body_of_status in {None, response.status}
            return HttpAnswer(
                response.status, await _read_body(response, max_body_bytes) if reads_body else b""
            )
    except TimeoutError as error:
        if timeout_seconds is None:
            raise
        raise HttpError(f"{url} did not answer within {timeout_seconds:g} s", code="http.timeout") from error
    except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError, ValueError) as error:
        raise _to_http_error(url, error) from None  # aiohttp's errors hold the request's headers


async def fetch_text(url: str, *, timeout_seconds: float = 2.0, keep: bool = False) -> str:
    """Gets the URL and returns the body of a 200 answer as text, undecodable bytes replaced: for metrics.

    Raises:
        HttpError: No answer, or another status (``http.status``).
    """
    answer = await http_request(url, timeout_seconds=timeout_seconds, keep=keep)
    if answer.status != 200:
        raise HttpError(f"{url} answered with status {answer.status}", code="http.status")
    return answer.body.decode(errors="replace")


def tls_context(url: str, tls: TlsFiles) -> ssl.SSLContext:
    """Returns a new client context. Without a CA, the context verifies nothing and has no client certificate.

    Raises ``HttpError`` for an unusable file; ``url`` is used only in that error.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if not tls.ca:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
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


def _current_context(url: str, tls: TlsFiles) -> ssl.SSLContext:
    """Returns the server's cached TLS context, or a new context once a certificate file has changed.

    Only requests with the same context share a connection.
    """
    try:
        stats = [Path(path).stat() for path in (tls.ca, tls.cert, tls.key) if path]
    except OSError:
        return tls_context(url, tls)  # it says what is wrong
    # "https://HOST:PORT" without the path, so that all requests to a server share a context.
    origin = "/".join(url.split("/")[:3])
    return _cached_context(
        origin,
        tls,
        tuple((file_stat.st_ino, file_stat.st_ctime_ns, file_stat.st_size) for file_stat in stats),
    )


@functools.lru_cache(maxsize=32)
def _cached_context(origin: str, tls: TlsFiles, _file_versions: object) -> ssl.SSLContext:
    """Returns a cached ``tls_context``. ``_file_versions`` is only a part of the cache's key."""
    return tls_context(origin, tls)


def _session_for_request(
    kept_session: aiohttp.ClientSession | None,
) -> contextlib.AbstractAsyncContextManager[aiohttp.ClientSession]:
    """Returns a context manager for the kept session, which stays open, or for a new session, which it closes."""
    if kept_session is None or kept_session.closed:  # a task may outlive the block of kept_connections
        return _new_session()
    return contextlib.nullcontext(kept_session)


def _new_session() -> aiohttp.ClientSession:
    """Returns a session without time limits, connection limit, cookies, DNS cache or decompression."""
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=IDLE_SECONDS, use_dns_cache=False),
        # Turns aiohttp's own time limits off; ``http_request`` or its caller has the deadline.
        timeout=aiohttp.ClientTimeout(),
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        skip_auto_headers=("Accept-Encoding",),
    )


@functools.lru_cache(maxsize=1024)  # probes and scrapes repeat theirs
def _parse_url(url: str, scheme: str) -> yarl.URL:
    """Returns the parsed URL. Raises ``HttpError`` unless it is plain ASCII with this scheme and a host."""
    with contextlib.suppress(ValueError):  # a port that is no number, or too large
        plain = url.startswith(f"{scheme}://") and url.isascii() and url.isprintable() and " " not in url
        if plain and (parts := urlsplit(url)).hostname and parts.port != 0:
            return yarl.URL(url, encoded=True)
    raise HttpError(
        f"{url!r} is not a valid URL", hint=f"write it as {scheme}://HOST:PORT/PATH", code="http.url"
    )


async def _read_body(response: aiohttp.ClientResponse, max_body_bytes: int) -> bytes:
    """Returns the whole body. Raises ``ValueError`` if it exceeds ``max_body_bytes``."""
    body = bytearray()
    while (length := max(len(body), response.content_length or 0)) <= max_body_bytes:
        if not (block := await response.content.readany()):
            return bytes(body)
        body += block
    raise ValueError(f"the body has {length} bytes or more; the limit is {max_body_bytes}")


def _to_http_error(url: str, error: Exception) -> HttpError:
    cause = error.__cause__ if isinstance(error.__cause__, OSError) else error
    if isinstance(cause, ssl.SSLError):
        return HttpError(
            f"{url} and kvtierd do not accept each other's certificates",
            why=getattr(cause, "verify_message", "") or getattr(cause, "reason", "") or str(cause),
            hint="kvtierctl certs show says whose they are and until when",
            code="http.tls",
        )
    if isinstance(cause, OSError):
        reason = os.strerror(cause.errno) if cause.errno and cause.errno > 0 else cause.strerror or cause
        return HttpError(f"{url} cannot be reached: {reason}", code="http.unreachable")
    why = str(getattr(error, "message", "") or error).partition("\n")[0][:200]
    return HttpError(f"{url} did not answer in HTTP, or not completely", why=why, code="http.answer")
