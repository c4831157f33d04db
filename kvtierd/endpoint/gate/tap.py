"""Stands between a link and its server, and takes out the frames that concern lists of keys. No I/O of its own."""

from collections.abc import Callable
from typing import Protocol

from kvtierd.endpoint.gate.list_status import NOTICE_OPCODE, ListStatus, ListStatusRecorder, read_label
from kvtierd.endpoint.gate.outbox import Side
from kvtierd.memcache import framing
from kvtierd.memcache.framing import COPY_OPCODES, OPCODE_AT, Opcode, RequestId

_REGISTER = int(Opcode.REGISTER)
_UNREGISTER = int(Opcode.UNREGISTER)
_REPLICATE = int(Opcode.REPLICATE)
_BATCH_UPDATE = int(Opcode.BATCH_UPDATE)
_REMOVE_ALL = int(Opcode.REMOVE_ALL)
_SERVER_REQUESTS = COPY_OPCODES | {_REPLICATE}
_UNKNOWN_OPCODES = frozenset(range(256)) - set(Opcode)
_FORWARDED_BY_GATE = frozenset({_REGISTER, _REPLICATE, _BATCH_UPDATE, _REMOVE_ALL, NOTICE_OPCODE})
# What the gate needs at all times, and what it needs besides while it is on. Lookups and loads never come to it.
_ALWAYS_FROM_CLIENT = COPY_OPCODES | {_REGISTER, _REMOVE_ALL}
_ALWAYS_FROM_SERVER = COPY_OPCODES | {_REGISTER, _UNREGISTER}
_GATED_FROM_CLIENT = framing.WRITE_OPCODES | _FORWARDED_BY_GATE
_GATED_FROM_SERVER = framing.WRITE_OPCODES | _UNKNOWN_OPCODES | {_REPLICATE}

Deliver = Callable[[Side, bytes], None]


class GatePort(Protocol):
    """A tap's interface to the reuse gate.

    A link is named by the function that takes its frames back, which is called only later.
    """

    @property
    def on(self) -> bool: ...

    @property
    def pauses_saves(self) -> bool: ...

    def send(self, link: Deliver, sender: Side, frame: bytes) -> None:
        """Hands the gate a frame that the link's client or server has sent."""
        ...

    def close(self, link: Deliver) -> None:
        """Tells the gate that the link has closed."""
        ...


class TappedLink(Protocol):
    """Where a tap's frames go."""

    def receive_from_tap(self, frame: bytes) -> None:
        """Handles the frame as one from the server."""

    def write(self, data: bytes) -> None:
        """Sends the bytes to the client, bypassing the link's state machine."""


