"""Stands between a link and its server, and takes out the frames that concern lists of keys. No I/O of its own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from kvtierd.endpoint.gate.history import NOTICE, HistoryRecorder, ListHistory, label_of
from kvtierd.endpoint.gate.outbox import Side
from kvtierd.memcache import framing
from kvtierd.memcache.framing import COPY_OPCODES, OPCODE_AT, Key, Opcode

_REGISTER = int(Opcode.REGISTER)
_UNREGISTER = int(Opcode.UNREGISTER)
_REPLICATE = int(Opcode.REPLICATE)
_BATCH_UPDATE = int(Opcode.BATCH_UPDATE)
_SERVER_REQUESTS = COPY_OPCODES | {_REPLICATE}
_UNKNOWN_OPCODES = frozenset(range(256)) - set(Opcode)
_FORWARDED_BY_GATE = frozenset({_REGISTER, _REPLICATE, _BATCH_UPDATE, NOTICE})
# What the gate needs at all times, and what it needs besides while it is on. Lookups and loads never come to it.
_ALWAYS_FROM_CLIENT = COPY_OPCODES | {_REGISTER}
_ALWAYS_FROM_SERVER = COPY_OPCODES | {_REGISTER, _UNREGISTER}
_GATED_FROM_CLIENT = framing.WRITE_OPCODES | _FORWARDED_BY_GATE | {int(Opcode.REMOVE_ALL)}
_GATED_FROM_SERVER = framing.WRITE_OPCODES | _UNKNOWN_OPCODES | {_REPLICATE}

Deliver = Callable[[Side, bytes], None]


class GatePort(Protocol):
    """The way to the gate. A link is named by the function that takes its frames back, which is called only later."""

    @property
    def on(self) -> bool: ...

    @property
    def pauses_saves(self) -> bool: ...

    def send(self, link: Deliver, sender: Side, frame: bytes) -> None: ...

    def close(self, link: Deliver) -> None: ...


class TappedLink(Protocol):
    """Where a tap's frames go."""

    def receive_from_tap(self, frame: bytes) -> None:
        """Handles the frame as one from the server."""

    def write(self, data: bytes) -> None:
        """Sends to the client, past the link."""


