"""The protocol of a client connection on the meta port: bytes go through a ``Link``."""

import itertools
import math
import time
from collections.abc import Callable
from typing import cast

from kvtierd.endpoint.clients import ClientProcess
from kvtierd.endpoint.gate.list_status import ListStatusRecorder
from kvtierd.endpoint.gate.tap import GatePort, Tap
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
from kvtierd.endpoint.relay.retirement import retire_connection
from kvtierd.memcache import framing


class MetaConnection(ClientConnection):
    """A client connection on the meta port: bytes go through a ``Link`` once there is one.

    Attributes:
        ssd_write_seconds: How long a write to the client's SSD may take without the gate; infinite without SSDs.
        on_ssd_stalled: Must bar the client from the pool, since its SSD may have stored another block's bytes.
    """

    def __init__(self, events: ConnectionEvents) -> None:
        super().__init__(events)
        self.link: Link | None = None
        self._tap: Tap | None = None  # every link that has had a server has one
        self.ssd_write_seconds = math.inf
        self.on_ssd_stalled: Callable[[ClientProcess], None] = lambda _client: None

    def start_link(
        self,
        link: Link,
        server: ServerConnection | None,
        handshake_reply: bytes,
        gate: GatePort | None = None,
        recorder: ListStatusRecorder | None = None,
    ) -> None:
        """Begins to relay through ``link``: sends the handshake's reply, the carried answers and the early bytes.

        Both sides must get their bytes in the order in which they were meant, so the steps keep this order.
        For the last two arguments see ``Tap``.
        """
        self.link = link
        self.server = server
        link.saves_paused = gate is not None and gate.pauses_saves
        if server is not None:
            self._tap = Tap(self, server.write, gate, recorder)
            link.divert(
                self._tap.server_opcodes, self._tap.handle_server_frame, must_parse=self._tap.is_gated
            )
        link.client.attach_link(link, self._deliver_carried_answer)
        # The client reads the handshake's reply before any frame.
        self.transport.write(handshake_reply[: framing.SERVER_HANDSHAKE_BYTES])
        # Its threads still wait for the answers that were kept back when its last link was cut.
        self.run_actions(link.deliver_carried(link.client.take_carried_answers()))
        # Either side may have sent frames right behind its handshake.
        if len(handshake_reply) > framing.SERVER_HANDSHAKE_BYTES:
            self.run_actions(
                link.on_server_data(handshake_reply[framing.SERVER_HANDSHAKE_BYTES :], time.monotonic())
            )
        if self.early_bytes:
            early = bytes(self.early_bytes)
            self.early_bytes.clear()
            self.run_actions(link.on_client_data(early, time.monotonic()))
        if server is not None:
            server.start_relaying()  # from now on, its bytes come to on_server_data
        self.update_flow_control()

    def data_received(self, data: bytes) -> None:
        """Relays the client's bytes through the link, or buffers them while there is no link."""
        link = self.link
        tap = self._tap
        if link is None:
            super().data_received(data)
            return
        now = time.monotonic()
        if now > link.ungated_change_at + self.ssd_write_seconds:
            self.check_ssd_write(now)  # before its late answer would tell the MetaService of the blocks
        # The fast path writes a plain frame at once. What it does not take goes through the link's actions.
        forwarded = tap is not None and link.pass_to_server(data, now, tap.handle_client_frame)
        if not forwarded:
            self.run_actions(link.on_client_data(data, now))
            if link.is_congested:
                self.update_flow_control()

    def on_server_data(self, data: bytes) -> None:
        """Relays the MetaService's bytes through the link, or drops them while there is no link."""
        link = self.link
        if link is None:
            return
        now = time.monotonic()
        forwarded = link.pass_to_client(data, now, self.write)
        if not forwarded:
            self.run_actions(link.on_server_data(data, now))
        if not self.reading:
            self.update_flow_control()

    def receive_from_tap(self, frame: bytes) -> None:
        """Has the link handle the tap's frame as a frame from the server."""
        if self.link is not None:
            self.run_actions(self.link.on_diverted_frame(frame, time.monotonic()))
        if not self.reading:
            self.update_flow_control()

    def on_server_closed(self) -> None:
        """Reports the loss of the MetaService to the owner and the link, which answers the open requests."""
        self.server = None  # before the link acts, so that nothing is written to the closed connection
        self._events.on_server_lost()  # only asks for a check, which runs later
        if self.link is not None:
            self.run_actions(self.link.on_server_lost(time.monotonic()))

    def eof_received(self) -> bool:
        """Tells the link that the client is lost, and returns false to close the transport."""
        self.ended = True
        if self.link is not None:
            self.run_actions(self.link.on_client_lost())
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        # This follows eof_received, or comes alone after a reset. A second on_client_lost does nothing.
        if self.link is not None:
            self.run_actions(self.link.on_client_lost())
        super().connection_lost(exc)

    def wants_bytes(self) -> bool:
        """Returns whether to read from the client: not while a write buffer is full or the link is congested.

        Always true in state LEFT. Without a link, true while the buffer of early bytes has room.
        """
        if self.link is None:
            return super().wants_bytes()
        if self.link.state is LinkState.LEFT:
            # Our FIN is out. Requests that cross it need an answer on the next link, and the client's close must be seen.
            return True
        blocked = self.write_paused or self.link.is_congested
        return not blocked and (self.server is None or not self.server.write_paused)

    def cut(self, *, shutdown: bool = False) -> None:
        """Makes the client reconnect. It returns at once: the link waits for a quiet moment, driven by ``tick``.

        A connection without a link just closes. ``shutdown``: the endpoint is stopping, so the client's next link will
        be to another process.
        """
        if self.link is None:
            self.transport.close()
        else:
            self.run_actions(self.link.cut(time.monotonic(), shutdown=shutdown))

    def tick(self, now: float) -> None:
        """Runs the link's timeouts, and tells the owner if the server has fallen silent or was given up."""
        if self.link is not None:
            was_relaying = self.link.state is LinkState.RELAY
            was_silent = self.link.silent
            actions = self.link.tick(now)
            self.run_actions(actions)
            gave_up_server = was_relaying and self.link.state is LinkState.ORPHAN
            fell_silent = self.link.silent and not was_silent
            if fell_silent or gave_up_server:
                self._events.on_server_lost()
            if not self.reading:
                self.update_flow_control()

    def check_ssd_write(self, now: float) -> None:
        """Takes the client off the MetaService, and calls ``on_ssd_stalled``, if a write to its SSD is overdue."""
        link = self.link
        if link is not None and link.owes_ungated_change(given_before=now - self.ssd_write_seconds):
            link.ungated_change_at = math.inf
            self.run_actions(link.withdraw_client(now))
            self.on_ssd_stalled(link.client)

    def run_actions(self, actions: list[Action]) -> None:
        """Executes the link's actions in order. Consecutive frames for the client take one system call."""
        # Only neighbours are grouped: a close or a FIN must stay behind the bytes before it.
        for kind, group in itertools.groupby(actions, type):
            if kind is SendClient:
                self.write(b"".join([cast("SendClient", action).data for action in group]))
            else:
                for action in group:
                    self._run_action(action)

    def _run_action(self, action: Action) -> None:
        """Executes an action other than ``SendClient``: sends to the server, or closes either side.

        Closing a provider's side records its list of keys as outdated, if a change of that list is unanswered.
        """
        if isinstance(action, FinishClient | CloseClient):
            self._on_client_leaving()
        match action:
            case SendServer(data):
                self._send_to_server(data)
            case DropServer() | RetireServer():
                self._disconnect_server(action)
            case FinishClient():
                self._check_ssd_write_at_fin()
                if not self.transport.is_closing():
                    self.transport.write_eof()
                self.update_flow_control()
            case CloseClient(abort=True):
                self.transport.abort()
            case CloseClient():
                self.transport.close()
            case _:
                raise AssertionError(action)

    def _send_to_server(self, data: bytes) -> None:
        """Sends the bytes through the tap, or directly on a plain link. Drops them without a server."""
        if self.server is None or self.link is None or self._tap is None:
            return
        if self.link.state is LinkState.PLAIN:
            self.server.write(data)
        else:
            self._tap.handle_client_frame(data)

    def _disconnect_server(self, action: DropServer | RetireServer) -> None:
        """Closes the tap, and retires the server's connection or aborts it after failing its tapped requests."""
        server = self.server
        tap = self._tap
        self.server = None
        if tap is not None:
            tap.close()
        if server is None or tap is None:
            return
        if isinstance(action, RetireServer):
            retire_connection(
                server.transport,
                RetireServer(
                    action.rest,
                    tap.open_server_requests(action.unanswered),
                    tap.awaited_requests(action.awaited),
                ),
            )
            return
        # The MetaService would wait for a minute for what the gate holds; see ``retirement``.
        for sequence, opcode in tap.open_server_requests(frozenset()):
            server.write(framing.error_answer(opcode, sequence, 0))
        server.abort()

    def _on_client_leaving(self) -> None:
        """Records the provider's list of keys as outdated if a change of that list is unanswered."""
        if self._tap is not None and self.link is not None and self.link.owes_replication:
            self._tap.mark_list_outdated()

    def _check_ssd_write_at_fin(self) -> None:
        """Calls ``on_ssd_stalled`` if a write to the client's SSD is still open: its lease ends with this link."""
        has_ssds = self.ssd_write_seconds < math.inf
        if has_ssds and self.link is not None and self.link.owes_ungated_change(given_before=math.inf):
            self.link.ungated_change_at = math.inf
            self.on_ssd_stalled(self.link.client)

    def _deliver_carried_answer(self, answer: bytes) -> None:
        if self.link is not None:
            self.run_actions(self.link.deliver_carried(answer))
