"""One client connection on the meta port as a state machine. No I/O, no clock: events in, actions out.

States::

    RELAY --server lost--> ORPHAN --cut--> LEAVING --quiet--> LEFT --client gone--> CLOSED
      |                                       |                ^
      +--cut--> LEAVING                       +--forced--> HOLDING (answers withheld)
      +--framing not understood--> PLAIN (bytes pass unchanged)

The *server* is the MetaService. A *miss* is an answer that the endpoint makes up, so that the engine computes instead.
A *held* request waits in the endpoint. A *carried* answer or request moves to the client's next link.

**The server is silent.** If it sends nothing for a while with data requests in flight, those and new ones get misses.
When it speaks again, relaying goes on and its late answers are dropped. The connection is given up only after a long
silence, because the others may not take back a pool holder that has lost it (measured; see ``peers.hop``).

**Loads wait.** An engine that was told of a hit may fail, or compute with wrong KV, if the load misses. So unless the
client is known to recompute, a load gets no miss while this server or its planned successor may answer, up to a deadline.

**The server is lost.** The link becomes an ORPHAN. It keeps its client and answers with misses, so no caller blocks.

**The link is cut.** A FIN sends the client to the next server: it dials and registers again within milliseconds.
The FIN races with the client's threads. One that begins a call at that moment may take a sequence number for a request
that never gets out, and then waits 60 s (seen in 3 of 4 runs with four busy threads). So a cut has these steps:

1. LEAVING waits until the client is quiet.
2. If it never is, HOLDING holds its requests until all of its threads wait. A thread that waits begins no call.
3. The FIN is sent. The answers are carried, since they would wake the threads at the very moment of the FIN.
4. LEFT reads the requests that crossed the FIN, and carries their answers too (``ClientProcess.carry``).
5. The next link wakes the callers whose numbers have never arrived (``SequenceTracker``).

**The client is layer-wise.** A cut takes two more precautions:

- A save or load copies for a whole forward pass without a frame. An ORPHAN is not cut meanwhile, since the end
  of the copy would fail while the client has no link.
- Step 5 can only answer with an error, since the kind of the request is unknown, and that ends a layer-wise engine.
  So if a lookup is likely to come, the FIN waits until it is held. A stopping endpoint does the same, and leaves the
  answer to its successor in the state file.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container

from kvtierd.endpoint.clients import ClientProcess
from kvtierd.endpoint.relay.accounting import (
    CLIENT_TO_SERVER,
    FORWARDED,
    RECEIVED,
    SERVER_TO_CLIENT,
    FrameAccounting,
    LinkActivity,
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
from kvtierd.memcache.framing import OPCODE_AT, Frame, Opcode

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
        self.process = client.with_rank(client.rank)  # differs if processes share the client's address
        self.state = LinkState.RELAY if connected else LinkState.ORPHAN
        self.plain_reason = ""
        self.silent = False  # the server has said nothing for too long
        self.saves_paused = False  # they get misses; see ``gate.lost_leases``
        self._accounting = FrameAccounting(client, now)
        # Shortcuts for the hot path. Reading ``client.counters`` or ``_requests`` ends the accounting's batch,
        # which is needless for byte counts and abandoned requests: no batch changes them.
        self._byte_counters = client.counters
        self._abandoned = self._requests.abandoned
        self._client_decoder = framing.FrameDecoder()
        self._server_decoder = framing.FrameDecoder()
        self._mode = mode
        self._mode_since = now
        self._times = times
        self._server_spoke_at = now
        self._client_spoke_at = now
        self._state_since = now
        # Carried answers wait until then after the handshake; None once that time has passed.
        self._settles_at: float | None = now + times.settle
        self._has_server = connected
        self._carried_answers: list[bytes] = []
        self._unverified_answers: list[Frame] = []  # to loads; they wait while the ranks are stale
        self._gave_up_at = -math.inf  # when a held load was last overdue
        self._shutdown_at: float | None = None
        self._cut_due = False  # as soon as the client's layer-wise copy or its failed replay has ended
        self._stays_until = -math.inf
        self._replication_replies: list[bytes] | None = None  # a list while they are delayed
        self._created_at = now
        self._diverted_opcodes: Container[int] = ()
        self._divert: Callable[[bytes], None] = lambda _frame: None
        self._must_parse = False
        # If the last request before a FIN was lost, no gap shows it, and its number must be guessed once.
        # That needs an earlier link, and numbers that come from a single process.
        self._guess_due = client.identity.is_process and bool(client.numbers.next_ones())
        self._note_planned_pause(now)

    @classmethod
    def plain(cls, client: ClientProcess, now: float, times: LinkTimes, reason: str) -> Link:
        """A connection whose handshake is not ours: bytes pass unchanged from the start."""
        link = cls(client, Mode.SERVE, now, times)
        link.state = LinkState.PLAIN
        link.plain_reason = reason
        return link

    def divert(self, opcodes: Container[int], divert: Callable[[bytes], None], *, must_parse: bool) -> None:
        """Hands these frames of the server to ``divert``. The link ignores them until they come to ``server_frame``.

        ``must_parse``: none may slip through, so the link closes instead of becoming PLAIN.
        """
        self._diverted_opcodes = opcodes
        self._divert = divert
        self._must_parse = must_parse

    # -- what the shell may ask ------------------------------------------------------------------

    def tick_in_seconds(self, now: float) -> float:
        """How long the next ``tick`` can wait; infinite if nothing depends on time."""
        times = self._times
        if self.state in (LinkState.LEAVING, LinkState.HOLDING):
            return times.fast_tick
        if self.state is LinkState.PLAIN:
            return math.inf
        awaits_timeout = self.pending or self.state is LinkState.LEFT or self._cut_due or self._guess_due
        seconds = times.tick if awaits_timeout or self._mode in (Mode.QUIESCE, Mode.HOLD) else math.inf
        if self._settles_at is not None:
            seconds = min(seconds, self._settles_at - now)
        if held := self._requests.held:
            _, _, held_since = held[0]
            seconds = min(seconds, held_since + times.hold - now)
        return seconds

    @property
    def pending(self) -> bool:
        """Something waits for an answer."""
        has_gaps = self.client.identity.is_process and self.client.numbers.gaps
        return bool(self._requests or self.client.carried_requests) or self.silent or has_gaps

    @property
    def copying_until(self) -> float:
        """Until when at the latest a save or load goes on; in the past if there is none."""
        return self._accounting.activity.copies.until()

    @property
    def layerwise_until(self) -> float:
        """Like ``copying_until``, for layer-wise saves and loads."""
        return self._accounting.activity.copies.until(only_layerwise=True)

    @property
    def activity(self) -> LinkActivity:
        """What its frames say about the work under way. Up to date until the next frame."""
        return self._accounting.activity

    def has_waiting_load(self, now: float) -> bool:
        """Whether a load has waited for longer than other calls may."""
        return now - self._requests.oldest_load_at > self._times.silence

    @property
    def registered(self) -> bool:
        """The server has all of the client's blobs."""
        last_request = self._accounting.activity.last_register
        return self._has_server and last_request is not None and last_request not in self.in_flight

    @property
    def owes_replication(self) -> bool:
        """The client has not answered a change of its list of keys."""
        return any(opcode == Opcode.REPLICATE for _, opcode in self._accounting.activity.server_requests)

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
        return self._requests.in_flight

    @property
    def congested(self) -> bool:
        """Whether too many requests are pending, so that reading from the client must pause."""
        return not self._transparent() and self._requests.over_limit

    @property
    def open(self) -> bool:
        """The client may still be sent something."""
        return self.state not in (LinkState.LEFT, LinkState.CLOSED)

    @property
    def _requests(self) -> InFlightRequests:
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
        if self.silent or self.saves_paused:
            return False
        return not (self._abandoned or self._accounting.near_limit or self.process.ranks_stale)

    # -- events ----------------------------------------------------------------------------------

    def pass_to_server(self, data: bytes, now: float, send: Callable[[bytes], None]) -> bool:
        """The hot path of ``client_data``: sends a single frame at once, without making actions.

        Returns whether it took the data. If not, the caller must give it to ``client_data``.
        """
        frame = self._client_decoder.feed_single(data) if self._transparent() else None
        if frame is None:
            return False
        if frame:  # empty while the decoder waits for the rest
            send(frame)
            self._accounting.record(CLIENT_TO_SERVER, frame, now)
        self._byte_counters.bytes_from_client += len(data)
        self._client_spoke_at = now
        return True

    def pass_to_client(self, data: bytes, now: float, send: Callable[[bytes], None]) -> bool:
        """The hot path of ``server_data``; see ``pass_to_server``."""
        frame = self._server_decoder.feed_single(data) if self._transparent() else None
        if frame is None:
            return False
        if frame and frame[OPCODE_AT] in self._diverted_opcodes:
            self._divert(frame)
        elif frame:  # empty while the decoder waits for the rest
            may_end_save = frame[OPCODE_AT] == _BATCH_UPDATE
            send(self.client.harmless(frame) if may_end_save else frame)
            self._accounting.record(SERVER_TO_CLIENT, frame, now)
            self._byte_counters.bytes_to_client += len(frame)
        self._server_spoke_at = now
        return True

    def client_data(self, data: bytes, now: float) -> list[Action]:
        """Handles bytes from the client, in any state and mode."""
        self._byte_counters.bytes_from_client += len(data)
        if self.state is LinkState.PLAIN:
            return [SendServer(data)]
        if self.state is LinkState.CLOSED:
            return []
        self._client_spoke_at = now
        return self._decode(self._client_decoder, data, self._handle_client_frame, now)

    def server_data(self, data: bytes, now: float) -> list[Action]:
        """Handles bytes from the server, in any state and mode. They end a silence."""
        if not self._has_server:
            return []
        self._server_spoke_at = now
        self.silent = False
        if self.state is LinkState.PLAIN:
            self._byte_counters.bytes_to_client += len(data)
            return [SendClient(data)]
        return self._decode(self._server_decoder, data, self._divert_or_handle, now)

    def server_frame(self, raw: bytes, now: float) -> list[Action]:
        """Handles a frame that was diverted, or was made up in the server's name."""
        if not self._has_server:
            return []
        self._server_spoke_at = now
        self.silent = False
        _, opcode, _, sequence, _ = framing.HEADER.unpack_from(raw)
        return self._handle_server_frame(Frame(opcode, sequence, raw), now)

    def client_lost(self) -> list[Action]:
        """Handles the loss of the client.

        The MetaService's pending requests to it are answered with errors. Otherwise the MetaService waits 60 s for
        each, misses the disconnect and hangs.
        """
        if self.state is LinkState.CLOSED:
            return []
        was_plain = self.state is LinkState.PLAIN
        self._enter(LinkState.CLOSED, self._state_since)
        self.client.detach(self)
        actions = self.resume_replication()
        if self._has_server:
            unanswered = frozenset(self._accounting.activity.server_requests)
            retire = RetireServer(self._server_decoder.rest, unanswered, self._requests.awaited)
            actions.append(DropServer() if was_plain else retire)
        self._requests.forget()
        self._has_server = False
        return [*actions, CloseClient()]

    def server_lost(self, now: float) -> list[Action]:
        """The MetaService closed the connection, or it broke."""
        if not self._has_server:
            return []
        if self.client.provider and not self.registered:
            # MemCache's client ignores a link that breaks while it still handles the last break, and never dials again.
            self._stays_until = now + self._times.failed_replay
        self._has_server = False
        self.silent = False
        if self.state is LinkState.PLAIN:
            self._enter(LinkState.CLOSED, now)
            return [DropServer(), CloseClient()]
        if self.state is LinkState.HOLDING:
            return [DropServer()]  # a caller that is woken now would begin its next call as the FIN arrives
        if self.state is LinkState.RELAY:
            self._enter(LinkState.ORPHAN, now)
        # In a switchover, held requests wait for the next server. They are set aside while the rest get misses.
        still_held = self._requests.release() if self._mode is Mode.HOLD else []
        answers = self._send_answers(self._requests.take_answers())
        for request in still_held:
            self._requests.hold(*request)
        answers += self._review_held_loads(now)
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
        keeps_connection = self.client.left and not shutdown
        is_busy = now < max(self.layerwise_until, self._stays_until)
        if self.state is LinkState.ORPHAN and not shutdown and is_busy:
            self._cut_due = True
        elif self.state in (LinkState.RELAY, LinkState.ORPHAN) and not keeps_connection:
            self._enter(LinkState.LEAVING, now)
        return []

    def set_mode(self, mode: Mode, now: float) -> list[Action]:
        """The endpoint changed its mode: held requests go on or are answered."""
        if self._mode is Mode.HOLD and self.state in (LinkState.LEAVING, LinkState.HOLDING):
            return []  # the next link applies the mode
        self._mode = mode
        self._mode_since = now
        self._note_planned_pause(now)
        if self.state is LinkState.PLAIN and mode in (Mode.RECOVER, Mode.HOLD):
            return self.cut(now)  # what is not understood cannot be filtered
        if mode in (Mode.QUIESCE, Mode.HOLD) or self.state is not LinkState.RELAY:
            return []
        actions = self._review_held_loads(now)
        for frame, key_count, _ in self._requests.release():
            actions += self._handle_data_request(frame, key_count, now)
        return actions

    def delay_replication(self) -> None:
        """Withholds the client's replies to REPLICATE until ``resume_replication``."""
        if self._replication_replies is None:
            self._replication_replies = []

    def resume_replication(self) -> list[Action]:
        """Sends the replies that ``delay_replication`` has withheld."""
        replies = self._replication_replies
        self._replication_replies = None
        if not replies or not self._has_server:
            return []
        return [SendServer(reply) for reply in replies]

    def deliver(self, answer: bytes) -> list[Action]:
        """A carried answer for this process: sent when the client has settled."""
        if self._settles_at is not None:
            self._carried_answers.append(answer)
            if answer:
                self._guess_due = False  # the caller's next request will show what else was lost
            return []
        return [self._to_client(answer)] if self.open else []

    def tick(self, now: float) -> list[Action]:
        """Does what has become due with time; see ``tick_in_seconds``."""
        actions: list[Action] = []
        if self._settles_at is not None and now >= self._settles_at:
            actions += self._settle()
        if self._settles_at is None:
            actions += self._adopt_requests(
                now
            )  # at every tick, since a load may cross the last link's FIN late
        actions += self._wake_lost_callers(now)
        actions += self._review_loads_in_flight(now)
        actions += self._review_held_loads(now)
        seconds_in_state = now - self._state_since
        match self.state:
            case LinkState.RELAY:
                actions += self._notice_silence(now)
                actions += self._expire_held(now)
            case LinkState.ORPHAN:
                actions += self._expire_held(now)
                if self._cut_due:
                    actions += self.cut(now)
            case LinkState.LEAVING:
                actions += self._leave_if_quiet(now)
            case LinkState.HOLDING if seconds_in_state >= self._times.withhold:
                awaits_change = self.owes_replication and seconds_in_state < self._times.last_change
                if not self._awaits_load and not awaits_change:
                    actions += self._leave(now)
            case LinkState.LEFT if seconds_in_state >= self._times.linger:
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
        """Handles each frame that the data completes, and stops parsing at one that is not understood."""
        actions: list[Action] = []
        try:
            for frame in decoder.feed(data):
                actions += handle(frame, now)
            if actions and decoder.pending_bytes:
                decoder.feed(b"")  # raises if what follows the good frames is refused
        except framing.FramingError as error:
            actions += self._go_plain(str(error), now)
        return actions

    def _handle_client_frame(self, frame: Frame, now: float) -> list[Action]:
        """Handles a request of the client, or its answer to a request of the server."""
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
        key_count = framing.key_count(frame.opcode, frame.raw)
        if self.state is LinkState.LEFT:
            if self._carries_loads and self._is_protected_load(frame, now):
                self._carry_requests([(frame, key_count, now)], now)
            else:
                self.client.carry(miss(frame, key_count), now)
            return []
        # A request that finishes a copy passes in every mode, as does all that is not about data.
        if frame.opcode in framing.DATA_OPCODES and not framing.finished_keys(frame.opcode, frame.raw):
            return self._handle_data_request(frame, key_count, now)
        return self._forward(frame, key_count, now)

    def _handle_data_request(self, frame: Frame, key_count: int, now: float) -> list[Action]:
        """Holds a lookup, read or write, forwards it, or answers it with a miss, as state and mode demand."""
        if self.state is LinkState.LEAVING and self._carries_answers:
            orphan_looks_up = frame.opcode == _BATCH_QUERY and not self._has_server
            if orphan_looks_up or self._shutdown_at is not None:
                # This is the call that ``_expects_call`` waited for: the FIN is safe while it is held.
                self._enter(LinkState.HOLDING, now)
        mode_holds = self._mode is Mode.HOLD or (self._mode is Mode.QUIESCE and self._has_server)
        if mode_holds or self.state is LinkState.HOLDING:
            return self._hold(frame, key_count, now)
        is_paused_save = self.saves_paused and frame.opcode in framing.WRITE_OPCODES
        if is_paused_save or (self._mode is Mode.DRAIN and self._begins_work(frame, now)):
            return [self._send_answer(miss(frame, key_count))]
        if self._relays_data:
            return self._forward(frame, key_count, now)
        if self._is_protected_load(frame, now) and self._server_may_answer(now):
            return self._hold(frame, key_count, now)
        return [self._send_answer(miss(frame, key_count))]

    @property
    def _relays_data(self) -> bool:
        return self._has_server and self._mode in (Mode.SERVE, Mode.DRAIN) and not self.process.ranks_stale

    def _begins_work(self, frame: Frame, now: float) -> bool:
        """Whether a request leads to a new load or layer-wise save.

        BATCH_QUERY is both the lookup of a layer-wise scheduler and a part of its worker's load, and an engine with
        one rank has both in one process. So a client with a rank may go on until it is between two loads.
        """
        if frame.opcode == _BATCH_QUERY and self.client.has_rank:
            activity = self._accounting.activity
            loading = activity.hit_at > activity.read_at or now < self.layerwise_until
            hit_during_drain = activity.hit_at > self._mode_since
            earlier_hits_had_time = now > self._mode_since + LOAD_SECONDS
            return not loading and hit_during_drain and earlier_hits_had_time
        if frame.opcode in framing.LOOKUP_OPCODES:
            return True
        is_write = frame.opcode in framing.WRITE_OPCODES
        return is_write and framing.begins_layerwise_copy(frame.opcode, frame.raw)

    def _hold(self, frame: Frame, key_count: int, now: float) -> list[Action]:
        if self._is_protected_load(frame, now):
            self._requests.hold_load(frame, key_count, now)
        else:
            self._requests.hold(frame, key_count, now)
        return []

    def _forward(self, frame: Frame, key_count: int, now: float) -> list[Action]:
        """Sends a request to the server, or stands in for a server that is lost or silent."""
        if not self._has_server:
            if self.state is LinkState.HOLDING:
                return self._hold(frame, key_count, now)
            return [self._send_answer(miss(frame, key_count))]
        if self.silent and frame.opcode in URGENT_OPCODES and not self._waits_out_silence(frame):
            answer = self._send_answer(miss(frame, key_count))
            finishes = frame.opcode == _BATCH_UPDATE or framing.finished_keys(frame.opcode, frame.raw)
            if finishes and self._requests.give_up(frame.sequence, frame.opcode):
                return [SendServer(frame.raw), answer]  # it ends what the server has begun
            return [answer]
        self._accounting.record(FORWARDED, frame.raw, now)
        return [SendServer(frame.raw)]

    def _divert_or_handle(self, frame: Frame, now: float) -> list[Action]:
        if frame.opcode not in self._diverted_opcodes:
            return self._handle_server_frame(frame, now)
        self._divert(frame.raw)
        return []

    def _handle_server_frame(self, frame: Frame, now: float) -> list[Action]:
        """Passes a frame to the client, unless it answers a request that has had its miss already."""
        if self._abandoned and self._requests.pop_abandoned(frame.sequence, frame.opcode):
            return []
        if frame.opcode == Opcode.REPLICATE and self.state is LinkState.HOLDING:
            # Or a busy provider would always owe an answer at the FIN.
            return [SendServer(framing.error_answer(frame.opcode, frame.sequence, 0))]
        # A provider may have been replaced while the load waited. The client would copy from its old memory.
        unverified = self.process.ranks_stale and self._loads_wait
        if unverified and (frame.sequence, frame.opcode) in self._requests.loads:
            self._unverified_answers.append(frame)
            return []
        self._accounting.record(SERVER_TO_CLIENT, frame.raw, now)
        return [self._to_client(self.client.harmless(frame.raw))] if self.open else []

    def _go_plain(self, reason: str, now: float) -> list[Action]:
        """Stops parsing and passes on what is buffered. Closes the link if bytes may not pass unfiltered now."""
        self.plain_reason = reason
        if self._must_parse or self.state is not LinkState.RELAY or self._mode in (Mode.RECOVER, Mode.HOLD):
            return self.client_lost()
        self._enter(LinkState.PLAIN, now)
        self.in_flight.clear()
        self._requests.loads.clear()
        actions = self.resume_replication()
        held = self._requests.release_loads() + self._requests.release()
        actions += [SendServer(frame.raw) for frame, _, _ in held]
        if self._client_decoder.rest:
            actions.append(SendServer(self._client_decoder.rest))
        if self._server_decoder.rest:
            actions.append(SendClient(self._server_decoder.rest))
        return actions

    # -- loads that wait -------------------------------------------------------------------------

    @property
    def _loads_wait(self) -> bool:
        """Whether this client's loads wait for the server. None will ever answer a fenced client."""
        return not (self.client.recomputes or self.client.fenced) and self._shutdown_at is None

    @property
    def _awaits_load(self) -> bool:
        """Whether dropping the server would fail a load that may still succeed."""
        return self._has_server and self._loads_wait and bool(self._requests.loads)

    @property
    def _carries_loads(self) -> bool:
        return self.client.identity.is_process and self._loads_wait

    def _waits_out_silence(self, frame: Frame) -> bool:
        has_rank = bool(self.client.has_rank)
        return self._loads_wait and framing.is_part_of_load(frame.opcode, frame.raw, has_rank=has_rank)

    def _is_protected_load(self, frame: Frame, now: float) -> bool:
        """Whether a request that cannot be forwarded is held as a load."""
        if frame.opcode == _BATCH_QUERY and now < self.client.planned_pause_until:
            return False  # the drain has ended between two loads, so this is a lookup; see ``_begins_work``
        # The end of a copy means something only to the server that has granted it.
        return self._waits_out_silence(frame) and not framing.finishes_read(frame.opcode, frame.raw)

    def _server_may_answer(self, now: float) -> bool:
        """Whether a load can still succeed: not after a crash, nor under a master that was deposed."""
        has_waited_in_vain = self._gave_up_at > self._accounting.activity.read_at
        if has_waited_in_vain:
            return False  # ranks can stay stale for good, and each load would then wait in full
        if self._has_server and self._mode is not Mode.RECOVER:
            return self._loads_wait
        return self._carries_loads and now < self.client.planned_pause_until

    def _note_planned_pause(self, now: float) -> None:
        """The pause outlasts its mode and this link, since a slow switchover ends like a recovery."""
        if self._mode in (Mode.QUIESCE, Mode.HOLD):
            self.client.planned_pause_until = now + self._times.load_wait
        elif self._mode is not Mode.RECOVER and self._has_server:
            self.client.planned_pause_until = -math.inf

    def _review_held_loads(self, now: float) -> list[Action]:
        """Forwards each held load, keeps it, or gives it up."""
        if self.state not in (LinkState.RELAY, LinkState.ORPHAN):
            return []  # ``_leave`` passes them to the next link
        actions: list[Action] = []
        for frame, key_count, since in self._requests.release_loads():
            overdue = now >= since + self._times.load_wait
            if self._relays_data:
                actions += self._forward(frame, key_count, now)
            elif self._server_may_answer(now) and not overdue:
                self._requests.hold_load(frame, key_count, since)
            else:
                pause_is_overdue = since < self.client.planned_pause_until <= now
                if overdue or pause_is_overdue:
                    self.client.counters.overdue_loads += 1
                    self._gave_up_at = now
                actions.append(self._send_answer(miss(frame, key_count)))
        return actions

    def _review_loads_in_flight(self, now: float) -> list[Action]:
        """Passes on the answers that have waited for the ranks, and gives up the loads that are overdue."""
        if not self._has_server:
            return []
        actions: list[Action] = []
        if self._unverified_answers and not self.process.ranks_stale:
            self.silent = False
            self._server_spoke_at = now
            while self._unverified_answers:
                actions += self._handle_server_frame(self._unverified_answers.pop(0), now)
        misses = self._requests.give_up_loads(sent_before=now - self._times.load_wait)
        self.client.counters.overdue_loads += len(misses)
        return actions + self._send_answers(misses)

    # -- sending the client to its next link -------------------------------------------------------

    def _leave_if_quiet(self, now: float) -> list[Action]:
        """Sends the FIN if the client is quiet, or begins HOLDING if that takes too long."""
        if self._expects_call(now):
            self._state_since = now  # this wait does not count towards ``force_after``
            return []
        actions: list[Action] = []
        if self._mode is Mode.HOLD:
            # What would expire between two links is answered now. That moves ``_client_spoke_at``.
            actions += self._expire_held(now, early_seconds=self._times.reconnect)
            quiet_since = self._client_spoke_at
        else:
            quiet_since = max(self._client_spoke_at, self._state_since)
        is_idle = not self.in_flight and not self.owes_replication
        if is_idle and now - quiet_since >= self._times.quiet_gap:
            actions += self._leave(now)
        elif now - self._state_since >= self._times.force_after:
            self._enter(LinkState.HOLDING, now)
        return actions

    def _expects_call(self, now: float) -> bool:
        """Whether the FIN should wait for the next call of a layer-wise client.

        A cut waits only if the client has looked up keys a moment ago, and not yet since.
        """
        if self._mode is Mode.HOLD or not self._carries_answers:
            return False
        if self._shutdown_at is not None:
            return now < self._shutdown_at + self._times.last_call and not self.client.left
        queried_at = self._accounting.activity.queried_at
        queried_recently = queried_at > now - self._times.next_query
        queried_while_leaving = queried_at > self._state_since
        return queried_recently and not queried_while_leaving

    def _leave(self, now: float) -> list[Action]:
        """Sends the FIN. Pending requests get their misses just before it, or on the client's next link."""
        self.client.detach(self)
        if self._carries_loads:
            self._carry_requests(self._requests.release_loads(), now)
        else:
            for load in self._requests.release_loads():
                self._requests.hold(*load)  # to be answered with the others
        if not self._carries_answers:
            actions = self._send_answers(self._requests.take_answers())
        else:
            actions = []
            if self._mode is Mode.HOLD:
                self._carry_requests(self._requests.release(), now)
            for answer in self._requests.take_answers():
                self.client.carry(answer, now)
        actions.append(FinishClient())
        if self._has_server:
            actions.append(DropServer())
            self._has_server = False
        self._enter(LinkState.LEFT, now)
        return actions

    def _carry_requests(self, requests: list[tuple[Frame, int, float]], now: float) -> None:
        self.client.carried_requests += requests
        if requests and self.client.deliver is None:
            self.client.carried_since = now

    # -- continuing the client's previous link -----------------------------------------------------

    def _settle(self) -> list[Action]:
        """Sends the carried answers, once, just after the handshake."""
        self._settles_at = None
        actions: list[Action] = []
        if self._carried_answers and self.open:
            actions.append(self._to_client(b"".join(self._carried_answers)))
        self._carried_answers.clear()
        return actions

    def _adopt_requests(self, now: float) -> list[Action]:
        """Takes over the requests that the client's previous link held; their time runs on."""
        if not self.client.carried_requests or self.state not in (LinkState.RELAY, LinkState.ORPHAN):
            return []
        carried = self.client.carried_requests
        self.client.carried_requests = []
        for request in carried + self._requests.release():
            self._hold(*request)
        return self.set_mode(self._mode, now)  # lets them go on, unless the mode still holds them

    def _wake_lost_callers(self, now: float) -> list[Action]:
        """Wakes callers whose requests never got out, see ``SequenceTracker``."""
        client = self.client
        if not client.identity.is_process or not self.open or self.state is LinkState.PLAIN:
            return []
        numbers = client.numbers.take_missing(now - self._times.missing)
        if self._guess_due and now - self._created_at > self._times.guess_after:
            self._guess_due = False
            # A request on this link would have shown the lost numbers as a gap.
            if self._client_spoke_at <= self._created_at:
                numbers += client.numbers.next_ones()  # perhaps quiet because its only thread is stuck
        if not numbers:
            return []
        return [self._to_client(b"".join(framing.wake_up(number) for number in numbers))]

    # -- synthetic answers -----------------------------------------------------------------------

    def _notice_silence(self, now: float) -> list[Action]:
        """Gives up the data requests after a short silence of the server, and the server after a long one."""
        silent_seconds = now - max(self._server_spoke_at, self._accounting.activity.busy_since)
        owes_answers = self.in_flight or self.silent
        if not owes_answers or silent_seconds <= self._times.silence:
            return []
        if silent_seconds > self._times.registration_silence and not self._awaits_load:
            return self.server_lost(now)
        if not self._requests.urgent:
            return []
        self.silent = True
        return self._send_answers(self._requests.give_up_calls(keep_loads=self._loads_wait))

    def _send_answers(self, answers: list[bytes]) -> list[Action]:
        self.client.counters.synthetic_answers += len(answers)
        if not answers:
            return []
        data = b"".join(map(self.client.harmless, answers))
        return [self._to_client(data)]

    def _expire_held(self, now: float, early_seconds: float = 0.0) -> list[Action]:
        """Answers all held requests with misses once the oldest has waited long enough."""
        held = self._requests.held
        if not held:
            return []
        _, _, held_since = held[0]
        if now - held_since < self._times.hold - early_seconds:
            return []
        # The misses wake callers, and a client that is reconnecting fails their next calls at once. So the
        # client counts as speaking for a little longer, which delays the FIN until its next call is held.
        self._client_spoke_at = now + self._times.next_call
        return [self._send_answer(miss(frame, key_count)) for frame, key_count, _ in self._requests.release()]

    def _send_answer(self, answer: bytes) -> Action:
        self.client.counters.synthetic_answers += 1
        return self._to_client(self.client.harmless(answer))

    def _to_client(self, data: bytes) -> SendClient:
        self._byte_counters.bytes_to_client += len(data)
        return SendClient(data)

    def _enter(self, state: LinkState, now: float) -> None:
        self.state = state
        self._state_since = now
