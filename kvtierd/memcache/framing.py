"""The wire format on the MetaService port (MemCache 1.3.0), without I/O.

A connection starts with a handshake: the client sends 16 bytes (magic ``1b0f 0100``, four bytes of padding,
its rank as u64; clients without a rank send eight ``ff``), the server answers two bytes, ``0000`` for yes.
Then both sides send frames: a 16-byte header ``<hhIII`` (type 0, opcode, body length, sequence number, crc 0)
and a body. A body starts with version i16, message id i16, destination u32; a string is u32 length + bytes,
a vector u64 count + items.

Measured behaviour:

- The header's second field holds the opcode in requests *and* in answers. The client uses it as an index.
- Both sides number their requests from 0x40000001, so the numbers collide. An answer belongs to a request
  when sequence number and opcode both match.
- An answer with an empty body, with a negative header field or with an unknown opcode does not wake the
  caller. An error therefore travels in the body (``error_answer``).
"""

import collections
import enum
import struct
from typing import NamedTuple

HEADER = struct.Struct("<hhIII")
HEADER_BYTES = HEADER.size
OPCODE_AT = 2  # in a frame: the low byte of its opcode
MAX_BODY_BYTES = 10 * 1024 * 1024
CLIENT_HANDSHAKE_BYTES = 16
SERVER_HANDSHAKE_BYTES = 2
HANDSHAKE_MAGIC = b"\x1b\x0f\x01\x00"
HANDSHAKE_ACCEPTED = b"\x00\x00"
NO_RANK = 0xFFFF_FFFF_FFFF_FFFF
ANONYMOUS_HANDSHAKE = HANDSHAKE_MAGIC + bytes(4) + b"\xff" * 8

RequestId = tuple[int, int]  # sequence number and opcode: only both together name a request

RESULT_OK = 0
RESULT_NOT_LINKED = -3014  # what a client itself reports while its link is down
RESULT_NOT_FOUND = -3102

# What struct raises for an offset beyond the frame, and for one that a damaged count has driven beyond 63 bits.
_DAMAGE_ERRORS = (struct.error, OverflowError)
_U64 = struct.Struct("<Q")
_U32 = struct.Struct("<I")
_I32 = struct.Struct("<i")
_QUERY_ENTRY_BYTES = 20  # size u64, protection u16, blobs u8, valid u8, blob count u64
BLOB_BYTES = 40
# Size, copies, medium, number of preferred ranks. The ranks and the flags follow, each a u32.
_ALLOC_OPTIONS = struct.Struct("<QIHQ")
_ALLOC_UNIT_BYTES = 4096
_CALLER_COPIES = 0x100  # among the flags of an allocation: the caller copies by itself, layer by layer
FIELDS_AT = HEADER_BYTES + 8  # in a frame: behind version, message id and destination
_ITEMS_AT = FIELDS_AT + 8  # if the first field is a vector: behind its count
_LEASE_TAKEN = bytes(4)
_READ_FINISHED = b"\x04"  # among the actions of BATCH_UPDATE


class Opcode(enum.IntEnum):
    """What a frame is about. The first group travels client to server, the second server to client."""

    PING = 0
    ALLOC = 1
    UPDATE = 2
    GET = 3
    REMOVE = 4
    REGISTER = 5
    IS_EXIST = 8
    BATCH_IS_EXIST = 9
    BATCH_REMOVE = 10
    UNREGISTER = 11
    BATCH_GET = 12
    QUERY = 13
    BATCH_QUERY = 14
    BATCH_ALLOC = 15
    BATCH_UPDATE = 16
    REMOVE_ALL = 18
    BATCH_UPDATE_BLOB = 19
    SSD_META_DELETE = 23
    BATCH_UPDATE_LEASE = 24
    STATS_REPORT = 25
    PREFETCH = 26
    EVICT = 27
    BATCH_PROMOTE = 28
    CONFIG_QUERY = 30

    SERVER_PING = 6
    REPLICATE = 7
    BLOB_COPY = 17
    BLOB_DELETE = 20
    BATCH_BLOB_COPY = 21
    BATCH_STORAGE_STAT = 29


