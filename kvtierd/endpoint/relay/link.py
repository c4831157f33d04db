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

**The server is lost.** The link becomes an ORPHAN. It keeps its client and answers with misses, so no caller blocks.

**The client's SSD stalls.** A provider copies blocks to its SSD before it answers a change of its list. Without the reuse
gate, only the server's lease keeps their memory from the next save, so the answer is timed; see ``ungated_change_at``.

``routing`` decides what happens to each request, and which loads wait. ``reconnect`` has the steps of a cut.
"""

import math
from collections.abc import Callable, Container

from kvtierd.endpoint.clients import ClientProcess
from kvtierd.endpoint.gate.list_status import ListStatus
from kvtierd.endpoint.relay import reconnect, routing
from kvtierd.endpoint.relay.accounting import (
    CLIENT_TO_SERVER,
    RECEIVED,
    SERVER_TO_CLIENT,
)
from kvtierd.endpoint.relay.actions import (
    Action,
    CloseClient,
    DropServer,
    LinkState,
    LinkTimes,
    Mode,
    RetireServer,
    SendClient,
    SendServer,
)
from kvtierd.endpoint.relay.in_flight import make_miss
from kvtierd.endpoint.relay.link_context import LinkContext
from kvtierd.memcache import framing
from kvtierd.memcache.framing import OPCODE_AT, Frame, Opcode

_BATCH_UPDATE = int(Opcode.BATCH_UPDATE)
_REPLICATE = int(Opcode.REPLICATE)
# Enum members are slow to look up.
_RELAY = LinkState.RELAY
_SERVE = Mode.SERVE
_GATED = ListStatus.GATED


class Link(LinkContext):
    """The state machine. Every event method returns the actions to carry out, in order.

    Args:
        client: the process, for its counters and carried answers.
        mode: the endpoint's mode; ``set_mode`` changes it.
        connected: the handshake with the server is done. False makes an ORPHAN from birth, which exists only to
            deliver carried answers while there is no MetaService.

    Attributes:
        ungated_change_at: When the client got the last change of its list; infinite if the gate guards that change.
    """

    def __init__(
        self, client: ClientProcess, mode: Mode, now: float, times: LinkTimes, *, connected: bool = True
    ) -> None:
        super().__init__(client, mode, now, times, connected=connected)
        self.plain_reason = ""
        self.ungated_change_at = math.inf
        self._rank = client.rank
        # For the hot path. Reading ``requests`` ends the accounting's batch, and no batch changes abandoned requests.
        self._abandoned = self.requests.abandoned
        self._client_decoder = framing.FrameDecoder()
        self._server_decoder = framing.FrameDecoder()
        # Carried answers wait until then after the handshake; None once that time has passed.
        self._settles_at: float | None = now + times.settle
        self._carried_answers: list[bytes] = []
        self._unverified_answers: list[Frame] = []  # to loads; they wait while the ranks are stale
        self._cut_due = False  # as soon as the client's layer-wise copy or its failed replay has ended
        self._cut_deferred_until = -math.inf
        self._replication_replies: list[bytes] | None = None  # a list while they are delayed
        self._created_at = now
        self._diverted_opcodes: Container[int] = ()
        self._divert: Callable[[bytes], None] = lambda _frame: None
        self._must_parse = False
        # If the last request before a FIN was lost, no gap shows it, and its number must be guessed once.
        # That needs an earlier link, and numbers that come from a single process.
        self._guess_due = client.identity.is_process and bool(client.sequence_tracker.guess_lost_numbers())
        routing.update_planned_pause(self, now)

    @classmethod
    def create_plain(cls, client: ClientProcess, now: float, times: LinkTimes, reason: str) -> Link:
        """Returns a link that passes bytes unchanged from the start, for a handshake that is not understood."""
        link = cls(client, Mode.SERVE, now, times)
        link.state = LinkState.PLAIN
        link.plain_reason = reason
        return link

    def divert(self, opcodes: Container[int], divert: Callable[[bytes], None], *, must_parse: bool) -> None:
        """Sets the opcodes of the server's frames that go to the callback ``divert`` from now on.

        The link ignores such a frame until it comes to ``on_diverted_frame``.

        ``must_parse``: none may slip through, so the link closes instead of becoming PLAIN.
        """
        self._diverted_opcodes = opcodes
        self._divert = divert
        self._must_parse = must_parse

    # -- what the shell may ask ------------------------------------------------------------------

    def tick_in_seconds(self, now: float) -> float:
        """Returns how long the next ``tick`` can wait; infinite if nothing depends on time."""
        times = self.times
        if self.state in (LinkState.LEAVING, LinkState.HOLDING):
            return times.fast_tick
        if self.state is LinkState.PLAIN:
            return math.inf
        awaits_timeout = (
            self.has_pending_work or self.state is LinkState.LEFT or self._cut_due or self._guess_due
        )
        seconds = times.tick if awaits_timeout or self.mode in (Mode.QUIESCE, Mode.HOLD) else math.inf
        if self._settles_at is not None:
            seconds = min(seconds, self._settles_at - now)
        if held := self.requests.held:
            _, _, held_since = held[0]
            seconds = min(seconds, held_since + times.hold - now)
        return seconds

    @property
    def has_delayed_reply(self) -> bool:
        """Whether the server waits for a reply that ``delay_replication`` withholds."""
        return bool(self._replication_replies)

    def owes_ungated_change(self, given_before: float) -> bool:
        """Returns whether the client has yet to answer a change from before that time, which no gate guards."""
        if self.ungated_change_at < given_before and not self.owes_replication:
            self.ungated_change_at = math.inf  # so that the hot path asks no more
        return self.ungated_change_at < given_before

    @property
    def is_congested(self) -> bool:
        """Whether too many requests are pending, so that reading from the client must pause."""
        return not self._is_transparent() and self.requests.is_over_limit

    def _is_transparent(self) -> bool:
        """Returns whether every frame passes unchanged, whatever the frame and the open batch contain.

        That takes state RELAY, mode SERVE and room for more requests. Delayed replication, a silent server, paused
        saves, abandoned requests and stale ranks each give false.
        """
        if self.state is not _RELAY or self.mode is not _SERVE or self._replication_replies is not None:
            return False
        if self.silent or self.saves_paused:
            return False
        return not (self._abandoned or self.accounting.near_limit or self.process.ranks_stale)

    # -- events ----------------------------------------------------------------------------------

    def pass_to_server(self, data: bytes, now: float, send: Callable[[bytes], None]) -> bool:
        """Sends and records a single frame of the client at once, as the hot path of ``on_client_data``.

        Returns whether it took the data, which only a transparent link does. If not, the caller must give the data to
        ``on_client_data``.
        """
        frame = self._client_decoder.feed_single(data) if self._is_transparent() else None
        if frame is None:
            return False
        if frame:  # empty while the decoder waits for the rest
            send(frame)
            self.accounting.record(CLIENT_TO_SERVER, frame, now)
        self.byte_counters.bytes_from_client += len(data)
        self.client_spoke_at = now
        return True

    def pass_to_client(self, data: bytes, now: float, send: Callable[[bytes], None]) -> bool:
        """Sends or diverts a single frame of the server at once, as the hot path of ``on_server_data``.

        Returns whether it took the data, which only a transparent link does. If not, the caller must give the data to
        ``on_server_data``. Masks a failed layer-wise save.
        """
        frame = self._server_decoder.feed_single(data) if self._is_transparent() else None
        if frame is None:
            return False
        if frame and frame[OPCODE_AT] in self._diverted_opcodes:
            self._divert(frame)
        elif frame:  # empty while the decoder waits for the rest
            opcode = frame[OPCODE_AT]
            send(self.client.mask_failed_save(frame) if opcode == _BATCH_UPDATE else frame)
            if opcode == _REPLICATE:
                self._record_change(now)
            self.accounting.record(SERVER_TO_CLIENT, frame, now)
            self.byte_counters.bytes_to_client += len(frame)
        self.server_spoke_at = now
        return True

    def on_client_data(self, data: bytes, now: float) -> list[Action]:
        """Forwards, holds or answers each frame that the client's bytes complete, and returns the actions.

        A plain link forwards the bytes, and a closed link drops them. A frame that is not understood makes the link
        plain, or closes the link.
        """
        self.byte_counters.bytes_from_client += len(data)
        if self.state is LinkState.PLAIN:
            return [SendServer(data)]
        if self.state is LinkState.CLOSED:
            return []
        self.client_spoke_at = now
        return self._decode_and_handle(self._client_decoder, data, self._handle_client_frame, now)

    def on_server_data(self, data: bytes, now: float) -> list[Action]:
        """Ends a silence, and relays or diverts each frame that the server's bytes complete.

        A plain link relays the bytes, and a link without a server drops them. A frame that is not understood makes the
        link plain, or closes the link.
        """
        if not self.has_server:
            return []
        self.server_spoke_at = now
        self.silent = False
        if self.state is LinkState.PLAIN:
            self.byte_counters.bytes_to_client += len(data)
            return [SendClient(data)]
        return self._decode_and_handle(self._server_decoder, data, self._divert_or_handle, now)

    def on_diverted_frame(self, raw: bytes, now: float) -> list[Action]:
        """Relays a frame that was diverted, or was made up in the server's name, like any frame of the server.

        Ends a silence. Does nothing without a server.
        """
        if not self.has_server:
            return []
        self.server_spoke_at = now
        self.silent = False
        _, opcode, _, sequence, _ = framing.HEADER.unpack_from(raw)
        return self._handle_server_frame(Frame(opcode, sequence, raw), now)

    def on_client_lost(self) -> list[Action]:
        """Closes the link, forgets the client's requests, and returns the actions that close both sides.

        The MetaService's pending requests to the client are answered with errors. Otherwise it waits 60 s for
        each, misses the disconnect and hangs.
        """
        if self.state is LinkState.CLOSED:
            return []
        was_plain = self.state is LinkState.PLAIN
        self.enter_state(LinkState.CLOSED, self.state_since)
        self.client.detach_link(self)
        actions = self.resume_replication()
        if self.has_server:
            actions.append(DropServer() if was_plain else self._retire_server())
        self.requests.clear()
        self.has_server = False
        return [*actions, CloseClient()]

    def on_server_lost(self, now: float) -> list[Action]:
        """Drops the server and answers the pending requests with misses; a relaying link becomes an ORPHAN.

        A plain link closes. Requests that are held for a switchover or a FIN, and loads that may still succeed, wait
        on.
        """
        if not self.has_server:
            return []
        if self.client.provider and not self.is_registered:
            # MemCache's client ignores a link that breaks while it still handles the last break, and never dials again.
            self._cut_deferred_until = now + self.times.failed_replay
        self.has_server = False
        self.silent = False
        if self.state is LinkState.PLAIN:
            self.enter_state(LinkState.CLOSED, now)
            return [DropServer(), CloseClient()]
        if self.state is LinkState.HOLDING:
            return [DropServer()]  # a caller that is woken now would begin its next call as the FIN arrives
        if self.state is LinkState.RELAY:
            self.enter_state(LinkState.ORPHAN, now)
        # In a switchover, held requests wait for the next server. They are set aside while the rest get misses.
        still_held = self.requests.take_held() if self.mode is Mode.HOLD else []
        answers = self.send_answers(self.requests.take_as_misses())
        for request in still_held:
            self.requests.hold(*request)
        answers += routing.review_held_loads(self, now)
        return [DropServer(), *answers]

    def withdraw_client(self, now: float) -> list[Action]:
        """Lets the server see the client end, and the client lose its server. No further answer reaches the server."""
        retire = self._retire_server()
        return [retire if isinstance(action, DropServer) else action for action in self.on_server_lost(now)]

    def _retire_server(self) -> RetireServer:
        unanswered = frozenset(self.accounting.activity.server_requests)
        return RetireServer(self._server_decoder.rest, unanswered, self.requests.awaited_requests)

    def cut(self, now: float, *, shutdown: bool = False) -> list[Action]:
        """Makes the client reconnect, after its in-flight requests are answered if possible.

        A plain link closes at once; any other returns no actions, and leaves at a later ``tick``. Except at a shutdown,
        an ORPHAN first waits for the end of a layer-wise copy or a failed replay.

        A client that has left the pool keeps the connection until it closes it: a reconnect during MemCache's
        ``close`` can wait 60 s for an answer that no thread reads any more.

        ``shutdown``: the endpoint is stopping, and the client's next link will be to another process.
        """
        self.shutdown_at = now if shutdown else None
        if self.state is LinkState.PLAIN:
            self.enter_state(LinkState.CLOSED, now)
            return [DropServer(), CloseClient()]
        keeps_connection = self.client.left and not shutdown
        is_busy = now < max(self.layerwise_until, self._cut_deferred_until)
        if self.state is LinkState.ORPHAN and not shutdown and is_busy:
            self._cut_due = True
        elif self.state in (LinkState.RELAY, LinkState.ORPHAN) and not keeps_connection:
            self.enter_state(LinkState.LEAVING, now)
        return []

    def set_mode(self, mode: Mode, now: float) -> list[Action]:
        """Applies the endpoint's new mode, and forwards or answers the requests that this mode does not hold.

        A plain link closes in RECOVER and HOLD. A link that is being cut in mode HOLD ignores the new mode.
        """
        if self.mode is Mode.HOLD and self.state in (LinkState.LEAVING, LinkState.HOLDING):
            return []  # the next link applies the mode
        self.mode = mode
        self.mode_since = now
        routing.update_planned_pause(self, now)
        if self.state is LinkState.PLAIN and mode in (Mode.RECOVER, Mode.HOLD):
            return self.cut(now)  # what is not understood cannot be filtered
        if mode in (Mode.QUIESCE, Mode.HOLD) or self.state is not LinkState.RELAY:
            return []
        actions = routing.review_held_loads(self, now)
        for frame, key_count, _ in self.requests.take_held():
            actions += routing.handle_data_request(self, frame, key_count, now)
        return actions

    def delay_replication(self) -> None:
        """Withholds the client's replies to REPLICATE until ``resume_replication``."""
        if self._replication_replies is None:
            self._replication_replies = []

    def resume_replication(self) -> list[Action]:
        """Ends ``delay_replication``, and returns the actions that send the withheld replies; none without a server."""
        replies = self._replication_replies
        self._replication_replies = None
        if not replies or not self.has_server:
            return []
        return [SendServer(reply) for reply in replies]

    def deliver_carried(self, answer: bytes) -> list[Action]:
        """Returns the action that sends a carried answer, or queues the answer until the client has settled.

        A link that is no longer open drops the answer.
        """
        if self._settles_at is not None:
            self._carried_answers.append(answer)
            if answer:
                self._guess_due = False  # the caller's next request will show what else was lost
            return []
        return [self.send_to_client(answer)] if self.is_open else []

    def tick(self, now: float) -> list[Action]:
        """Applies the timeouts of requests, of a silent server and of a cut, and returns the resulting actions.

        Also sends carried answers, takes over carried requests, wakes the callers of lost requests, and forwards the
        held loads that can pass.
        """
        actions: list[Action] = []
        if self._settles_at is not None and now >= self._settles_at:
            actions += self._flush_carried_answers()
        if self._settles_at is None:
            # At every tick, since a load may cross the last link's FIN late.
            actions += self._adopt_carried_requests(now)
        actions += self._wake_lost_callers(now)
        actions += self._review_loads_in_flight(now)
        actions += routing.review_held_loads(self, now)
        seconds_in_state = now - self.state_since
        match self.state:
            case LinkState.RELAY:
                actions += self._handle_server_silence(now)
                actions += routing.expire_held(self, now)
            case LinkState.ORPHAN:
                actions += routing.expire_held(self, now)
                if self._cut_due:
                    actions += self.cut(now)
            case LinkState.LEAVING:
                actions += reconnect.leave_if_quiet(self, now)
            case LinkState.HOLDING if seconds_in_state >= self.times.withhold:
                awaits_change = self.owes_replication and seconds_in_state < self.times.last_change
                if not self.awaits_load and not awaits_change:
                    actions += reconnect.leave(self, now)
            case LinkState.LEFT if seconds_in_state >= self.times.linger:
                self.enter_state(LinkState.CLOSED, now)
                actions.append(CloseClient(abort=True))
            case _:
                pass
        return actions

    # -- frames ----------------------------------------------------------------------------------

    def _decode_and_handle(
        self,
        decoder: framing.FrameDecoder,
        data: bytes,
        handle: Callable[[Frame, float], list[Action]],
        now: float,
    ) -> list[Action]:
        """Returns the actions of ``handle`` for each frame that the data completes.

        A frame that is not understood makes the link plain, or closes the link.
        """
        actions: list[Action] = []
        try:
            for frame in decoder.feed(data):
                actions += handle(frame, now)
            if actions and decoder.pending_bytes:
                decoder.feed(b"")  # raises if what follows the good frames is refused
        except framing.FramingError as error:
            actions += self._switch_to_plain(str(error), now)
        return actions

    def _handle_client_frame(self, frame: Frame, now: float) -> list[Action]:
        """Records a client's frame; forwards an answer, and has ``routing`` forward, hold or answer a request.

        A reply to REPLICATE is withheld while replication is delayed. After the FIN, a protected load or else the
        request's miss is carried to the next link.
        """
        if self._is_transparent():
            self.accounting.record(CLIENT_TO_SERVER, frame.raw, now)
            return [SendServer(frame.raw)]
        is_answer = (frame.sequence, frame.opcode) in self.accounting.activity.server_requests
        self.accounting.record(RECEIVED, frame.raw, now)
        if is_answer:
            if self._replication_replies is not None and frame.opcode == Opcode.REPLICATE:
                self._replication_replies.append(frame.raw)
                return []
            return [SendServer(frame.raw)] if self.has_server else []
        key_count = framing.key_count(frame.opcode, frame.raw)
        if self.state is LinkState.LEFT:
            if self.carries_loads and routing.is_protected_load(self, frame, now):
                reconnect.carry_requests(self, [(frame, key_count, now)], now)
            else:
                self.client.carry_answer(make_miss(frame, key_count), now)
            return []
        # A request that finishes a copy passes in every mode, as does all that is not about data.
        if frame.opcode in framing.DATA_OPCODES and not framing.count_finished_keys(frame.opcode, frame.raw):
            return routing.handle_data_request(self, frame, key_count, now)
        return routing.forward_request(self, frame, key_count, now)

    def _divert_or_handle(self, frame: Frame, now: float) -> list[Action]:
        if frame.opcode not in self._diverted_opcodes:
            return self._handle_server_frame(frame, now)
        self._divert(frame.raw)
        return []

    def _handle_server_frame(self, frame: Frame, now: float) -> list[Action]:
        """Passes a frame to the client, unless it answers a request that has had its miss already.

        In HOLDING, a REPLICATE request is answered with an error instead. The answer to a waiting load is kept back
        while the ranks are stale. Masks a failed layer-wise save.
        """
        if self._abandoned and self.requests.pop_abandoned(frame.sequence, frame.opcode):
            return []
        if frame.opcode == _REPLICATE:
            if self.state is LinkState.HOLDING:
                # Or a busy provider would always owe an answer at the FIN.
                return [SendServer(framing.error_answer(frame.opcode, frame.sequence, 0))]
            self._record_change(now)
        # A provider may have been replaced while the load waited. The client would copy from its old memory.
        unverified = self.process.ranks_stale and self.loads_wait
        if unverified and (frame.sequence, frame.opcode) in self.requests.loads:
            self._unverified_answers.append(frame)
            return []
        self.accounting.record(SERVER_TO_CLIENT, frame.raw, now)
        return [self.send_to_client(self.client.mask_failed_save(frame.raw))] if self.is_open else []

    def _record_change(self, now: float) -> None:
        """Sets ``ungated_change_at``. A provider gets its next change only when the last is answered or given up."""
        # The status now counts: a gate that guards this change marks the list as outdated if the provider is slow.
        is_gated = self._rank is not None and self.client.list_statuses.get(self._rank) is _GATED
        self.ungated_change_at = math.inf if is_gated else now

    def _switch_to_plain(self, reason: str, now: float) -> list[Action]:
        """Stops parsing, and passes on the held requests and buffered bytes.

        Closes the link instead with ``must_parse``, outside state RELAY, and in mode RECOVER or HOLD.
        """
        self.plain_reason = reason
        if self._must_parse or self.state is not LinkState.RELAY or self.mode in (Mode.RECOVER, Mode.HOLD):
            return self.on_client_lost()
        self.enter_state(LinkState.PLAIN, now)
        self.in_flight.clear()
        self.requests.loads.clear()
        actions = self.resume_replication()
        held = self.requests.take_held_loads() + self.requests.take_held()
        actions += [SendServer(frame.raw) for frame, _, _ in held]
        if self._client_decoder.rest:
            actions.append(SendServer(self._client_decoder.rest))
        if self._server_decoder.rest:
            actions.append(SendClient(self._server_decoder.rest))
        return actions

    # -- answers that are late -------------------------------------------------------------------

    def _handle_server_silence(self, now: float) -> list[Action]:
        """Answers data requests with misses after a short silence of the server, and drops the server after a long one.

        Only a server that owes answers can be silent. A waiting load gets no miss, and keeps the server from being
        dropped.
        """
        silent_seconds = now - max(self.server_spoke_at, self.accounting.activity.busy_since)
        owes_answers = self.in_flight or self.silent
        if not owes_answers or silent_seconds <= self.times.silence:
            return []
        if silent_seconds > self.times.registration_silence and not self.awaits_load:
            return self.on_server_lost(now)
        if not self.requests.has_urgent_request:
            return []
        self.silent = True
        return self.send_answers(self.requests.abandon_data_requests(keep_loads=self.loads_wait))

    def _review_loads_in_flight(self, now: float) -> list[Action]:
        """Passes on the answers that have waited for the ranks, and answers overdue loads with misses.

        Does nothing without a server.
        """
        if not self.has_server:
            return []
        actions: list[Action] = []
        if self._unverified_answers and not self.process.ranks_stale:
            self.silent = False
            self.server_spoke_at = now
            while self._unverified_answers:
                actions += self._handle_server_frame(self._unverified_answers.pop(0), now)
        misses = self.requests.abandon_loads(sent_before=now - self.times.load_wait)
        self.client.counters.overdue_loads += len(misses)
        return actions + self.send_answers(misses)

    # -- continuing the client's previous link -----------------------------------------------------

    def _flush_carried_answers(self) -> list[Action]:
        """Sends the carried answers, once, just after the handshake."""
        self._settles_at = None
        actions: list[Action] = []
        if self._carried_answers and self.is_open:
            actions.append(self.send_to_client(b"".join(self._carried_answers)))
        self._carried_answers.clear()
        return actions

    def _adopt_carried_requests(self, now: float) -> list[Action]:
        """Takes over the requests that the client's previous link held; their time runs on.

        Acts only in RELAY and ORPHAN. In RELAY, forwards or answers the requests that the mode does not hold.
        """
        if not self.client.carried_requests or self.state not in (LinkState.RELAY, LinkState.ORPHAN):
            return []
        carried = self.client.carried_requests
        self.client.carried_requests = []
        for request in carried + self.requests.take_held():
            routing.hold_request(self, *request)
        return self.set_mode(self.mode, now)  # lets them go on, unless the mode still holds them

    def _wake_lost_callers(self, now: float) -> list[Action]:
        """Returns an action with error answers for the requests that never got out; see ``SequenceTracker``.

        A new link that stays idle also answers guessed numbers, once. Returns no action for an unknown process, or a
        link that is plain or no longer open.
        """
        client = self.client
        if not client.identity.is_process or not self.is_open or self.state is LinkState.PLAIN:
            return []
        numbers = client.sequence_tracker.take_missing(now - self.times.missing)
        if self._guess_due and now - self._created_at > self.times.guess_after:
            self._guess_due = False
            # A request on this link would have shown the lost numbers as a gap.
            if self.client_spoke_at <= self._created_at:
                # It may be quiet because its only thread is stuck.
                numbers += client.sequence_tracker.guess_lost_numbers()
        if not numbers:
            return []
        return [self.send_to_client(b"".join(framing.wake_up_answer(number) for number in numbers))]
