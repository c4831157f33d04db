"""The life of one relay: it starts, takes the launcher's sockets, and gives them up to the next."""

import asyncio
import contextlib
import functools
import logging
import resource
import socket
import ssl
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Container, Sequence

from aiohttp import web
from prometheus_client import disable_created_metrics

from kvtierd.base.secrets.client_keys import ClientKey
from kvtierd.gateway.relay.admission import plan_descriptors
from kvtierd.gateway.relay.config import StartError, read_admin_key, read_config, read_keys_of_clients
from kvtierd.gateway.relay.engine_list import EngineList
from kvtierd.gateway.relay.followed_file import POLL_SECONDS
from kvtierd.gateway.relay.front import Front
from kvtierd.gateway.relay.heap import keep_freed_memory
from kvtierd.gateway.relay.listening import BACKLOG, Listening
from kvtierd.gateway.relay.request_log import RequestLog
from kvtierd.gateway.relay.shared_choice import SharedChooser

IDLE_SECONDS = 90.0
JOIN_SECONDS = 15.0  # below the launcher's wait for the start
MAX_HEADER_BYTES = 65536  # of one line; proxies for single sign-on add long cookies
READ_BYTES = 1024**2
METRICS_CONNECTIONS = 32

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


class Relay:
    """Raises ``StartError`` if the configuration, a key or the certificate cannot be used."""

    def __init__(self, config_path: str) -> None:
        self._config_path = config_path
        self._config = read_config(config_path)
        options = self._config["options"]
        self._keys = read_keys_of_clients(self._config)
        self._tls = _load_certificate(options["server_cert_path"], options["server_key_path"])
        self._engines = EngineList(options["discovery_file"], routes_to_ranks=options.get("dp_aware", False))
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self._log = RequestLog()
        open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._budget = plan_descriptors(
            open_files, options["max_concurrent_requests"], is_disaggregated=options["pd_disaggregation"]
        )
        admin_key = read_admin_key(self._config)
        self._shared_chooser = SharedChooser(self._engines)
        self._front = Front(
            options, self._keys, admin_key, self._engines, self._budget, self._log, self._shared_chooser
        )

    async def run(
        self, channel: socket.socket, client_socket: socket.socket, metrics_socket: socket.socket
    ) -> None:
        """Serves until the channel is closed and the clients have left."""
        keep_freed_memory()
        jobs = [self._follow_engines(), self._shared_chooser.stay_connected()]
        if self._front.teams.has_turns:
            jobs.append(self._front.router.watch_loads())
        tasks = [asyncio.create_task(job) for job in jobs]
        try:
            await self._wait_for_engines()
            await self._serve(channel, client_socket, metrics_socket)
        finally:
            for task in tasks:
                task.cancel()
            self._log.close()

    async def _follow_engines(self) -> None:
        while True:
            self._engines.refresh()
            self._engines.close_idle_links()
            await asyncio.sleep(POLL_SECONDS)

    async def _wait_for_engines(self) -> None:
        """The last relay serves meanwhile. With fewer engines, this one would fail requests that that one answers."""
        self._engines.refresh()
        deadline_seconds = time.monotonic() + JOIN_SECONDS
        while time.monotonic() < deadline_seconds:
            if all(engine.is_healthy or engine.is_unreachable for engine in self._engines.listed):
                return
            await asyncio.sleep(POLL_SECONDS / 10)

    async def _serve(
        self, channel: socket.socket, client_socket: socket.socket, metrics_socket: socket.socket
    ) -> None:
        loop = asyncio.get_running_loop()
        clients = BoundedServer(self._front.handle, self._budget.connections, self._front.active)
        scrapers = BoundedServer(self._answer_metrics, METRICS_CONNECTIONS, ())
        listeners = [
            await loop.create_server(clients, sock=client_socket, ssl=self._tls, backlog=BACKLOG),
            await loop.create_server(scrapers, sock=metrics_socket),
        ]
        listening = Listening()
        await listening.serve(channel, listeners)
        self._front.retire(self._read_present_keys)
        deadline_seconds = (
            time.monotonic() + IDLE_SECONDS + 2 * self._config["options"]["request_timeout_secs"]
        )
        # A connection that was accepted last may still be in its handshake, and is not counted yet.
        await asyncio.sleep(POLL_SECONDS if listening.is_stopping else 5 * POLL_SECONDS)
        # An idle connection is left to its next answer or its timeout, since a request may be on its way.
        while self._front.active or (clients.connections and not listening.is_stopping):
            if time.monotonic() > deadline_seconds:
                return
            self._front.follow_keys()
            await asyncio.sleep(POLL_SECONDS)
        await clients.shutdown(POLL_SECONDS)

    def _read_present_keys(self) -> Sequence[ClientKey]:
        """Returns the keys that a new relay would take; while it could take none, the last ones."""
        with contextlib.suppress(StartError):
            self._keys = read_keys_of_clients(read_config(self._config_path))
        return self._keys

    async def _answer_metrics(self, _: web.BaseRequest) -> web.Response:
        metrics = self._log.render_metrics(
            self._front.queue.admitted, self._engines.listed, self._shared_chooser.chooser_host
        )
        response = web.Response(body=metrics, content_type="text/plain")
        response.force_close()  # or a scraper would stay with a retired relay
        return response


class BoundedServer(web.Server):
    """Beyond ``max_connections``, a new connection closes the oldest that is not ``busy``."""

    def __init__(self, handler: Handler, max_connections: int, busy: Container[web.RequestHandler]) -> None:
        # aiohttp's own log would quote a malformed request, with its key.
        silent = logging.getLogger("kvtierd.gateway.relay.http")
        silent.disabled = True
        super().__init__(
            functools.partial(_report_faults, handler),
            handler_cancellation=True,
            keepalive_timeout=IDLE_SECONDS,
            max_line_size=MAX_HEADER_BYTES,
            max_field_size=MAX_HEADER_BYTES,
            read_bufsize=READ_BYTES,
            access_log=None,
            logger=silent,
        )
        self._max_connections = max_connections
        self._busy = busy
        self._open: dict[web.RequestHandler, asyncio.Transport] = {}

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        if len(self._open) >= self._max_connections:
            self._close_oldest_idle()
        self._open[handler] = transport

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        self._open.pop(handler, None)

    def _close_oldest_idle(self) -> None:
        for handler, transport in self._open.items():
            if handler not in self._busy and not transport.get_write_buffer_size():
                del self._open[handler]
                transport.abort()
                return


async def _report_faults(handler: Handler, request: web.BaseRequest) -> web.StreamResponse:
    try:
        return await handler(request)
    except Exception as error:
        # Without the error's text, which may quote the request.
        places = "".join(traceback.format_tb(error.__traceback__))
        sys.stderr.write(f"ERROR: {type(error).__name__} in the relay:\n{places}")
        raise


def _load_certificate(cert_file: str | None, key_file: str | None) -> ssl.SSLContext | None:
    if cert_file is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(cert_file, key_file, password=lambda: b"")
    except OSError as error:
        raise StartError(f"{cert_file} and {key_file} cannot be used for TLS: {error.strerror}") from None
    return context