class Tap:
    """The master's endpoint gives it a ``gate``, and that of a client with a rank a ``recorder``.

    Attributes:
        server_opcodes: Of the frames that must come to ``from_server``. The set changes in place.
        is_gated: Whether the gate relies on seeing this link's frames.
    """

    def __init__(
        self,
        link: TappedLink,
        write_to_server: Callable[[bytes], None],
        gate: GatePort | None,
        recorder: HistoryRecorder | None,
    ) -> None:
        self._link = link
        self._write_to_server = write_to_server
        self._gate = gate
        self._recorder = recorder
        self.is_gated = gate is not None and gate.on
        self.server_opcodes = {NOTICE} if gate is None else set(_ALWAYS_FROM_SERVER)
        self._client_opcodes = set(_ALWAYS_FROM_CLIENT)
        if self.is_gated:
            self.server_opcodes |= _GATED_FROM_SERVER
            self._client_opcodes |= _GATED_FROM_CLIENT
        self._server_requests: set[Key] = set()  # that the server has no answer to
        self._gate_requests: set[Key] = set()  # that the server has not answered
        self._client_updates: set[Key] = set()  # that are on their way through the gate
        self._closed = False

    def to_server(self, frame: bytes) -> None:
        """Takes one whole frame of the client."""
        opcode = frame[OPCODE_AT]
        if opcode not in self._client_opcodes or framing.finishes_read(opcode, frame):
            self._write_to_server(frame)
            return
        if opcode == _REGISTER and self._recorder is not None:
            frame = self._recorder.label(frame)
        elif opcode == _BATCH_UPDATE:
            self._client_updates.add(_key_of(frame))
        gate_forwards_it = self._gate is not None and opcode in _FORWARDED_BY_GATE
        if not gate_forwards_it:
            self._forward(frame)
        if self._gate is not None:
            self._gate.send(self._deliver, Side.CLIENT, frame)

    def from_server(self, frame: bytes) -> None:
        """Takes a frame with one of ``server_opcodes``."""
        opcode = frame[OPCODE_AT]
        if self._gate is not None and self._gate_requests and _key_of(frame) in self._gate_requests:
            self._gate_requests.remove(_key_of(frame))
            if opcode == _UNREGISTER:
                self._gate.send(self._deliver, Side.SERVER, frame)
        elif self._gate is None or opcode in (_BATCH_UPDATE, _UNREGISTER):
            self._deliver(Side.CLIENT, frame)
        else:
            if opcode in _SERVER_REQUESTS:
                self._server_requests.add(_key_of(frame))
            self._gate.send(self._deliver, Side.SERVER, frame)

    def unanswered(self, of_link: frozenset[Key]) -> frozenset[Key]:
        """The requests that the server waits for. The link knows none that the gate holds, and also the gate's own."""
        tapped = (_SERVER_REQUESTS | {NOTICE}) & self.server_opcodes
        untapped = {(sequence, opcode) for sequence, opcode in of_link if opcode not in tapped}
        return frozenset(untapped | self._server_requests)

    def awaited(self, of_link: frozenset[Key]) -> frozenset[Key]:
        """The requests that the server may still answer."""
        return of_link | self._gate_requests

    def list_may_change(self) -> None:
        """The provider has left without answering a change, and could apply it after its next replay."""
        if self._recorder is not None:
            self._recorder.record(ListHistory.OUTDATED)
            self._recorder = None  # its next link may have erased the list by the time that this one closes

    def close(self) -> None:
        """The link has no server any more."""
        if self._gate is not None and not self._closed:
            self._gate.close(self._deliver)
        self._closed = True

    def _deliver(self, receiver: Side, frame: bytes) -> None:
        if self._closed:
            return
        opcode = frame[OPCODE_AT]
        if receiver is Side.SERVER:
            if opcode == _BATCH_UPDATE:
                self._note_update(_key_of(frame))
            elif opcode == _UNREGISTER:  # a client's own does not pass the gate
                self._gate_requests.add(_key_of(frame))
            self._forward(frame)
        elif opcode != NOTICE:
            self._link.receive_from_tap(frame)
        else:
            self._take_notice(frame)

    def _take_notice(self, frame: bytes) -> None:
        """Records the notice, or passes it to the endpoint of the client's node."""
        asks_for_confirmation, _ = _key_of(frame)
        if self._recorder is not None:
            self._recorder.record(label_of(frame))
            # Saved at once in any case, or a kill of this endpoint would bring purged keys back.
            if label_of(frame) is ListHistory.OUTDATED:
                self._recorder.after_saving(lambda: self._confirm_notice(frame))
        elif asks_for_confirmation:
            self._link.receive_from_tap(frame)  # so that the link takes the confirmation for an answer
        else:
            self._link.write(frame)

    def _confirm_notice(self, frame: bytes) -> None:
        asks_for_confirmation, _ = _key_of(frame)
        if self._closed or not asks_for_confirmation:
            return
        if self._gate is None:
            self._write_to_server(frame)
        else:
            self._gate.send(self._deliver, Side.CLIENT, frame)

    def _note_update(self, request: Key) -> None:
        if request in self._client_updates:
            self._client_updates.remove(request)
        else:  # the gate's own, whose answer the client must not get
            self._gate_requests.add(request)
            self.server_opcodes.add(_BATCH_UPDATE)

    def _forward(self, frame: bytes) -> None:
        self._write_to_server(frame)
        if self._server_requests:
            self._server_requests.discard(_key_of(frame))


def _key_of(frame: bytes) -> Key:
    _, opcode, _, sequence, _ = framing.HEADER.unpack_from(frame)
    return sequence, opcode
