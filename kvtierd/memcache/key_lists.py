"""The frames that say which key lies where, in the layout of MemCache 1.3.0. Pure.

Each provider keeps a *list* of the keys in its memory. The MetaService changes it with REPLICATE, and the provider
replays it with REGISTER whenever it connects. An *entry* of such a list is kept here as one ``bytes``, to save memory:
MemCache's description of the blob, and then the key.

The parsers take a whole frame. Unless their docstring says otherwise, another layout raises ``FramingError``.
"""

import struct
from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

from kvtierd.memcache import framing
from kvtierd.memcache.framing import BLOB_BYTES, FIELDS_AT, FramingError, Opcode

REMOVE = 1  # among the operations of REPLICATE; the others add
HBM, DRAM, SSD = range(3)  # the media

Entry = bytes
# The start of an entry: size, address, rank and medium. The rest of the description changes while the blob lives.
PLACE = struct.Struct("<QQIH")
SIZE_FIELD_BYTES = 8
STATE_AT = PLACE.size  # in an entry
READABLE = 1  # among the states
_COUNT = struct.Struct("<Q")
_COUNT_BYTES = _COUNT.size  # an attribute of a Struct is slow to look up
_ONE_COPY = struct.Struct(f"<Q{BLOB_BYTES}s")
_LENGTH = struct.Struct("<I")
_LENGTH_BYTES = _LENGTH.size
_NUMBER_BYTES = {kind: struct.calcsize(kind) for kind in "BHIiQ"}
_WRITE_OK = 1  # among the actions of BATCH_UPDATE
_WRITE_FAILED = 2
_REPLICATE_HEAD = struct.Struct("<iQ")  # of its answer: the result of the whole, and the number of results
_REPLICATE_RESULTS_AT = FIELDS_AT + _REPLICATE_HEAD.size
_NO_SUCH_RANK = 0xFFFF_FFFE  # one more stands for any rank
_NO_OPERATION = 0xFFFF_FFFF_FFFF_FFFF  # a client reports the end of a key of which it has no save open
_RESPONSE = 2  # the message id of a plain answer


class MemoryGrant(NamedTuple):
    """Memory that is about to be written. ``operation`` is the number by which the writer reports the end."""

    entries: list[Entry]
    operation: int


def key_of(entry: Entry) -> bytes:
    return entry[BLOB_BYTES:]


def writer_rank(operation: int) -> int:
    """Returns the rank of the client that has numbered this operation."""
    return operation >> 32


def is_same_block(first: Entry, second: Entry) -> bool:
    """Returns whether both entries name the same key at the same place."""
    if first == second:  # as for a removal
        return True
    return first[:STATE_AT] == second[:STATE_AT] and first[BLOB_BYTES:] == second[BLOB_BYTES:]


def replayed_entries(register: bytes) -> list[Entry]:
    """Returns the entries of a provider's list that one REGISTER request carries."""
    registration = framing.parse_registration(register)
    if registration is None:
        raise FramingError("a registration of an unknown layout")
    fields = _FieldReader(register, registration.entries_at)
    entries = []
    for _ in range(registration.entry_count):
        key = fields.read_string()
        entries.append(fields.read_bytes(BLOB_BYTES) + key)
    fields.read_bytes(1)  # whether it has SSDs
    fields.check_end()
    return entries


def replicated_changes(replicate: bytes) -> list[tuple[int, Entry]]:
    """Returns the (operation, entry) pairs of a REPLICATE request: three vectors, of operations, keys and blobs."""
    # A large pool has about one request for each saved key, so this walks all three at once, and makes no calls of ours.
    changes = []
    try:
        (count,) = _COUNT.unpack_from(replicate, FIELDS_AT)
        operations_at = FIELDS_AT + _COUNT_BYTES
        key_end = keys_at = operations_at + 4 * count + _COUNT_BYTES
        blob_at = blobs_at = len(replicate) - BLOB_BYTES * count
        for (operation,) in _LENGTH.iter_unpack(replicate[operations_at : keys_at - _COUNT_BYTES]):
            key_at = key_end + _LENGTH_BYTES
            key_end = key_at + _LENGTH.unpack_from(replicate, key_end)[0]
            changes.append((operation, replicate[blob_at : blob_at + BLOB_BYTES] + replicate[key_at:key_end]))
            blob_at += BLOB_BYTES
    except OverflowError, struct.error:
        raise FramingError("the frame ends within a field") from None
    count_field = replicate[FIELDS_AT:operations_at]
    if not count_field == replicate[keys_at - _COUNT_BYTES : keys_at] == replicate[key_end:blobs_at]:
        raise FramingError("the frame has other fields than expected")
    return changes