# Plain numbers: an enum member costs a slow comparison for every frame that is looked up.
_IS_EXIST = int(Opcode.IS_EXIST)
_BATCH_IS_EXIST = int(Opcode.BATCH_IS_EXIST)
_QUERY = int(Opcode.QUERY)
_BATCH_QUERY = int(Opcode.BATCH_QUERY)
_GET = int(Opcode.GET)
_ALLOC = int(Opcode.ALLOC)
_LEASE = int(Opcode.BATCH_UPDATE_LEASE)
_BATCH_ALLOC = int(Opcode.BATCH_ALLOC)
_BATCH_UPDATE = int(Opcode.BATCH_UPDATE)
LOOKUP_OPCODES = frozenset(
    map(int, (Opcode.IS_EXIST, Opcode.BATCH_IS_EXIST, Opcode.QUERY, Opcode.BATCH_QUERY))
)
WRITE_OPCODES = frozenset(map(int, (Opcode.ALLOC, Opcode.BATCH_ALLOC)))
# The MetaService has a provider copy blocks, as from its SSD into memory.
COPY_OPCODES = frozenset(map(int, (Opcode.BLOB_COPY, Opcode.BATCH_BLOB_COPY)))
# A layer-wise load takes a lease on its keys, and then copies without a further request.
READ_OPCODES = frozenset(map(int, (Opcode.GET, Opcode.BATCH_GET, Opcode.BATCH_UPDATE_LEASE)))
# Requests that begin a client's call on data. Everything else finishes such a call or manages membership.
DATA_OPCODES = (
    LOOKUP_OPCODES
    | WRITE_OPCODES
    | READ_OPCODES
    | set(map(int, (Opcode.REMOVE, Opcode.BATCH_REMOVE, Opcode.PREFETCH, Opcode.EVICT)))
)

# Offset of the key vector's u64 count in the body of a batch request. BATCH_UPDATE starts with the action
# vector, which has one item per key. BATCH_UPDATE_LEASE starts with a u64 for each key; then come the lease's
# milliseconds (u64), whether it is taken or given back (u32: 0, 1), and the keys.
_COUNT_OFFSET = {
    int(Opcode.BATCH_IS_EXIST): 8,
    int(Opcode.BATCH_REMOVE): 8,
    int(Opcode.BATCH_ALLOC): 8,
    int(Opcode.BATCH_UPDATE): 8,
    _LEASE: 8,
    int(Opcode.BATCH_GET): 20,
    int(Opcode.BATCH_QUERY): 20,
}
_KEY_OFFSET = {_IS_EXIST: 8, _ALLOC: 8, _QUERY: 20, _GET: 21}  # in the body of a single request
_SMALLEST_ITEM_BYTES = {int(Opcode.BATCH_UPDATE): 1}  # every other vector holds strings: 4 bytes at least


class FramingError(ValueError):
    """The bytes are not this protocol, or go beyond its bounds. The text says which bytes."""


class Frame(NamedTuple):
    """One whole frame: ``raw`` is header and body as received; ``opcode`` may be one that is not known here."""

    opcode: int
    sequence: int
    raw: bytes

    @property
    def body(self) -> bytes:
        """A copy of the frame without its header."""
        return self.raw[HEADER_BYTES:]


