"""The life of one relay with its SMG: it starts, takes the launcher's sockets, and gives them up to the next."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import signal
import socket
import ssl
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Sequence

from aiohttp import web
from prometheus_client import disable_created_metrics

from kvtierd.base.secrets.client_keys import ClientKey
from kvtierd.gateway.relay.config import StartError, read_admin_key, read_config, read_keys_of_clients
from kvtierd.gateway.relay.engines import ENGINE_ERRORS, Engines
from kvtierd.gateway.relay.front import Front
from kvtierd.gateway.relay.request_log import RequestLog
from kvtierd.gateway.relay.smg_process import SmgProcess
from kvtierd.gateway.relay.smg_proxy import SmgProxy
from kvtierd.plan.network.addresses import LOOPBACK

OK = b"ok"  # the launcher expects this word
BACKLOG = 4096
IDLE_SECONDS = 90.0
PROXY_IDLE_SECONDS = 3600.0  # SMG closes its connections first, so that none is closed under a request
POLL_SECONDS = 0.2

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


class Relay:
    """Raises ``StartError`` if the configuration, a key or the certificate cannot be used."""

    def __init__(self, config_path: str) -> None:
        self._config_path = config_path
        self._config = read_config(config_path)
        options = self._config["options"]
        self._keys = read_keys_of_clients(self._config)
        self._tls = _load_certificate(options["server_cert_path"], options["server_key_path"])
        self._smg = SmgProcess(read_admin_key(self._config))
        self._engines = Engines(options["discovery_file"], options["model_aliases"])
        self._proxy = SmgProxy(self._engines)
        self._log = RequestLog()
        self._front = Front(options, self._keys, self._engines, self._smg, self._proxy, self._log)
        self._is_stopping = False

    async def run(
        self, channel: socket.socket, client_socket: socket.socket, metrics_socket: socket.socket
    ) -> None:
        """Serves until the channel is closed and the clients have left. Raises ``StartError`` if SMG ends before."""
        loop = asyncio.get_running_loop()
        proxy_server = _make_server(self._proxy.handle, PROXY_IDLE_SECONDS)
        proxy = await loop.create_server(proxy_server, LOOPBACK, 0, backlog=BACKLOG)
        proxy_port = proxy.sockets[0].getsockname()[1]
        await self._smg.start(self._config, f"http://{self._proxy.credentials}@{LOOPBACK}:{proxy_port}")
        smg_end = asyncio.create_task(self._smg.wait_for_end())
        serving = asyncio.create_task(self._serve(channel, client_socket, metrics_socket))
        await asyncio.wait([smg_end, serving], return_when=asyncio.FIRST_COMPLETED)
        self._log.close()
        if not serving.done():
            raise smg_end.result()
        serving.result()

    async def _serve(
        self, channel: socket.socket, client_socket: socket.socket, metrics_socket: socket.socket
    ) -> None:
        loop = asyncio.get_running_loop()
        # The last relay serves meanwhile. With fewer workers, this one would fail requests that that one answers.
        await self._smg.wait_for_workers(self._engines.list)
        clients = _make_server(self._front.handle, IDLE_SECONDS)
        listeners = [
            await loop.create_server(clients, sock=client_socket, ssl=self._tls, backlog=BACKLOG),
            await loop.create_server(_make_server(self._answer_metrics, IDLE_SECONDS), sock=metrics_socket),
        ]
        channel.setblocking(False)
        closing = asyncio.create_task(loop.sock_recv(channel, 1))
        loop.add_signal_handler(signal.SIGTERM, self._stop, closing)
        channel.send(OK)  # on this, the launcher closes the last relay's channel
        await asyncio.wait([closing])
        for listener in listeners:
            listener.close()
        self._front.retire(self._read_present_keys)
        deadline_seconds = (
            time.monotonic() + IDLE_SECONDS + 2 * self._config["options"]["request_timeout_secs"]
        )
        # A connection that was accepted last may still be in its handshake, and is not counted yet.
        await asyncio.sleep(POLL_SECONDS if self._is_stopping else 5 * POLL_SECONDS)
        # An idle connection is left to its next answer or its timeout, since a request may be on its way.
        while self._front.active or (clients.connections and not self._is_stopping):
            if time.monotonic() > deadline_seconds:
                return
            self._front.follow_keys()
            await asyncio.sleep(POLL_SECONDS)
        await clients.shutdown(POLL_SECONDS)

    def _stop(self, closing: asyncio.Task[bytes]) -> None:
        self._is_stopping = True
        closing.cancel()

    def _read_present_keys(self) -> Sequence[ClientKey]:
        """Returns the keys that a new relay would take; while it could take none, the last ones."""
        with contextlib.suppress(StartError):
            self._keys = read_keys_of_clients(read_config(self._config_path))
        return self._keys

    async def _answer_metrics(self, _: web.BaseRequest) -> web.Response:
        try:
            metrics = self._log.add_to_metrics(await self._smg.read_metrics())
        except ENGINE_ERRORS:
            return web.Response(status=503)
        response = web.Response(body=metrics, content_type="text/plain")
        response.force_close()  # or a scraper would stay with a retired relay
        return response


def _make_server(handler: Handler, idle_seconds: float) -> web.Server:
    # aiohttp's own log would quote a malformed request, with its key.
    silent = logging.getLogger("kvtierd.gateway.relay.http")
    silent.disabled = True
    disable_created_metrics()  # type: ignore[no-untyped-call]
    return web.Server(
        functools.partial(_report_faults, handler),
        handler_cancellation=True,
        keepalive_timeout=idle_seconds,
        access_log=None,
        logger=silent,
    )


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