def replicate_request(sequence: int, changes: Sequence[tuple[int, Entry]]) -> bytes:
    """Returns a REPLICATE request frame with these (operation, entry) pairs."""
    operations = _encode_numbers("I", [operation for operation, _ in changes])
    keys = _encode_keys([entry for _, entry in changes])
    blobs = _encode_vector([entry[:BLOB_BYTES] for _, entry in changes])
    return _encode_request(Opcode.REPLICATE, sequence, [operations, keys, blobs])


def parse_replicate_results(answer: bytes, change_count: int) -> tuple[int, ...] | None:
    """Returns each change's result from the answer to REPLICATE; ``None`` unless the provider has applied it.

    A made-up answer has no results.
    """
    if not has_replicated(answer, change_count):
        return None
    return struct.unpack_from(f"<{change_count}i", answer, _REPLICATE_RESULTS_AT)


def has_replicated(answer: bytes, change_count: int) -> bool:
    """Returns whether an answer to REPLICATE reports success, and has a result for each change."""
    has_room_for_results = len(answer) >= _REPLICATE_RESULTS_AT + 4 * change_count
    return has_room_for_results and _REPLICATE_HEAD.unpack_from(answer, FIELDS_AT) == (
        framing.RESULT_OK,
        change_count,
    )


def replicate_answer(sequence: int, results: Sequence[int]) -> bytes:
    """Returns a frame that answers REPLICATE with success and these results of its changes."""
    body = (
        framing.body_start(_RESPONSE) + struct.pack("<i", framing.RESULT_OK) + _encode_numbers("i", results)
    )
    return framing.encode_frame(Opcode.REPLICATE, sequence, body)


def unregister_request(sequence: int, rank: int, media: Sequence[int]) -> bytes:
    """Returns the request frame that takes a rank's segments and their keys out of the pool.

    Its layout is the same in all versions.
    """
    return _encode_request(
        Opcode.UNREGISTER, sequence, [struct.pack("<I", rank), _encode_numbers("H", media)]
    )


def parse_grant(opcode: int, request: bytes, answer: bytes) -> MemoryGrant:
    """Returns the memory that the answer to ALLOC or BATCH_ALLOC grants.

    A key that exists gets nothing, or layer-wise its own place.
    """
    if not framing.count_granted_keys(opcode, answer, framing.key_count(opcode, request)):
        return MemoryGrant([], 0)  # the answer to a call that has failed as a whole has other fields
    fields = _FieldReader(answer)
    if opcode == Opcode.ALLOC:
        keys = [_FieldReader(request).read_string()]
        operation = request[-8:]
        fields.read_bytes(4)  # protection, priority and the number of copies
        copies: list[Sequence[bytes]] = [fields.read_blobs()]
        results = struct.unpack("<i", fields.read_bytes(4))
    else:
        keys = _FieldReader(request).read_strings()
        operation = request[-16:-8]  # the length of the lease follows
        for kind in "HBQB":  # protections, priorities, leases and the numbers of copies
            fields.skip_numbers(kind)
        copies = fields.read_copies()
        results = fields.read_numbers("i")
    fields.check_end(keys, copies, results)
    entries = [
        blob + key
        for key, blobs, result in zip(keys, copies, results, strict=True)
        if result == framing.RESULT_OK
        for blob in blobs
    ]
    return MemoryGrant(entries, int.from_bytes(operation, "little"))