class FrameDecoder:
    """Splits a byte stream into whole frames, and buffers at most one incomplete frame.

    Raises ``FramingError`` from ``feed`` at the first header that breaks the rules; ``rest`` then gives
    everything not yet handed out, so that a relay can pass it on unchanged.
    """

    __slots__ = ("_buffer", "_needed_bytes")

    def __init__(self) -> None:
        self._buffer = bytearray()
        # The size of the buffered frame, or HEADER_BYTES while its header is incomplete or refused. It means nothing
        # while the buffer is empty.
        self._needed_bytes = HEADER_BYTES

    @property
    def rest(self) -> bytes:
        """Bytes of the incomplete (or refused) frame and all that followed."""
        return bytes(self._buffer)

    @property
    def pending_bytes(self) -> int:
        """How many bytes ``rest`` has."""
        return len(self._buffer)

    def feed(self, data: bytes) -> list[Frame]:
        """Returns the frames that ``data`` completes, oldest first, and buffers the rest.

        A bad header raises ``FramingError``, but only in the next call if good frames precede the header.
        """
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._needed_bytes:
                return []  # no copy until the frame is whole: a body that arrives in pieces is copied once
            data = bytes(self._buffer)
            self._buffer.clear()
        frames: list[Frame] = []
        start = 0
        end = len(data)
        self._needed_bytes = HEADER_BYTES
        while end - start >= HEADER_BYTES:
            kind, opcode, body_bytes, sequence, _crc = HEADER.unpack_from(data, start)
            if kind != 0 or opcode < 0 or body_bytes > MAX_BODY_BYTES:
                if frames:
                    break  # hand out what was good; the next feed meets this header again and raises
                self._buffer += data
                raise FramingError(
                    f"not a MetaService frame: type {kind}, opcode {opcode}, body of {body_bytes} bytes"
                    f" (limit: {MAX_BODY_BYTES})"
                )
            stop = start + HEADER_BYTES + body_bytes
            if stop > end:
                self._needed_bytes = stop - start
                break
            whole = start == 0 and stop == end
            frames.append(Frame(opcode, sequence, data if whole else data[start:stop]))
            start = stop
        if start < end:
            self._buffer += data[start:] if start else data
        return frames

    def feed_single(self, data: bytes) -> bytes | None:
        """Decodes the usual reads more cheaply than ``feed``: MemCache sends a header, then its body.

        Returns the frame if ``data`` completes exactly one, and ``b""`` if it begins one with a whole header. For
        anything else it returns ``None`` and leaves ``data`` to ``feed``.
        """
        buffer = self._buffer
        if buffer:
            if len(buffer) + len(data) != self._needed_bytes or self._needed_bytes == HEADER_BYTES:
                return None
            data = b"".join((buffer, data))
            buffer.clear()
            return data
        arrived_bytes = len(data) - HEADER_BYTES
        if arrived_bytes < 0:
            return None
        kind, opcode, body_bytes, _sequence, _crc = HEADER.unpack_from(data)
        if kind != 0 or opcode < 0 or not arrived_bytes <= body_bytes <= MAX_BODY_BYTES:
            return None
        if arrived_bytes == body_bytes:
            return data
        buffer += data
        self._needed_bytes = HEADER_BYTES + body_bytes
        return b""


def parse_client_handshake(data: bytes) -> int | None:
    """Returns the client's rank, or ``None`` for a client without a rank.

    Raises:
        FramingError: these 16 bytes are not a handshake.
    """
    if len(data) != CLIENT_HANDSHAKE_BYTES or not data.startswith(HANDSHAKE_MAGIC):
        raise FramingError(f"not a MetaService handshake: {data[:CLIENT_HANDSHAKE_BYTES].hex()}")
    rank: int = _U64.unpack_from(data, 8)[0]
    return None if rank == NO_RANK else rank


def encode_frame(opcode: int, sequence: int, body: bytes) -> bytes:
    """Returns a whole frame: the header, followed by ``body``."""
    return HEADER.pack(0, opcode, len(body), sequence, 0) + body


def key_count(opcode: int, raw: bytes) -> int:
    """Returns how many keys a request is about: 1 for single calls and unknown opcodes.

    Returns 0 if the count is too large for the body, and for giving leases back, which reads nothing.
    """
    offset = _COUNT_OFFSET.get(opcode)
    if offset is None:
        return 1
    at = HEADER_BYTES + offset
    if len(raw) < at + 8:
        return 0
    count: int = _U64.unpack_from(raw, at)[0]
    if opcode == _LEASE:
        direction_at = at + 16 + 8 * count  # behind the count, a u64 for each key, and the milliseconds
        if raw[direction_at : direction_at + 4] != _LEASE_TAKEN:
            return 0
    smallest = _SMALLEST_ITEM_BYTES.get(opcode, 4)
    return count if count * smallest <= len(raw) - at - 8 else 0


def request_keys(opcode: int, raw: bytes) -> tuple[list[bytes], list[int]]:
    """Returns the keys of a lookup, read or write, and for a write the bytes that each takes in the pool.

    Sizes are rounded up to 4 KiB and include all copies. Both lists are empty for a damaged frame or returned leases.
    """
    try:
        is_single = opcode in _KEY_OFFSET
        offset = _KEY_OFFSET[opcode] if is_single else _COUNT_OFFSET[opcode] + 8  # behind a batch's count
        at = HEADER_BYTES + offset
        count = key_count(opcode, raw)
        if opcode == _LEASE:
            at += 8 * count + 20  # a u64 for each key; then milliseconds, direction and the count of keys
        keys, at = read_strings(raw, at, count)
        sizes = []
        if opcode in WRITE_OPCODES:
            for _ in keys:
                size_bytes, copies, _medium, ranks = _ALLOC_OPTIONS.unpack_from(raw, at)
                padding_bytes = -size_bytes % _ALLOC_UNIT_BYTES
                sizes.append((size_bytes + padding_bytes) * copies)
                at += _ALLOC_OPTIONS.size + 4 * ranks + 4
    except (KeyError, *_DAMAGE_ERRORS):
        return [], []
    return (keys, sizes) if at <= len(raw) else ([], [])


