"""The messages of MemCache 1.3.0's config store, which tells ranks of each other. Pure.

A frame is the common header, ``_START``, a list of keys and a list of values. A list is a count, and then the size
and the bytes of each item. Counts and sizes are little-endian and have 64 bits.
"""

import struct
from collections.abc import Collection
from typing import NamedTuple

from kvtierd.memcache.framing import HEADER, HEADER_BYTES

HELLO = struct.Struct("<4xB3xII")  # whether it reconnects, rank, world size
UNSPECIFIED = 0xFFFF_FFFF
# The kinds of message.
SET = 0
GET_PREFIX = 2
CONTROL = 13
# The operation of a control message is its first key.
ADD = b"0"
REMOVE = b"1"
JOIN = b"3"
LEAVE = b"4"
REPORT = b"6"
CONNECT_ACK = b"9"
LINK_WANTED = 1
LINK_CONNECTED = 4
PROVIDER_ROLE = b"\0"  # the last byte of a rank's description in JOIN and REPORT

_START = struct.Struct("<Qq8sh")  # size, rank, request id, kind
_COUNT = struct.Struct("<Q")
_RANK = struct.Struct("<IQ")  # rank, size of its description
_LINK = struct.Struct("<IB")  # rank of the peer, state of the link


class StoreMessage(NamedTuple):
    """A request or a reply. A reply repeats ``sequence``, a client's acknowledgement ``request_id``."""

    kind: int = -1
    keys: tuple[bytes, ...] = ()
    values: tuple[bytes, ...] = ()
    rank: int = 0
    sequence: int = 0
    request_id: bytes = bytes(8)

    @property
    def operation(self) -> bytes:
        """What a control message asks for; empty for another kind or an incomplete message."""
        if self.kind != CONTROL or not self.keys:
            return b""
        operation = self.keys[0]
        needs_value = operation != LEAVE
        if needs_value and not self.values:
            return b""
        return operation

    def encode(self) -> bytes:
        """Returns the message as a whole frame."""
        lists = _encode_list(self.keys) + _encode_list(self.values)
        size = _START.size + len(lists)
        start = _START.pack(size, self.rank, self.request_id, self.kind)
        return HEADER.pack(0, 0, size, self.sequence, 0) + start + lists


def decode(frame: bytes) -> StoreMessage:
    """Returns the message in a whole frame, with only its sequence number if the body has another layout."""
    _, _, _, sequence, _ = HEADER.unpack_from(frame)
    unknown = StoreMessage(sequence=sequence)
    try:
        _, rank, request_id, kind = _START.unpack_from(frame, HEADER_BYTES)
        keys, offset = _read_list(frame, HEADER_BYTES + _START.size)
        values, offset = _read_list(frame, offset)
    except struct.error, OverflowError:
        return unknown
    if offset != len(frame):
        return unknown
    return StoreMessage(kind, keys, values, rank, sequence, request_id)


def added_ranks(message: StoreMessage) -> set[int]:
    """Returns the ranks that an ADD introduces with a description; empty for other or damaged messages."""
    if message.operation != ADD:
        return set()
    value = message.values[0]
    offset = _COUNT.size
    ranks = set()
    try:
        (count,) = _COUNT.unpack_from(value)
        for _ in range(count):  # each entry is a rank, its description, and a list that is skipped
            rank, description_bytes = _RANK.unpack_from(value, offset)
            _, offset = _read_list(value, offset + _RANK.size + description_bytes)
            if description_bytes:
                ranks.add(rank)
    except struct.error, OverflowError:
        return set()
    return ranks if offset == len(value) else set()


def encode_removal(recipient: int, ranks: Collection[int], request_id: bytes) -> bytes:
    """Returns the frame that tells a client to unmap the memory of these ranks."""
    value = _COUNT.pack(len(ranks)) + b"".join(_RANK.pack(rank, 0) for rank in sorted(ranks))
    return StoreMessage(CONTROL, (REMOVE,), (value,), recipient, request_id=request_id).encode()


def encode_link_report(
    rank: int, description: bytes, peers: Collection[int], state: int, sequence: int
) -> bytes:
    """Returns the frame that tells the store the state of a rank's links.

    The store ignores peers that are not connected.
    """
    links = _COUNT.pack(len(peers)) + b"".join(_LINK.pack(peer, state) for peer in sorted(peers))
    return StoreMessage(CONTROL, (REPORT,), (description, links), rank, sequence).encode()


def encode_empty_provider(rank: int) -> bytes:
    """Returns the encoded description of a provider without memory."""
    return _RANK.pack(rank, 0) + _COUNT.pack(0) + PROVIDER_ROLE


def _read_list(data: bytes, offset: int) -> tuple[tuple[bytes, ...], int]:
    """Returns the list at the offset, and the offset behind it, which the caller must check against the data's end."""
    items = []
    (count,) = _COUNT.unpack_from(data, offset)
    offset += _COUNT.size
    for _ in range(count):
        start = offset + _COUNT.size
        (item_bytes,) = _COUNT.unpack_from(data, offset)
        offset = start + item_bytes
        items.append(data[start:offset])
    return tuple(items), offset


def _encode_list(items: tuple[bytes, ...]) -> bytes:
    return _COUNT.pack(len(items)) + b"".join(_COUNT.pack(len(item)) + item for item in items)
