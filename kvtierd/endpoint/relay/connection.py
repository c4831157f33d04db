"""The protocol of a client connection on the meta port: bytes go through a ``Link``."""

from __future__ import annotations

import itertools
import time
from typing import cast

from kvtierd.endpoint.relay.actions import (
    Action,
    CloseClient,
    DropServer,
    FinishClient,
    LinkState,
    RetireServer,
    SendClient,
    SendServer,
)
from kvtierd.endpoint.relay.link import Link
from kvtierd.endpoint.relay.pump import ClientConnection, ConnectionEvents, ServerConnection
from kvtierd.endpoint.relay.retirement import retire
from kvtierd.memcache import framing


class MetaConnection(ClientConnection):
    """A client connection on the meta port: bytes go through a ``Link`` once there is one."""

    def __init__(self, events: ConnectionEvents) -> None:
        super().__init__(events)
        self.link: Link | None = None

    def start_link(self, link: Link, server: ServerConnection | None, handshake_reply: bytes) -> None:
        """The handshake is done: ``handshake_reply`` goes to the client, early bytes into the link."""
        self.link = link
        self.server = server
        link.client.attach(link, self._deliver)
        self.transport.write(handshake_reply[: framing.SERVER_HANDSHAKE_BYTES])
        self.run(link.deliver(link.client.take_carried()))
        if len(handshake_reply) > framing.SERVER_HANDSHAKE_BYTES:
            self.run(link.server_data(handshake_reply[framing.SERVER_HANDSHAKE_BYTES :], time.monotonic()))
        if self.early:
            early = bytes(self.early)
            self.early.clear()
            self.run(link.client_data(early, time.monotonic()))
        if server is not None:
            server.begin()
        self.update_flow_control()

    def data_received(self, data: bytes) -> None:
        link = self.link
        server = self.server
        if link is None:
            super().data_received(data)
            return
        now = time.monotonic()
        if server is None or not link.pass_to_server(data, now, server.write):
            self.run(link.client_data(data, now))
            if link.congested:
                self.update_flow_control()

    def server_data(self, data: bytes) -> None:
        link = self.link
        if link is None:
            return
        now = time.monotonic()
        if not link.pass_to_client(data, now, self.write):
            self.run(link.server_data(data, now))
        if not self.reading:
            self.update_flow_control()

    def server_gone(self) -> None:
        """The MetaService closed this connection."""
        self.server = None
        self._events.backend_lost()
        if self.link is not None:
            self.run(self.link.server_lost(time.monotonic()))

    def eof_received(self) -> bool:
        self.ended = True
        if self.link is not None:
            self.run(self.link.client_lost())
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        if self.link is not None:
            self.run(self.link.client_lost())
        super().connection_lost(exc)

    def wants_bytes(self) -> bool:
        """Also false while the client does not read its answers, or asks more than is answered."""
        if self.link is None:
            return super().wants_bytes()
        if self.link.state is LinkState.LEFT:
            return True
        blocked = self.write_paused or self.link.congested
        return not blocked and (self.server is None or not self.server.write_paused)

    def cut(self, *, shutdown: bool = False) -> None:
        """Close in a quiet moment."""
        if self.link is None:
            self.transport.close()
        else:
            self.run(self.link.cut(time.monotonic(), shutdown=shutdown))

    def tick(self, now: float) -> None:
        if self.link is not None:
            actions = self.link.tick(now)
            if actions:
                self.run(actions)
                if self.link.silent or isinstance(actions[0], DropServer):
                    self._events.backend_lost()
            if not self.reading:
                self.update_flow_control()

    def run(self, actions: list[Action]) -> None:
        """Carries out what the link decided. Consecutive frames for one side take one system call."""
        for kind, group in itertools.groupby(actions, type):
            if kind is SendServer or kind is SendClient:
                side = self.server if kind is SendServer else self
                if side is not None:
                    side.write(b"".join([cast("SendServer | SendClient", action).data for action in group]))
            else:
                for action in group:
                    self._run_rare(action)

    def _run_rare(self, action: Action) -> None:
        match action:
            case DropServer():
                server = self.server
                self.server = None
                if server is not None:
                    server.abort()
            case RetireServer():
                server = self.server
                self.server = None
                if server is not None:
                    retire(server.transport, action)
            case FinishClient():
                if not self.transport.is_closing():
                    self.transport.write_eof()
                self.update_flow_control()
            case CloseClient(abort=True):
                self.transport.abort()
            case CloseClient():
                self.transport.close()
            case _:
                raise AssertionError(action)

    def _deliver(self, answer: bytes) -> None:
        if self.link is not None:
            self.run(self.link.deliver(answer))
