"""What a provider's own endpoint remembers about its list, and how it exchanges that with the master's gate. Pure.

The history must outlive masters, so it is kept on the provider's host. It travels on the provider's link, and so stays in
order with the list's changes: to the gate as a label on each REGISTER request, and back as a *notice*, which is a frame
that the provider never gets. An endpoint before 0.4.0 sets no label, and gets and sends no notice.

A notice with a sequence number asks for a confirmation: the same frame, sent back once the record would outlast a kill of
the endpoint. Endpoints before 0.5.0 record such a notice, but do not confirm it.
"""

from __future__ import annotations

import enum
from collections.abc import Callable

from kvtierd.memcache import framing

NOTICE = 127  # an opcode that MemCache does not use
_LABEL_AT = framing.FIELDS_AT - 1  # the highest byte of the request's destination, which MemCache ignores


class ListHistory(enum.IntEnum):
    """The values are sent between endpoints."""

    UNKNOWN = 0  # its endpoint keeps no history
    GATED = 1  # a gate has guarded every entry since it was added, so all are true
    UNGATED = 2  # it is true only after a quiesced stop of its MetaService
    OUTDATED = 3
    NEW = 4  # its endpoint has no record of it, as of a process that has just started

    @classmethod
    def _missing_(cls, value: object) -> ListHistory:
        return cls.OUTDATED


def with_label(register: bytes, history: ListHistory) -> bytes:
    """The REGISTER request with this label. ``UNKNOWN`` restores what the provider has sent."""
    if len(register) <= _LABEL_AT:
        return register
    return register[:_LABEL_AT] + bytes([history]) + register[_LABEL_AT + 1 :]


def label_of(frame: bytes) -> ListHistory:
    """That of a REGISTER request, or the content of a notice."""
    return ListHistory(frame[_LABEL_AT]) if len(frame) > _LABEL_AT else ListHistory.OUTDATED


def notice(history: ListHistory, sequence: int = 0) -> bytes:
    return with_label(framing.encode_frame(NOTICE, sequence, framing.body_start(NOTICE)), history)


class HistoryRecorder:
    """Keeps the history of one rank's list during one link. ``histories`` belongs to its process, and is by rank.

    ``after_saving`` calls its argument when the histories are in the state file, and never if that cannot be written.
    """

    def __init__(
        self, histories: dict[int, ListHistory], rank: int, after_saving: Callable[[Callable[[], None]], None]
    ) -> None:
        self.after_saving = after_saving
        self._histories = histories
        self._rank = rank
        self._label: ListHistory | None = None

    def label(self, register: bytes) -> bytes:
        """Returns the request with the history that the list had before this link."""
        if self._label is None:
            self._label = self._histories.get(self._rank, ListHistory.NEW)
            # A master before 0.4.0 serves without a gate, and does not say so.
            if self._label is ListHistory.GATED or framing.ends_registration(register):
                self.record(ListHistory.UNGATED)
        return with_label(register, self._label)

    def record(self, history: ListHistory) -> None:
        self._histories[self._rank] = history