class Tap:
    """Diverts one link's frames about lists of keys to the reuse gate, and delivers the gate's frames.

    The master's endpoint passes a ``gate``, and the endpoint of a client with a rank passes a ``recorder``.

    Attributes:
        server_opcodes: Of the frames that must come to ``handle_server_frame``. The set changes in place.
        is_gated: Whether the gate relies on seeing this link's frames.
    """

    def __init__(
        self,
        link: TappedLink,
        write_to_server: Callable[[bytes], None],
        gate: GatePort | None,
        recorder: ListStatusRecorder | None,
    ) -> None:
        self._link = link
        self._write_to_server = write_to_server
        self._gate = gate
        self._recorder = recorder
        self.is_gated = gate is not None and gate.on
        self.server_opcodes = {NOTICE_OPCODE} if gate is None else set(_ALWAYS_FROM_SERVER)
        self._client_opcodes = set(_ALWAYS_FROM_CLIENT)
        if self.is_gated:
            self.server_opcodes |= _GATED_FROM_SERVER
            self._client_opcodes |= _GATED_FROM_CLIENT
        self._server_requests: set[RequestId] = set()  # that the server has no answer to
        self._gate_requests: set[RequestId] = set()  # that the server has not answered
        self._client_updates: set[RequestId] = set()  # that are on their way through the gate
        self._closed = False

    def handle_client_frame(self, frame: bytes) -> None:
        """Sends one whole frame of the client to the server, the gate or both, and labels a REGISTER request."""
        opcode = frame[OPCODE_AT]
        if opcode not in self._client_opcodes or framing.finishes_read(opcode, frame):
            self._write_to_server(frame)
            return
        if opcode == _REGISTER and self._recorder is not None:
            frame = self._recorder.label_registration(frame)
        elif opcode == _BATCH_UPDATE:
            self._client_updates.add(_sequence_and_opcode(frame))
        if not self._is_forwarded_by_gate(opcode):
            self._forward_to_server(frame)
        if self._gate is not None:
            self._gate.send(self._deliver, Side.CLIENT, frame)

    def _is_forwarded_by_gate(self, opcode: int) -> bool:
        """Returns whether the gate decides when, and whether, the server gets a client's frame with this opcode."""
        return self._gate is not None and opcode in _FORWARDED_BY_GATE

    def handle_server_frame(self, frame: bytes) -> None:
        """Passes a frame with one of ``server_opcodes`` to the gate, or to the client if no gate needs the frame.

        Answers to the gate's own requests never reach the client.
        """
        opcode = frame[OPCODE_AT]
        if (
            self._gate is not None
            and self._gate_requests
            and _sequence_and_opcode(frame) in self._gate_requests
        ):
            self._gate_requests.remove(_sequence_and_opcode(frame))
            if opcode == _UNREGISTER:
                self._gate.send(self._deliver, Side.SERVER, frame)
        elif self._gate is None or opcode in (_BATCH_UPDATE, _UNREGISTER):
            self._deliver(Side.CLIENT, frame)
        else:
            if opcode in _SERVER_REQUESTS:
                self._server_requests.add(_sequence_and_opcode(frame))
            self._gate.send(self._deliver, Side.SERVER, frame)

    def open_server_requests(self, of_link: frozenset[RequestId]) -> frozenset[RequestId]:
        """Returns the server's unanswered requests: the tap's own record, and the untapped part of ``of_link``.

        The link alone would miss the requests that the gate holds, and include the gate's own.
        """
        tapped = (_SERVER_REQUESTS | {NOTICE_OPCODE}) & self.server_opcodes
        untapped = {(sequence, opcode) for sequence, opcode in of_link if opcode not in tapped}
        return frozenset(untapped | self._server_requests)

    def awaited_requests(self, of_link: frozenset[RequestId]) -> frozenset[RequestId]:
        """Returns the requests that the server may still answer: ``of_link`` and the gate's own."""
        return of_link | self._gate_requests

    def mark_list_outdated(self) -> None:
        """Records the provider's list as outdated, and stops recording on this link.

        For a provider that leaves without answering a change, and could apply that change after its next replay.
        """
        if self._recorder is not None:
            self._recorder.record(ListStatus.OUTDATED)
            self._recorder = None  # its next link may have erased the list by the time that this one closes

    def close(self) -> None:
        """Tells the gate once that the link has no server any more, and drops the gate's later frames."""
        if self._gate is not None and not self._closed:
            self._gate.close(self._deliver)
        self._closed = True

    def _deliver(self, receiver: Side, frame: bytes) -> None:
        """Passes a frame from the gate to the server or the client. Does nothing once closed.

        A tap with a recorder records a notice instead of passing the notice on.
        """
        if self._closed:
            return
        opcode = frame[OPCODE_AT]
        if receiver is Side.SERVER:
            if opcode == _BATCH_UPDATE:
                self._track_update(_sequence_and_opcode(frame))
            elif opcode == _UNREGISTER:  # a client's own does not pass the gate
                self._gate_requests.add(_sequence_and_opcode(frame))
            self._forward_to_server(frame)
        elif opcode != NOTICE_OPCODE:
            self._link.receive_from_tap(frame)
        else:
            self._handle_notice(frame)

    def _handle_notice(self, frame: bytes) -> None:
        """Records the notice's list status, or passes the notice to the endpoint of the client's node.

        A recorded ``OUTDATED`` is saved at once, and then confirmed.
        """
        asks_for_confirmation, _ = _sequence_and_opcode(frame)
        if self._recorder is not None:
            self._recorder.record(read_label(frame))
            # Saved at once in any case, or a kill of this endpoint would bring purged keys back.
            if read_label(frame) is ListStatus.OUTDATED:
                self._recorder.after_saving(lambda: self._confirm_notice(frame))
        elif asks_for_confirmation:
            self._link.receive_from_tap(frame)  # so that the link takes the confirmation for an answer
        else:
            self._link.write(frame)

    def _confirm_notice(self, frame: bytes) -> None:
        """Sends the notice back to the gate, if the notice asks for a confirmation and the tap is open."""
        asks_for_confirmation, _ = _sequence_and_opcode(frame)
        if self._closed or not asks_for_confirmation:
            return
        if self._gate is None:
            self._write_to_server(frame)
        else:
            self._gate.send(self._deliver, Side.CLIENT, frame)

    def _track_update(self, request: RequestId) -> None:
        """Forgets a client's BATCH_UPDATE that has passed the gate, or has the answer to the gate's own diverted."""
        if request in self._client_updates:
            self._client_updates.remove(request)
        else:  # the gate's own, whose answer the client must not get
            self._gate_requests.add(request)
            self.server_opcodes.add(_BATCH_UPDATE)

    def _forward_to_server(self, frame: bytes) -> None:
        """Writes the frame to the server, and forgets the server's request if the frame answers one."""
        self._write_to_server(frame)
        if self._server_requests:
            self._server_requests.discard(_sequence_and_opcode(frame))


def _sequence_and_opcode(frame: bytes) -> RequestId:
    _, opcode, _, sequence, _ = framing.HEADER.unpack_from(frame)
    return sequence, opcode