def answer_without_ranks(opcode: int, sequence: int, answer: bytes, ranks: Container[int]) -> bytes:
    """Returns an allocation's answer with an error for each key that lies in the memory of these ranks.

    ``parse_grant`` must have accepted the answer. A single ALLOC always gets the error.
    """
    if opcode == Opcode.ALLOC:
        return framing.error_answer(opcode, sequence, 1)
    fields = _FieldReader(answer)
    unchanged = [_encode_numbers(kind, fields.read_numbers(kind)) for kind in "HBQ"]
    fields.read_numbers("B")
    copies = fields.read_copies()
    results = list(fields.read_numbers("i"))
    for position, blobs in enumerate(copies):
        if any(_rank_of(blob) in ranks for blob in blobs):
            copies[position] = []
            results[position] = framing.RESULT_NOT_LINKED
    counts = _encode_numbers("B", [len(blobs) for blobs in copies])
    changed = [
        counts,
        _encode_vector([_encode_vector(blobs) for blobs in copies]),
        _encode_numbers("i", results),
    ]
    return framing.encode_frame(
        opcode, sequence, answer[framing.HEADER_BYTES : FIELDS_AT] + b"".join(unchanged + changed)
    )


def unwritten_part(grant: MemoryGrant, ranks: Container[int]) -> MemoryGrant:
    """Returns the part of a grant in the memory of these ranks, without keys that were readable before the grant."""
    entries = [entry for entry in grant.entries if _rank_of(entry) in ranks and entry[STATE_AT] != READABLE]
    return MemoryGrant(entries, grant.operation)


def _rank_of(entry: Entry) -> int:
    rank: int = PLACE.unpack_from(entry)[2]
    return rank


def copy_targets(opcode: int, request: bytes) -> list[Entry]:
    """Returns the entries to which BLOB_COPY or BATCH_BLOB_COPY has a provider write, as from its SSD."""
    fields = _FieldReader(request)
    if opcode == Opcode.BLOB_COPY:
        keys = [fields.read_string()]
        fields.read_bytes(BLOB_BYTES)  # the source
        targets = [fields.read_bytes(BLOB_BYTES)]
    else:
        keys = fields.read_strings()
        fields.read_blobs()  # the sources
        targets = fields.read_blobs()
    fields.check_end(keys, targets)
    return [blob + key for key, blob in zip(keys, targets, strict=True)]


def has_copied(answer: bytes, key_count: int) -> bool:
    """Returns whether a provider reports success for every key of a BATCH_BLOB_COPY; false for another layout."""
    return answer.endswith(_encode_numbers("i", [framing.RESULT_OK] * key_count))


def count_failed_writes(update: bytes, key_count: int) -> int:
    """Returns for how many of its keys a BATCH_UPDATE request of any version reports a failed write, without parsing."""
    actions_at = FIELDS_AT + _COUNT_BYTES
    return update.count(_WRITE_FAILED, actions_at, actions_at + key_count)


def ended_writes(update: bytes) -> list[tuple[int, bytes, int, bool]]:
    """Returns (rank, key, operation, succeeded) for each write to memory whose end a BATCH_UPDATE request reports.

    Writes to SSDs, and keys for which the client has no save open, are left out.
    """
    fields = _FieldReader(update)
    actions = fields.read_numbers("B")
    keys = fields.read_strings()
    ranks = fields.read_numbers("I")
    media = fields.read_numbers("H")
    operations = fields.read_numbers("Q")
    fields.check_end(actions, keys, ranks, media, operations)
    reports = zip(actions, ranks, media, keys, operations, strict=True)
    return [
        (rank, key, operation, action == _WRITE_OK)
        for action, rank, medium, key, operation in reports
        if action in (_WRITE_OK, _WRITE_FAILED) and medium != SSD and operation != _NO_OPERATION
    ]


def update_without_effect_on(update: bytes, keys: Container[bytes]) -> bytes:
    """Returns the BATCH_UPDATE request with a nonexistent rank for these keys, so that it does not affect them.

    The answer still has a result for each key.
    """
    fields = _FieldReader(update)
    fields.read_numbers("B")
    reported_keys = fields.read_strings()
    ranks_at = fields.at
    ranks = [
        _NO_SUCH_RANK if key in keys else rank
        for key, rank in zip(reported_keys, fields.read_numbers("I"), strict=True)
    ]
    return update[:ranks_at] + _encode_numbers("I", ranks) + update[fields.at :]


def failed_write_request(sequence: int, grant: MemoryGrant) -> bytes:
    """Returns the BATCH_UPDATE request after which the MetaService forgets a grant's keys and frees their memory."""
    places = [PLACE.unpack_from(entry) for entry in grant.entries]
    actions = _encode_numbers("B", [_WRITE_FAILED] * len(places))
    ranks = _encode_numbers("I", [rank for _, _, rank, _ in places])
    media = _encode_numbers("H", [medium for _, _, _, medium in places])
    operations = _encode_numbers("Q", [grant.operation] * len(places))
    return _encode_request(
        Opcode.BATCH_UPDATE, sequence, [actions, _encode_keys(grant.entries), ranks, media, operations]
    )


