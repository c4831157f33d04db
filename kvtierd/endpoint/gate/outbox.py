"""The frames that the gate wants sent. Pure."""

import collections
import enum
import itertools
from collections.abc import Hashable

from kvtierd.memcache import framing

_FIRST_OWN_SEQUENCE = 0x7F00_0000
_OWN_SEQUENCES = 0x1_0000


class Side(enum.IntEnum):
    """An end of a link."""

    CLIENT = 0
    SERVER = 1


# For the code that runs for each frame: a member of an enum is slow to look up.
CLIENT = Side.CLIENT
SERVER = Side.SERVER


class FrameOutbox(collections.deque[tuple[Hashable, Side, bytes]]):
    """A queue of frames to send, each with its link and its receiver, oldest first."""

    def __init__(self) -> None:
        super().__init__()
        self._request_counter = itertools.count()

    def next_sequence(self) -> int:
        """Returns a number for a request of the gate's own, far from those that MemCache uses."""
        return _FIRST_OWN_SEQUENCE + next(self._request_counter) % _OWN_SEQUENCES

    def queue_for_client(self, link: Hashable, frame: bytes) -> None:
        self.append((link, CLIENT, frame))

    def queue_for_server(self, link: Hashable, frame: bytes) -> None:
        self.append((link, SERVER, frame))

    def reject(self, link: Hashable, opcode: int, sequence: int) -> None:
        """Queues an error answer to a request of the MetaService."""
        self.queue_for_server(link, framing.error_answer(opcode, sequence, 0))
