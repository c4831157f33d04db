"""The life of one door: it follows its roster, admits callers, and gives the launcher's sockets up to the next."""

import asyncio
import base64
import contextlib
import socket
import time
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from kvtierd.gateway.door.choice_server import ChoiceServer, GatewayLink
from kvtierd.gateway.door.forwards import Forwards
from kvtierd.gateway.door.proxy import ProxyConnection, ProxyState
from kvtierd.gateway.door.roster import ROSTER_FILE, DoorRoster
from kvtierd.gateway.relay import doors
from kvtierd.gateway.relay.admission import size_buffer
from kvtierd.gateway.relay.config import StartError
from kvtierd.gateway.relay.engine import Engine, Listing
from kvtierd.gateway.relay.followed_file import POLL_SECONDS, FollowedFile
from kvtierd.gateway.relay.heap import keep_freed_memory
from kvtierd.gateway.relay.link import notice_silence
from kvtierd.gateway.relay.listening import BACKLOG, Listening

HANDSHAKE_SECONDS: Final = 5.0


class _Caller(NamedTuple):
    certificate: str
    protocol: ProxyConnection | GatewayLink


class Door:
    """Takes the table ``door`` of the launcher's configuration. Raises ``StartError`` without roster or identity."""

    def __init__(self, options: dict[str, Any]) -> None:
        directory = Path(options["directory"])
        self._identity_file = directory / doors.IDENTITY_FILE
        self._roster = FollowedFile(directory / ROSTER_FILE, DoorRoster.decode, DoorRoster())
        self._request_seconds = options["request_seconds"]
        self._tls = doors.make_door_context()
        # TLS cannot forget a certificate, so each connection is compared with the roster too.
        self._trusted: set[str] = set()
        self._certificate = ""
        self._engines: dict[str, Engine] = {}
        self._admitted: dict[asyncio.Transport, _Caller] = {}
        self._proxy = ProxyState(self._find_engine, size_buffer(options["max_body_bytes"]))
        self._choices = ChoiceServer(options["policy"])
        self._forwards = Forwards(options["host"])
        self._follow_roster()
        if not self._certificate:
            raise StartError(f"the door cannot read its files in {directory}; kvtierd writes them again", 1)

    async def run(
        self, channel: socket.socket, door_socket: socket.socket, probe_socket: socket.socket
    ) -> None:
        """Serves until the channel is closed and the gateways have left."""
        keep_freed_memory()
        following = asyncio.create_task(self._keep_following())
        await self._forwards.wait_briefly()
        listeners = [
            await asyncio.get_running_loop().create_server(
                self._greet,
                sock=door_socket,
                ssl=self._tls,
                ssl_handshake_timeout=HANDSHAKE_SECONDS,
                backlog=BACKLOG,
            ),
            await asyncio.start_server(_answer_probe, sock=probe_socket),
        ]
        listening = Listening()
        await listening.serve(channel, listeners)
        self._proxy.is_retired = True
        self._forwards.follow(set())
        await self._wait_for_callers(listening)
        following.cancel()

    def _greet(self) -> _Handshake:
        self._follow_roster()  # the handshake needs a new caller's certificate
        return _Handshake(self)

    def admit(self, transport: asyncio.Transport) -> None:
        """Takes a connection whose handshake is over."""
        tls = transport.get_extra_info("ssl_object")
        certificate = base64.b64encode(tls.getpeercert(binary_form=True)).decode()
        asks_for_choices = tls.selected_alpn_protocol() == doors.CHOICES
        if certificate not in self._roster.content.callers or transport.is_closing():
            transport.abort()
            return
        notice_silence(transport)
        protocol = GatewayLink(self._choices) if asks_for_choices else ProxyConnection(self._proxy)
        self._admitted[transport] = _Caller(certificate, protocol)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)

    async def _wait_for_callers(self, listening: Listening) -> None:
        deadline_seconds = time.monotonic() + 2 * doors.IDLE_SECONDS + self._request_seconds
        # A connection that was accepted last may still be in its handshake, and is not counted yet.
        await asyncio.sleep(POLL_SECONDS if listening.is_stopping else HANDSHAKE_SECONDS)
        while time.monotonic() < deadline_seconds:
            connections = [
                caller.protocol
                for caller in self._admitted.values()
                if isinstance(caller.protocol, ProxyConnection)
            ]
            is_busy = any(connection.idle_since_seconds is None for connection in connections)
            # An idle connection is left to its next answer or its timeout, since a request may be on its way.
            has_callers = bool(connections or self._forwards.connections)
            if not is_busy and (listening.is_stopping or not has_callers):
                return
            await asyncio.sleep(POLL_SECONDS)

    async def _keep_following(self) -> None:
        while True:
            self._follow_roster()
            self._end_connections()
            for engine in self._engines.values():
                engine.links.close_idle()
            await asyncio.sleep(POLL_SECONDS)

    def _end_connections(self) -> None:
        """Forgets the connections that have closed, and ends those that may not go on."""
        callers = set(self._roster.content.callers)
        idle_limit_seconds = time.monotonic() - 2 * doors.IDLE_SECONDS
        for transport, (certificate, protocol) in list(self._admitted.items()):
            if isinstance(protocol, GatewayLink):
                is_over = self._proxy.is_retired  # all must ask the same door
            else:
                is_over = (protocol.idle_since_seconds or float("inf")) < idle_limit_seconds
            if transport.is_closing():
                del self._admitted[transport]
            elif is_over or certificate not in callers:
                transport.abort()

    def _find_engine(self, worker_id: str) -> Engine | None:
        if worker_id not in self._engines:
            self._follow_roster()
        return self._engines.get(worker_id)

    def _follow_roster(self) -> None:
        if not self._roster.refresh():
            return
        roster = self._roster.content
        if roster.certificate != self._certificate:
            with contextlib.suppress(OSError):
                self._tls.load_cert_chain(self._identity_file)
                self._certificate = roster.certificate
        for certificate in set(roster.callers) - self._trusted:
            with contextlib.suppress(OSError, ValueError):
                doors.trust(self._tls, certificate)
                self._trusted.add(certificate)
        for worker_id in self._engines.keys() - roster.engines.keys():
            self._engines.pop(worker_id).links.close()
        for worker_id, url in roster.engines.items():
            if worker_id not in self._engines:
                self._engines[worker_id] = Engine(Listing(worker_id, url))
            self._engines[worker_id].key = roster.engine_keys.get(worker_id, "")
        if not self._proxy.is_retired:
            self._forwards.follow(set(roster.forwards))


class _Handshake(asyncio.Protocol):
    """A connection until its handshake is over."""

    def __init__(self, door: Door) -> None:
        self._door = door

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._door.admit(cast("asyncio.Transport", transport))


async def _answer_probe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Shows the daemon that the loop runs."""
    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError):
        async with asyncio.timeout(HANDSHAKE_SECONDS):
            await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