class _FieldReader:
    """Reads the fields of a frame in their order."""

    __slots__ = ("_frame", "at")

    def __init__(self, frame: bytes, at: int = FIELDS_AT) -> None:
        self._frame = frame
        self.at = at

    def read_bytes(self, size_bytes: int) -> bytes:
        """Returns the next ``size_bytes`` bytes and advances. Raises ``FramingError`` if the frame ends before."""
        start = self.at
        self.at = end = start + size_bytes
        if end > len(self._frame):
            raise FramingError("the frame ends within a field")
        return self._frame[start:end]

    def read_count(self) -> int:
        """Reads the 64-bit length of a vector."""
        try:
            count: int = _COUNT.unpack_from(self._frame, self.at)[0]
        except OverflowError, struct.error:
            raise FramingError("the frame ends within a field") from None
        self.at += _COUNT_BYTES
        return count

    def read_string(self) -> bytes:
        """Reads a string with a 32-bit length, undecoded. Raises ``FramingError`` if the frame ends before."""
        return self.read_bytes(int.from_bytes(self.read_bytes(_LENGTH_BYTES), "little"))

    def read_strings(self) -> list[bytes]:
        """Reads a vector of strings, undecoded. Raises ``FramingError`` if the frame ends before."""
        count = self.read_count()
        try:
            strings, end = framing.read_strings(self._frame, self.at, count) if count else ([], self.at)
        except struct.error:
            raise FramingError("the frame ends within a field") from None
        self.read_bytes(end - self.at)
        return strings

    def read_blobs(self) -> list[bytes]:
        """Reads a vector of blob descriptions, each of ``BLOB_BYTES``."""
        data = self.read_bytes(self.read_count() * BLOB_BYTES)
        return [data[start : start + BLOB_BYTES] for start in range(0, len(data), BLOB_BYTES)]

    def read_copies(self) -> list[Sequence[bytes]]:
        """Reads a vector that has, for each key, a vector of the blob descriptions of its copies."""
        count = self.read_count()
        end = self.at + count * _ONE_COPY.size
        # As usual, each key has one copy.
        if end <= len(self._frame):
            copies = list(_ONE_COPY.iter_unpack(self._frame[self.at : end]))
            if {copy_count for copy_count, _ in copies} == {1}:
                self.at = end
                return [(blob,) for _, blob in copies]
        return [self.read_blobs() for _ in range(count)]

    def read_numbers(self, kind: str) -> tuple[int, ...]:
        """Reads a vector of integers whose ``struct`` format character is ``kind``."""
        count = self.read_count()
        data = self.read_bytes(count * _NUMBER_BYTES[kind])
        return struct.unpack(f"<{count}{kind}", data)

    def skip_numbers(self, kind: str) -> None:
        """Passes over a vector of such integers. The next read notices a frame that is too short."""
        count = self.read_count()
        self.at += count * _NUMBER_BYTES[kind]

    def check_end(self, *vectors: Sequence[object]) -> None:
        """Raises ``FramingError`` unless the whole frame has been read and these vectors are equally long."""
        if self.at != len(self._frame) or len(set(map(len, vectors))) > 1:
            raise FramingError("the frame has other fields than expected")


def _encode_vector(items: Sequence[bytes]) -> bytes:
    return _COUNT.pack(len(items)) + b"".join(items)


def _encode_numbers(kind: str, numbers: Sequence[int]) -> bytes:
    """Returns a vector of integers whose ``struct`` format character is ``kind``, with its 64-bit length first."""
    return struct.pack(f"<Q{len(numbers)}{kind}", len(numbers), *numbers)


def _encode_keys(entries: Iterable[Entry]) -> bytes:
    """Returns the entries' keys as a vector of length-prefixed strings."""
    return _encode_vector([_LENGTH.pack(len(key)) + key for key in map(key_of, entries)])


def _encode_request(opcode: int, sequence: int, fields: list[bytes]) -> bytes:
    return framing.encode_frame(opcode, sequence, framing.body_start(opcode) + b"".join(fields))