def begins_layerwise_copy(opcode: int, raw: bytes) -> bool:
    """Returns whether a request takes leases or allocates for ``batch_alloc``. The copies that follow send no frames."""
    _, is_layerwise = parse_copy_request(opcode, raw)
    return is_layerwise


def parse_copy_request(opcode: int, raw: bytes) -> tuple[int, bool]:
    """Returns the operation number under which a read or write will be ended, and whether it is layer-wise.

    A damaged frame gives ``(0, False)``.
    """
    try:
        if opcode == _ALLOC:
            return _U64.unpack_from(raw, len(raw) - 8)[0], False
        if opcode == _LEASE:  # it has the same operation for each key
            return _U64.unpack_from(raw, _ITEMS_AT)[0], key_count(opcode, raw) > 0
        if opcode != _BATCH_ALLOC:
            return _U64.unpack_from(raw, FIELDS_AT)[0], False
        count = key_count(opcode, raw)
        _keys, at = read_strings(raw, _ITEMS_AT, count)
        _size_bytes, _copies, _medium, ranks = _ALLOC_OPTIONS.unpack_from(raw, at)
        options_bytes = _ALLOC_OPTIONS.size + 4 * ranks + 4  # the same for each key
        (flags,) = _U32.unpack_from(raw, at + options_bytes - 4)
    except _DAMAGE_ERRORS:
        return 0, False
    operation_at = at + count * options_bytes + 4  # behind the flags of the whole call
    return int.from_bytes(raw[operation_at : operation_at + 8], "little"), bool(flags & _CALLER_COPIES)


def finished_operations(opcode: int, raw: bytes, keys: int) -> dict[int, int]:
    """Returns the number of keys by operation that a request ends; empty for a damaged frame.

    ``keys`` is from ``count_finished_keys``, and must not be 0.
    """
    at = _ITEMS_AT if opcode == _LEASE else len(raw) - 8 * keys
    try:
        has_one_for_each_key = at >= _ITEMS_AT and _U64.unpack_from(raw, at - 8)[0] == keys
        if not has_one_for_each_key:  # as in older versions
            return {_U64.unpack_from(raw, len(raw) - 8)[0]: keys}
        operations = struct.unpack_from(f"<{keys}Q", raw, at)
    except _DAMAGE_ERRORS:
        return {}
    if operations.count(operations[0]) == keys:
        return {operations[0]: keys}
    return collections.Counter(operations)


def count_finished_keys(opcode: int, raw: bytes) -> int:
    """Returns for how many keys a request ends a copy: 0 except for BATCH_UPDATE and giving leases back."""
    if opcode == _BATCH_UPDATE:
        return key_count(opcode, raw)
    # key_count is 0 for leases that are given back, so their number is read from the frame below.
    if opcode != _LEASE or key_count(opcode, raw):
        return 0
    return int.from_bytes(raw[FIELDS_AT:_ITEMS_AT], "little")


def finishes_read(opcode: int, raw: bytes) -> bool:
    """Returns whether a request ends the copy of a load, and not that of a save."""
    if opcode == _BATCH_UPDATE:
        return raw[_ITEMS_AT : _ITEMS_AT + 1] == _READ_FINISHED
    return opcode == _LEASE and not key_count(opcode, raw)


def is_part_of_load(opcode: int, raw: bytes, *, has_rank: bool) -> bool:
    """Returns whether a request begins or finishes a read, or is a BATCH_QUERY of a client with a rank.

    A layer-wise worker asks for addresses with BATCH_QUERY.
    """
    if opcode == _BATCH_QUERY:
        return has_rank
    return opcode in READ_OPCODES or finishes_read(opcode, raw)


def is_failed_finish(answer: bytes) -> bool:
    """Returns whether a whole frame answers BATCH_UPDATE with an error for some key."""
    # A result of zero is a success.
    return answer[OPCODE_AT] == _BATCH_UPDATE and any(answer[_ITEMS_AT:])


def as_success(answer: bytes) -> bytes:
    """Returns an answer to BATCH_UPDATE with every result set to success."""
    return answer[:_ITEMS_AT].ljust(len(answer), b"\0")


