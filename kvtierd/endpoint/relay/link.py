"""One client connection on the meta port as a state machine. No I/O, no clock: events in, actions out.

States::

    RELAY --server lost--> ORPHAN --cut--> LEAVING --quiet--> LEFT --client gone--> CLOSED
      |                                       |                ^
      +--cut--> LEAVING                       +--forced--> HOLDING (answers withheld)
      +--framing not understood--> PLAIN (bytes pass unchanged)

A server that says nothing for a while, with data requests in flight, is *silent*: the calls are answered as misses,
new ones at once, and the connection is kept. When the server speaks again everything goes on; its answers
to what was given up are dropped. The connection is given up only after a long silence, because a pool holder that loses
it and comes back may not be taken back by the others (measured; see ``peers.hop``).

A layer-wise save or load copies for a whole forward pass without a frame. A client is not sent to the next MetaService
meanwhile, since that one would give the memory to others as soon as all survivors are back.

An ORPHAN keeps its client: every request is answered at once, so no caller blocks while the MetaService is
away. Only when a MetaService is there again is the client sent to it, by closing the connection (clients
dial again within milliseconds of a FIN and register again). The close happens when the client is quiet. If it
never is, answers are withheld until all of its threads wait for one; then comes the FIN, and the answers on the
client's next connection: a thread that is woken at the very moment of the FIN may take a number for a request
that never gets out (seen in 3 of 4 runs with four busy threads). What still slips through is caught twice:
requests that arrive behind the FIN (``ClientProcess.carry``) and numbers that never arrive (``SequenceTracker``).

A lost request can only be answered with an error, since its kind is unknown, and that ends a layer-wise engine. So the
FIN waits for the next lookup of such a client if one is likely: a thread that waits for an answer begins no call.
A stopping endpoint does the same, and leaves the answer to its successor in the state file.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from kvtierd.endpoint.clients import ClientProcess
from kvtierd.endpoint.relay.accounting import (
    CLIENT_TO_SERVER,
    FORWARDED,
    RECEIVED,
    SERVER_TO_CLIENT,
    FrameAccounting,
)
from kvtierd.endpoint.relay.actions import (
    LOAD_SECONDS,
    Action,
    CloseClient,
    DropServer,
    FinishClient,
    LinkState,
    LinkTimes,
    Mode,
    RetireServer,
    SendClient,
    SendServer,
)
from kvtierd.endpoint.relay.in_flight import URGENT_OPCODES, InFlightRequests, miss
from kvtierd.memcache import framing
from kvtierd.memcache.framing import Frame, Opcode

_BATCH_UPDATE = int(Opcode.BATCH_UPDATE)
_BATCH_QUERY = int(Opcode.BATCH_QUERY)
# Enum members are slow to look up.
_RELAY = LinkState.RELAY
_SERVE = Mode.SERVE


class Link:
    """The state machine. Every event method returns the actions to carry out, in order.

    Args:
        client: the process, for its counters and carried answers.
        mode: the endpoint's mode; ``set_mode`` changes it.
        connected: the handshake with the server is done. False makes an ORPHAN from birth, which exists only to
            deliver carried answers while there is no MetaService.
    """

    def __init__(
        self, client: ClientProcess, mode: Mode, now: float, times: LinkTimes, *, connected: bool = True
    ) -> None:
        self.client = client
        self.process = client.with_rank(client.rank)
        self.state = LinkState.RELAY if connected else LinkState.ORPHAN
        self.plain_reason = ""
        self.silent = False  # the server has said nothing for too long
        self._accounting = FrameAccounting(client, now)
        # No batch changes the byte counts or the abandoned requests, so using these need not end one.
        self._bytes = client.counters
        self._abandoned = self._flight.abandoned
        self._from_client = framing.FrameDecoder()
        self._from_server = framing.FrameDecoder()
        self._mode = mode
        self._mode_since = now
        self._times = times
        self._server_spoke_at = now
        self._client_spoke_at = now
        self._entered_at = now
        self._settles_at: float | None = now + times.settle
        self._has_server = connected
        self._deliveries: list[bytes] = []
        self._shutdown_at: float | None = None
        self._cut_due = False  # as soon as the client's layer-wise copy has ended
        self._replication_replies: list[bytes] | None = None  # a list while they are delayed
        self._created_at = now
        # Whether the numbers behind the last one were tried: only on a link that follows another, and not where
        # several processes may be behind one address.
        self._guessed = not (client.identity.is_process and client.numbers.next_ones())

    @classmethod
    def plain(cls, client: ClientProcess, now: float, times: LinkTimes, reason: str) -> Link:
        """A connection whose handshake is not ours: bytes pass unchanged from the start."""
        link = cls(client, Mode.SERVE, now, times)
        link.state = LinkState.PLAIN
        link.plain_reason = reason
        return link

    # -- what the shell may ask ------------------------------------------------------------------

    def tick_in_seconds(self, now: float) -> float:
        """How long the next ``tick`` can wait; infinite if nothing depends on time."""
        times = self._times
        if self.state in (LinkState.LEAVING, LinkState.HOLDING):
            return times.fast_tick
        if self.state is LinkState.PLAIN:
            return math.inf
        waits = self.pending or self.state is LinkState.LEFT or self._cut_due or not self._guessed
        seconds = times.tick if waits or self._mode in (Mode.QUIESCE, Mode.HOLD) else math.inf
        if self._settles_at is not None:
            seconds = min(seconds, self._settles_at - now)
        if held := self._flight.held:
            seconds = min(seconds, held[0][2] + times.hold - now)
        return seconds

    @property
    def pending(self) -> bool:
        """Something waits for an answer."""
        gaps = self.client.identity.is_process and self.client.numbers.gaps
        return bool(self._flight) or self.silent or gaps

    @property
    def unfinished(self) -> bool:
        """The client may be copying KV right now: it has not completed a put, a get or a request of the server."""
        activity = self._accounting.activity
        return activity.begun_keys > 0 or bool(activity.server_requests)

    @property
    def copying_until(self) -> float:
        """Until when at the latest a layer-wise save or load goes on; in the past if there is none."""
        activity = self._accounting.activity
        return activity.layerwise_at + self._times.layerwise if activity.begun_keys else -math.inf

    @property
    def hit_and_read_at(self) -> tuple[float, float]:
        """When a lookup last found a key, and when the last read began."""
        activity = self._accounting.activity
        return activity.hit_at, activity.read_at

    @property
    def registered(self) -> bool:
        """The server has all of the client's blobs."""
        last = self._accounting.activity.last_register
        return self._has_server and last is not None and last not in self.in_flight

    @property
    def replication_delayed(self) -> bool:
        """The server waits for a reply that ``delay_replication`` withholds."""
        return bool(self._replication_replies)

    @property
    def traffic_at(self) -> float:
        """When the MetaService last got a request or sent something."""
        return max(self._server_spoke_at, self._accounting.activity.forwarded_at)

    @property
    def in_flight(self) -> dict[tuple[int, int], int]:
        """Requests that the server has and has not answered: sequence number and opcode, number of keys."""
        return self._flight.in_flight

    @property
    def congested(self) -> bool:
        """Whether too many requests are pending, so that reading from the client must pause."""
        return not self._transparent() and self._flight.over_limit

    @property
    def open(self) -> bool:
        """The client may still be sent something."""
        return self.state not in (LinkState.LEFT, LinkState.CLOSED)

    @property
    def _flight(self) -> InFlightRequests:
        return self._accounting.activity.requests

    @property
    def _carries_answers(self) -> bool:
        """Whether the last answers go out on the client's next link.

        After a shutdown there may be none, so only a client that a lost call would end is left waiting for it.
        """
        return self.client.identity.is_process and (self._shutdown_at is None or self._is_layerwise)

    @property
    def _is_layerwise(self) -> bool:
        return self.client.traffic.layerwise or self.client.traffic.queries

    def _transparent(self) -> bool:
        """Whether every frame passes unchanged, whatever it and the open batch contain."""
        if self.state is not _RELAY or self._mode is not _SERVE or self._replication_replies is not None:
            return False
        return not (self.silent or self._abandoned or self._accounting.near_limit or self.process.ranks_stale)

    # -- events ----------------------------------------------------------------------------------

    def pass_to_server(self, data: bytes, now: float, send: Callable[[bytes], None]) -> bool:
        """``client_data`` for the usual read, sending before anything else. If false, call that instead."""
        frame = self._from_client.feed_single(data) if self._transparent() else None
        if frame is None:
            return False
        if frame:
            send(frame)
            self._accounting.record(CLIENT_TO_SERVER, frame, now)
        self._bytes.bytes_from_client += len(data)
        self._client_spoke_at = now
        return True

    def pass_to_client(self, data: bytes, now: float, send: Callable[[bytes], None]) -> bool:
        """The same for ``server_data``."""
        frame = self._from_server.feed_single(data) if self._transparent() else None
        if frame is None:
            return False
        if frame:
            send(self.client.harmless(frame) if frame[2] == _BATCH_UPDATE else frame)
            self._accounting.record(SERVER_TO_CLIENT, frame, now)
            self._bytes.bytes_to_client += len(frame)
        self._server_spoke_at = now
        return True

    def client_data(self, data: bytes, now: float) -> list[Action]:
        self._bytes.bytes_from_client += len(data)
        if self.state is LinkState.PLAIN:
            return [SendServer(data)]
        if self.state is LinkState.CLOSED:
            return []
        self._client_spoke_at = now
        return self._decode(self._from_client, data, self._client_frame, now)

    def server_data(self, data: bytes, now: float) -> list[Action]:
        if not self._has_server:
            return []
        self._server_spoke_at = now
        self.silent = False
        if self.state is LinkState.PLAIN:
            self._bytes.bytes_to_client += len(data)
            return [SendClient(data)]
        return self._decode(self._from_server, data, self._server_frame, now)

    def client_lost(self) -> list[Action]:
        """Handles the loss of the client.

        The MetaService's pending requests to it are answered with errors. Otherwise the MetaService waits 60 s for
        each, misses the disconnect and hangs.
        """
        if self.state is LinkState.CLOSED:
            return []
        plain = self.state is LinkState.PLAIN
        self._enter(LinkState.CLOSED, self._entered_at)
        self.client.detach(self)
        actions = self.resume_replication()
        if self._has_server:
            unanswered = frozenset(self._accounting.activity.server_requests)
            retire = RetireServer(self._from_server.rest, unanswered, self._flight.awaited)
            actions.append(DropServer() if plain else retire)
        self._flight.forget()
        self._has_server = False
        return [*actions, CloseClient()]

    def server_lost(self, now: float) -> list[Action]:
        """The MetaService closed the connection, or it broke."""
        if not self._has_server:
            return []
        self._has_server = self.silent = False
        if self.state is LinkState.PLAIN:
            self._enter(LinkState.CLOSED, now)
            return [DropServer(), CloseClient()]
        if self.state is LinkState.HOLDING:
            return [DropServer()]  # a caller that is woken now would begin its next call as the FIN arrives
        if self.state is LinkState.RELAY:
            self._enter(LinkState.ORPHAN, now)
        still_held = self._flight.release() if self._mode is Mode.HOLD else []
        answers = self._send_answers(self._flight.take_answers())
        for request in still_held:
            self._flight.hold(*request)
        return [DropServer(), *answers]

    def cut(self, now: float, *, shutdown: bool = False) -> list[Action]:
        """Makes the client reconnect, after its in-flight requests are answered if possible.

        A client that has left the pool keeps the connection until it closes it: a reconnect during MemCache's
        ``close`` can wait 60 s for an answer that no thread reads any more.

        ``shutdown``: the endpoint is stopping, and the client's next link will be to another process.
        """
        self._shutdown_at = now if shutdown else None
        if self.state is LinkState.PLAIN:
            self._enter(LinkState.CLOSED, now)
            return [DropServer(), CloseClient()]
        if self.state is LinkState.ORPHAN and not shutdown and now < self.copying_until:
            self._cut_due = True
        elif self.state in (LinkState.RELAY, LinkState.ORPHAN) and (shutdown or not self.client.left):
            self._enter(LinkState.LEAVING, now)
        return []

    def set_mode(self, mode: Mode, now: float) -> list[Action]:
        """The endpoint changed its mode: held requests go on or are answered."""
        if self._mode is Mode.HOLD and self.state in (LinkState.LEAVING, LinkState.HOLDING):
            return []  # the next link applies the mode
        self._mode = mode
        self._mode_since = now
        if self.state is LinkState.PLAIN and mode in (Mode.RECOVER, Mode.HOLD):
            return self.cut(now)  # what is not understood cannot be filtered
        if mode in (Mode.QUIESCE, Mode.HOLD) or self.state is not LinkState.RELAY:
            return []
        actions: list[Action] = []
        for frame, keys, _ in self._flight.release():
            actions += self._data_request(frame, keys, now)
        return actions

    def delay_replication(self) -> None:
        """Withholds the client's replies to REPLICATE until ``resume_replication``."""
        self._replication_replies = self._replication_replies or []

    def resume_replication(self) -> list[Action]:
        replies = self._replication_replies
        self._replication_replies = None
        if not replies or not self._has_server:
            return []
        return [SendServer(b"".join(replies))]

    def deliver(self, answer: bytes) -> list[Action]:
        """A carried answer for this process: sent when the client has settled."""
        if self._settles_at is not None:
            self._deliveries.append(answer)
            self._guessed |= bool(answer)  # the caller's next request will show what else was lost
            return []
        return [self._to_client(answer)] if self.open else []

    def tick(self, now: float) -> list[Action]:
        actions: list[Action] = []
        if self._settles_at is not None and now >= self._settles_at:
            self._settles_at = None
            if self._deliveries and self.open:
                actions.append(self._to_client(b"".join(self._deliveries)))
            self._deliveries.clear()
            actions += self._adopt_requests(now)
        actions += self._fill_gaps(now)
        since = now - self._entered_at
        match self.state:
            case LinkState.RELAY:
                actions += self._notice_silence(now)
                actions += self._expire_held(now)
            case LinkState.ORPHAN:
                actions += self._expire_held(now)
                if self._cut_due:
                    actions += self.cut(now)
            case LinkState.LEAVING if self._expects_call(now):
                self._entered_at = now
            case LinkState.LEAVING:
                quiet = now - max(self._client_spoke_at, self._entered_at)
                if self._mode is Mode.HOLD:
                    # What would expire between two links is answered now.
                    actions += self._expire_held(now, early=self._times.reconnect)
                    quiet = now - self._client_spoke_at
                if not self.in_flight and quiet >= self._times.quiet_gap:
                    return [*actions, *self._leave(now)]
                if since >= self._times.force_after:
                    self._enter(LinkState.HOLDING, now)
            case LinkState.HOLDING:
                if since >= self._times.withhold:
                    return [*actions, *self._leave(now)]
            case LinkState.LEFT:
                if since >= self._times.linger:
                    self._enter(LinkState.CLOSED, now)
                    actions.append(CloseClient(abort=True))
            case _:
                pass
        return actions

    # -- frames ----------------------------------------------------------------------------------

    def _decode(
        self,
        decoder: framing.FrameDecoder,
        data: bytes,
        handle: Callable[[Frame, float], list[Action]],
        now: float,
    ) -> list[Action]:
        actions: list[Action] = []
        try:
            for frame in decoder.feed(data):
                actions += handle(frame, now)
            if actions and decoder.pending_bytes:
                decoder.feed(b"")  # raises if what follows the good frames is refused
        except framing.FramingError as error:
            actions += self._go_plain(str(error), now)
        return actions

    def _client_frame(self, frame: Frame, now: float) -> list[Action]:
        if self._transparent():
            self._accounting.record(CLIENT_TO_SERVER, frame.raw, now)
            return [SendServer(frame.raw)]
        is_answer = (frame.sequence, frame.opcode) in self._accounting.activity.server_requests
        self._accounting.record(RECEIVED, frame.raw, now)
        if is_answer:
            if self._replication_replies is not None and frame.opcode == Opcode.REPLICATE:
                self._replication_replies.append(frame.raw)
                return []
            return [SendServer(frame.raw)] if self._has_server else []
        keys = framing.key_count(frame.opcode, frame.raw)
        if self.state is LinkState.LEFT:
            self.client.carry(miss(frame, keys), now)
            return []
        if frame.opcode in framing.DATA_OPCODES and not framing.finished_keys(frame.opcode, frame.raw):
            return self._data_request(frame, keys, now)
        return self._forward(frame, keys, now)

    def _expects_call(self, now: float) -> bool:
        """Whether the FIN should wait for the next call of a layer-wise client.

        A cut waits only if the client has looked up keys a moment ago, and not yet since.
        """
        if self._mode is Mode.HOLD or not self._carries_answers:
            return False
        if self._shutdown_at is not None:
            return now < self._shutdown_at + self._times.last_call and not self.client.left
        return now - self._times.next_query < self._accounting.activity.queried_at <= self._entered_at

    def _data_request(self, frame: Frame, keys: int, now: float) -> list[Action]:
        if self.state is LinkState.LEAVING and self._carries_answers:
            orphan_looks_up = frame.opcode == _BATCH_QUERY and not self._has_server
            if orphan_looks_up or self._shutdown_at is not None:
                self._enter(LinkState.HOLDING, now)
        holds = self._mode is Mode.HOLD or (self._mode is Mode.QUIESCE and self._has_server)
        if holds or self.state is LinkState.HOLDING:
            return self._hold(frame, keys, now)
        passes = self._mode is Mode.SERVE or (self._mode is Mode.DRAIN and not self._begins_work(frame, now))
        if passes and not self.process.ranks_stale:
            return self._forward(frame, keys, now)
        return [self._synthetic(miss(frame, keys))]

    def _begins_work(self, frame: Frame, now: float) -> bool:
        """Whether a request leads to a new load or layer-wise save.

        BATCH_QUERY is both the lookup of a layer-wise scheduler and a part of its worker's load, and an engine with
        one rank has both in one process. So a client with a rank may go on until it is between two loads.
        """
        if frame.opcode == _BATCH_QUERY and self.client.has_rank:
            activity = self._accounting.activity
            loading = activity.hit_at > activity.read_at or now < self.copying_until
            return (
                not loading and activity.hit_at > self._mode_since and now > self._mode_since + LOAD_SECONDS
            )
        if frame.opcode in framing.LOOKUP_OPCODES:
            return True
        return frame.opcode in framing.WRITE_OPCODES and framing.begins_layerwise_copy(
            frame.opcode, frame.raw
        )

    def _adopt_requests(self, now: float) -> list[Action]:
        """Takes over the requests that the client's previous link held; their time runs on."""
        if not self.client.carried_requests or self.state not in (LinkState.RELAY, LinkState.ORPHAN):
            return []
        carried = self.client.carried_requests
        self.client.carried_requests = []
        for request in carried + self._flight.release():
            self._flight.hold(*request)
        return self.set_mode(self._mode, now)

    def _hold(self, frame: Frame, keys: int, now: float) -> list[Action]:
        self._flight.hold(frame, keys, now)
        return []

    def _forward(self, frame: Frame, keys: int, now: float) -> list[Action]:
        if not self._has_server:
            if self.state is LinkState.HOLDING:
                return self._hold(frame, keys, now)
            return [self._synthetic(miss(frame, keys))]
        if self.silent and frame.opcode in URGENT_OPCODES:
            answer = self._synthetic(miss(frame, keys))
            finishes = frame.opcode == _BATCH_UPDATE or framing.finished_keys(frame.opcode, frame.raw)
            if finishes and self._flight.give_up(frame.sequence, frame.opcode):
                return [SendServer(frame.raw), answer]  # it ends what the server has begun
            return [answer]
        self._accounting.record(FORWARDED, frame.raw, now)
        return [SendServer(frame.raw)]

    def _server_frame(self, frame: Frame, now: float) -> list[Action]:
        if self._abandoned and self._flight.pop_abandoned(frame.sequence, frame.opcode):
            return []
        self._accounting.record(SERVER_TO_CLIENT, frame.raw, now)
        return [self._to_client(self.client.harmless(frame.raw))] if self.open else []

    def _go_plain(self, reason: str, now: float) -> list[Action]:
        self.plain_reason = reason
        if self.state is not LinkState.RELAY or self._mode in (Mode.RECOVER, Mode.HOLD):
            return [*self.client_lost()]
        self._enter(LinkState.PLAIN, now)
        self.in_flight.clear()
        actions = self.resume_replication()
        actions += [SendServer(frame.raw) for frame, _, _ in self._flight.release()]
        if self._from_client.rest:
            actions.append(SendServer(self._from_client.rest))
        if self._from_server.rest:
            actions.append(SendClient(self._from_server.rest))
        return actions

    # -- synthetic answers -----------------------------------------------------------------------

    def _notice_silence(self, now: float) -> list[Action]:
        quiet = now - max(self._server_spoke_at, self._accounting.activity.busy_since)
        if not (self.in_flight or self.silent) or quiet <= self._times.silence:
            return []
        if quiet > self._times.registration_silence:
            return self.server_lost(now)
        if not self._flight.urgent:
            return []
        self.silent = True
        return self._send_answers(self._flight.give_up_calls())

    def _fill_gaps(self, now: float) -> list[Action]:
        """Wakes callers whose requests never got out, see ``SequenceTracker``."""
        client = self.client
        if not client.identity.is_process or not self.open or self.state is LinkState.PLAIN:
            return []
        numbers = client.numbers.take_missing(now - self._times.missing)
        if not self._guessed and now - self._created_at > self._times.guess_after:
            self._guessed = True
            # A request on this link would have shown the lost numbers as a gap.
            if self._client_spoke_at <= self._created_at:
                numbers += client.numbers.next_ones()  # perhaps quiet because its only thread is stuck
        if not numbers:
            return []
        return [self._to_client(b"".join(framing.wake_up(number) for number in numbers))]

    def _leave(self, now: float) -> list[Action]:
        """FIN, and the answers with it or on the client's next link."""
        self.client.detach(self)
        if not self._carries_answers:
            actions = self._send_answers(self._flight.take_answers())
        else:
            actions = []
            if self._mode is Mode.HOLD and self._flight.held:
                self.client.carried_requests += self._flight.release()
                self.client.carried_since = now
            for answer in self._flight.take_answers():
                self.client.carry(answer, now)
        actions.append(FinishClient())
        if self._has_server:
            actions.append(DropServer())
            self._has_server = False
        self._enter(LinkState.LEFT, now)
        return actions

    def _send_answers(self, answers: list[bytes]) -> list[Action]:
        self.client.counters.synthetic_answers += len(answers)
        return [self._to_client(b"".join(map(self.client.harmless, answers)))] if answers else []

    def _expire_held(self, now: float, early: float = 0.0) -> list[Action]:
        held = self._flight.held
        if not held or now - held[0][2] < self._times.hold - early:
            return []
        # No FIN before its next call is held: a client that is reconnecting fails every call at once.
        self._client_spoke_at = now + self._times.next_call
        return [self._synthetic(miss(frame, keys)) for frame, keys, _ in self._flight.release()]

    def _synthetic(self, answer: bytes) -> Action:
        self.client.counters.synthetic_answers += 1
        return self._to_client(self.client.harmless(answer))

    def _to_client(self, data: bytes) -> SendClient:
        self._bytes.bytes_to_client += len(data)
        return SendClient(data)

    def _enter(self, state: LinkState, now: float) -> None:
        self.state = state
        self._entered_at = now
