"""The status of a provider's list of keys, which its own endpoint keeps and exchanges with the master's gate. Pure.

The status must outlive masters, so it is kept on the provider's host. It travels on the provider's link, and so stays in
order with the list's changes: to the gate as a label on each REGISTER request, and back as a *notice*, which is a frame
that the provider never gets. A link whose handshake names no rank has no label, and gets no notice.

A notice with a sequence number asks for a confirmation: the same frame, sent back once the record would outlast a kill of
the endpoint.
"""

import enum
from collections.abc import Callable

from kvtierd.memcache import framing

NOTICE_OPCODE = 127  # an opcode that MemCache does not use
_LABEL_AT = framing.FIELDS_AT - 1  # the highest byte of the request's destination, which MemCache ignores


class ListStatus(enum.IntEnum):
    """How far a provider's list of keys can be trusted. The values are sent between endpoints."""

    UNKNOWN = 0  # its endpoint records no status
    GATED = 1  # a gate has guarded every entry since it was added, so all are true
    UNGATED = 2  # it is true only after a quiesced stop of its MetaService
    OUTDATED = 3
    NEW = 4  # its endpoint has no record of it, as of a process that has just started

    @classmethod
    def _missing_(cls, value: object) -> ListStatus:
        """Returns ``OUTDATED`` for an unknown value."""
        return cls.OUTDATED


def with_label(register: bytes, status: ListStatus) -> bytes:
    """Returns the REGISTER request with the status as its label. ``UNKNOWN`` restores the provider's bytes.

    A frame that is too short for a label is returned unchanged.
    """
    if len(register) <= _LABEL_AT:
        return register
    return register[:_LABEL_AT] + bytes([status]) + register[_LABEL_AT + 1 :]


def read_label(frame: bytes) -> ListStatus:
    """Returns the list status in a REGISTER request or a notice; ``OUTDATED`` if it is missing or invalid."""
    return ListStatus(frame[_LABEL_AT]) if len(frame) > _LABEL_AT else ListStatus.OUTDATED


def encode_notice(status: ListStatus, sequence: int = 0) -> bytes:
    """Returns the frame that announces a list's status. A nonzero ``sequence`` asks for a confirmation."""
    return with_label(
        framing.encode_frame(NOTICE_OPCODE, sequence, framing.body_start(NOTICE_OPCODE)), status
    )


class ListStatusRecorder:
    """Records the status of one rank's list during one link. ``statuses`` belongs to the process, and is by rank.

    ``after_saving`` calls its argument when the statuses are in the state file, and never if that cannot be written.
    """

    def __init__(
        self, statuses: dict[int, ListStatus], rank: int, after_saving: Callable[[Callable[[], None]], None]
    ) -> None:
        self.after_saving = after_saving
        self._statuses = statuses
        self._rank = rank
        self._label: ListStatus | None = None

    def label_registration(self, register: bytes) -> bytes:
        """Returns the REGISTER request, labelled with the status that the list had before this link, or ``NEW``.

        The first call also records ``UNGATED`` if the list was gated, or the request ends the registration.
        """
        if self._label is None:
            self._label = self._statuses.get(self._rank, ListStatus.NEW)
            # The list counts as gated again only when this link's gate says so.
            if self._label is ListStatus.GATED or framing.ends_registration(register):
                self.record(ListStatus.UNGATED)
        return with_label(register, self._label)

    def record(self, status: ListStatus) -> None:
        """Sets the rank's status in ``statuses``, without writing the state file."""
        self._statuses[self._rank] = status