def read_strings(raw: bytes, at: int, count: int) -> tuple[list[bytes], int]:
    """Returns ``count`` length-prefixed strings from offset ``at``, and the offset behind them.

    Strings of equal length, as usual, take no loop.
    """
    length = _U32.unpack_from(raw, at)[0]
    end = at + count * (4 + length)
    # Equal lengths have equal prefixes, so the first prefix serves as a separator. The result is then checked.
    strings = raw[at + 4 : end].split(raw[at : at + 4])
    if len(strings) == count and set(map(len, strings)) == {length}:
        return strings, end
    strings = []
    for _ in range(count):
        start = at + 4
        at = start + _U32.unpack_from(raw, at)[0]
        strings.append(raw[start:at])
    return strings, at


class Registration(NamedTuple):
    """A REGISTER request. A provider sends its list of keys in several, and then one without entries."""

    rank: int
    media: tuple[int, ...]  # of its segments; a client without memory has none
    entry_count: int
    entries_at: int  # in the frame


def parse_registration(raw: bytes) -> Registration | None:
    """Reads a REGISTER request up to its entries; ``None`` if it has an unknown layout."""
    at = FIELDS_AT + 4  # behind the rank
    name_bytes = int.from_bytes(raw[at : at + 4], "little")
    # Before 1.2 it has no name of a backend.
    return _parse_registration_at(raw, at + 4 + name_bytes) or _parse_registration_at(raw, at)


def _parse_registration_at(raw: bytes, at: int) -> Registration | None:
    """Parses a REGISTER request whose vectors of segments begin at offset ``at``; ``None`` if they do not fit."""
    segment_counts = set()
    media_at = at + 8
    try:
        for item_bytes in (2, 8, 8):  # vectors of media, addresses and capacities
            (count,) = _U64.unpack_from(raw, at)
            segment_counts.add(count)
            at += 8 + count * item_bytes
        (entry_count,) = _U64.unpack_from(raw, at)
    except _DAMAGE_ERRORS:
        return None
    if len(segment_counts) > 1:
        return None
    media = struct.unpack_from(f"<{segment_counts.pop()}H", raw, media_at)
    return Registration(_U32.unpack_from(raw, FIELDS_AT)[0], media, entry_count, at + 8)


def brings_memory(raw: bytes) -> bool:
    """Returns whether a REGISTER request announces segments; true for an unknown layout."""
    registration = parse_registration(raw)
    return registration is None or bool(registration.media)


def announces_ssds(raw: bytes) -> bool:
    """Returns whether a REGISTER request is the last one of a provider with SSDs; false for an unknown layout."""
    registration = parse_registration(raw)
    if registration is None or registration.entry_count:
        return False
    return raw.startswith(b"\1", registration.entries_at)  # the flag follows the entries


def ends_registration(raw: bytes) -> bool:
    """Returns whether a REGISTER request is the client's last; true for an unknown layout, so that nothing waits."""
    registration = parse_registration(raw)
    return registration is None or not registration.entry_count


def body_start(message_id: int) -> bytes:
    """Returns the first 8 bytes of a body: version 0, the message id and destination 0."""
    return struct.pack("<hhI", 0, message_id, 0)


def _encode_results_body(message_id: int, keys: int, result: int) -> bytes:
    """Returns the body of an answer that has the same result for each of ``keys`` keys."""
    return body_start(message_id) + _U64.pack(keys) + _I32.pack(result) * keys


def error_answer(opcode: int, sequence: int, keys: int, result: int = RESULT_NOT_LINKED) -> bytes:
    """Returns a whole answer frame that wakes the caller of ``opcode`` with ``result`` for each of its keys.

    A count of keys too large for a frame is taken as 0.

    Each kind of call has a body of its own; for QUERY and BATCH_QUERY, which have no result field, the
    answer is a miss. An opcode not known here gets the plain response body, which woke every kind tried.
    """
    if keys * (_QUERY_ENTRY_BYTES + 4) + 32 > MAX_BODY_BYTES:
        keys = 0  # no client asks for so many; an answer must stay within the bounds of a frame
    match opcode:
        case Opcode.ALLOC | Opcode.GET:  # protection, priority, no blobs, result
            body = body_start(1) + struct.pack("<HBBQi", 0, 0, 0, 0, result)
        case Opcode.IS_EXIST:
            body = body_start(4) + _I32.pack(result)
        case Opcode.BATCH_IS_EXIST:
            body = _encode_results_body(5, keys, result)
        case Opcode.BATCH_REMOVE:
            body = _encode_results_body(6, keys, result)
        case Opcode.BATCH_UPDATE:
            body = _encode_results_body(11, keys, result)
        case Opcode.BATCH_GET | Opcode.BATCH_ALLOC:  # five empty vectors, then a result per key
            body = body_start(8) + bytes(40) + _U64.pack(keys) + _I32.pack(result) * keys
        case Opcode.QUERY:
            body = body_start(9) + bytes(_QUERY_ENTRY_BYTES)
        case Opcode.BATCH_QUERY:
            body = body_start(10) + _U64.pack(keys) + bytes(_QUERY_ENTRY_BYTES * keys)
        case Opcode.BATCH_UPDATE_LEASE:  # the call's result, one per key, and what QUERY says of each
            results = _I32.pack(RESULT_OK) + _U64.pack(keys) + _I32.pack(result) * keys
            body = body_start(12) + results + _U64.pack(keys) + bytes(_QUERY_ENTRY_BYTES * keys)
        case Opcode.CONFIG_QUERY:
            body = body_start(30) + bytes(8)
        case Opcode.PREFETCH | Opcode.EVICT:
            body = body_start(opcode) + _I32.pack(result)
        case _:
            body = body_start(2) + _I32.pack(result) + bytes(8)
    return encode_frame(opcode, sequence, body)


def wake_up_answer(sequence: int) -> bytes:
    """Returns an error frame that wakes any call with this sequence number; a client without such a call drops it."""
    body = body_start(2) + _I32.pack(RESULT_NOT_LINKED) + bytes(8)
    return encode_frame(Opcode.BATCH_IS_EXIST, sequence, body)


def miss_answer(opcode: int, sequence: int, keys: int) -> bytes:
    """Returns an ``error_answer``, with "not found" for lookups, leases and removals.

    Connectors raise an exception if such a call returns an error.
    """
    absent = opcode in LOOKUP_OPCODES or opcode in (Opcode.REMOVE, Opcode.BATCH_REMOVE, _LEASE)
    return error_answer(opcode, sequence, keys, RESULT_NOT_FOUND if absent else RESULT_NOT_LINKED)


def count_lookup_hits(opcode: int, raw: bytes, keys: int) -> int:
    """Returns how many of a lookup's keys were found, from the answer frame; 0 for a damaged answer.

    ``keys`` is the request's count, and only a bound: an answer with more results counts as damaged.
    """
    try:
        if opcode == _IS_EXIST:
            return int(_I32.unpack_from(raw, FIELDS_AT)[0] == RESULT_OK)
        if opcode == _QUERY:
            return int(_U64.unpack_from(raw, FIELDS_AT)[0] != 0)
        count = _U64.unpack_from(raw, FIELDS_AT)[0]
        if count > keys:
            return 0
        at = _ITEMS_AT
        if opcode == _BATCH_IS_EXIST:
            return struct.unpack_from(f"<{count}i", raw, at).count(RESULT_OK)
        hits = 0
        for _ in range(count):
            (size_bytes,) = _U64.unpack_from(raw, at)
            (blobs,) = _U64.unpack_from(raw, at + 12)
            if size_bytes:
                hits += 1
            at += _QUERY_ENTRY_BYTES + BLOB_BYTES * min(blobs, 1 << 20)  # a damaged count must not overflow
    except _DAMAGE_ERRORS:
        return 0
    return hits


def count_granted_keys(opcode: int, raw: bytes, keys: int) -> int:
    """Returns how many keys an answer frame has allocated for a write, or found for a read; 0 if it is damaged.

    The results end the answer's body, but for leases. A GET that finds nothing says so by having no blobs, with result 0.
    """
    try:
        if opcode == _GET:
            # The length of the vector of blobs; error_answer shows the layouts.
            return int(_U64.unpack_from(raw, HEADER_BYTES + 12)[0] != 0)
        if opcode == _LEASE:
            return struct.unpack_from(f"<{keys}i", raw, HEADER_BYTES + 20).count(RESULT_OK)
        if opcode == _ALLOC:
            return int(_I32.unpack_from(raw, len(raw) - 4)[0] == RESULT_OK)
        return struct.unpack_from(f"<{keys}i", raw, len(raw) - 4 * keys).count(RESULT_OK) if keys else 0
    except _DAMAGE_ERRORS:
        return 0
