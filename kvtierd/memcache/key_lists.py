"""The frames that say which key lies where, in the layout of MemCache 1.3.0. Pure.

Each provider keeps a *list* of the keys in its memory. The MetaService changes it with REPLICATE, and the provider
replays it with REGISTER whenever it connects. An *entry* of such a list is kept here as one ``bytes``, to save memory:
MemCache's description of the blob, and then the key.

Every function takes a whole frame, and raises ``FramingError`` if that has another layout.
"""

from __future__ import annotations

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
STATE_AT = PLACE.size  # in an entry
READABLE = 1  # among the states
_COUNT = struct.Struct("<Q")
_LENGTH = struct.Struct("<I")
_WRITE_OK = 1  # among the actions of BATCH_UPDATE
_WRITE_FAILED = 2
_NO_SUCH_RANK = 0xFFFF_FFFE  # one more stands for any rank
_NO_OPERATION = 0xFFFF_FFFF_FFFF_FFFF  # a client reports the end of a key of which it has no save open
_RESPONSE = 2  # the message id of a plain answer


class MemoryGrant(NamedTuple):
    """Memory that is about to be written. ``operation`` is the number by which the writer reports the end."""

    entries: list[Entry]
    operation: int


def key_of(entry: Entry) -> bytes:
    return entry[BLOB_BYTES:]


def writer_of(operation: int) -> int:
    """The rank of the client that has numbered this operation."""
    return operation >> 32


def is_same_block(first: Entry, second: Entry) -> bool:
    """Whether both name the same key at the same place."""
    return first[: PLACE.size] == second[: PLACE.size] and first[BLOB_BYTES:] == second[BLOB_BYTES:]


def replayed_entries(register: bytes) -> list[Entry]:
    """The part of a provider's list that one REGISTER request has."""
    registration = framing.parse_registration(register)
    if registration is None:
        raise FramingError("a registration of an unknown layout")
    fields = _Fields(register, registration.entries_at)
    entries = []
    for _ in range(registration.entry_count):
        key = fields.string()
        entries.append(fields.take(BLOB_BYTES) + key)
    fields.take(1)  # whether it has SSDs
    fields.end()
    return entries


def replicated_changes(replicate: bytes) -> list[tuple[int, Entry]]:
    """The operations of a REPLICATE request, each with its entry."""
    fields = _Fields(replicate)
    operations = fields.numbers("I")
    keys = fields.strings()
    blobs = fields.blobs()
    fields.end(operations, keys, blobs)
    return [(operation, blob + key) for operation, key, blob in zip(operations, keys, blobs, strict=True)]


def replicate_request(sequence: int, changes: Sequence[tuple[int, Entry]]) -> bytes:
    """The opposite of ``replicated_changes``."""
    operations = _numbers("I", [operation for operation, _ in changes])
    keys = _keys([entry for _, entry in changes])
    blobs = _vector([entry[:BLOB_BYTES] for _, entry in changes])
    return _request(Opcode.REPLICATE, sequence, [operations, keys, blobs])


def change_results(answer: bytes, change_count: int) -> tuple[int, ...] | None:
    """The results of a REPLICATE request; ``None`` unless the provider has applied it. A made-up answer has none."""
    fields = _Fields(answer)
    try:
        (result,) = struct.unpack("<i", fields.take(4))
        results = fields.numbers("i")
    except FramingError:
        return None
    return results if result == framing.RESULT_OK and len(results) == change_count else None


def replicate_answer(sequence: int, results: Sequence[int]) -> bytes:
    """The opposite of ``change_results``."""
    body = framing.body_start(_RESPONSE) + struct.pack("<i", framing.RESULT_OK) + _numbers("i", results)
    return framing.encode_frame(Opcode.REPLICATE, sequence, body)


def unregister_request(sequence: int, rank: int, media: Sequence[int]) -> bytes:
    """The request that takes a rank's segments and their keys out of the pool. Its layout is the same in all versions."""
    return _request(Opcode.UNREGISTER, sequence, [struct.pack("<I", rank), _numbers("H", media)])


def allocated(opcode: int, request: bytes, answer: bytes) -> MemoryGrant:
    """What the answer to ALLOC or BATCH_ALLOC grants. A key that exists gets nothing, or layer-wise its own place."""
    if not framing.granted_keys(opcode, answer, framing.key_count(opcode, request)):
        return MemoryGrant([], 0)  # the answer to a call that has failed as a whole has other fields
    fields = _Fields(answer)
    if opcode == Opcode.ALLOC:
        keys = [_Fields(request).string()]
        operation = request[-8:]
        fields.take(4)  # protection, priority and the number of copies
        copies = [fields.blobs()]
        results = struct.unpack("<i", fields.take(4))
    else:
        keys = _Fields(request).strings()
        operation = request[-16:-8]  # the length of the lease follows
        for kind in "HBQB":  # protections, priorities, leases and the numbers of copies
            fields.numbers(kind)
        copies = [fields.blobs() for _ in range(fields.count())]
        results = fields.numbers("i")
    fields.end(keys, copies, results)
    entries = []
    for key, blobs, result in zip(keys, copies, results, strict=True):
        if result == framing.RESULT_OK:
            entries += [blob + key for blob in blobs]
    return MemoryGrant(entries, int.from_bytes(operation, "little"))


def without_ranks(opcode: int, sequence: int, answer: bytes, ranks: Container[int]) -> bytes:
    """An answer that ``allocated`` has read, with an error for each key that lies in the memory of these ranks."""
    if opcode == Opcode.ALLOC:
        return framing.error_answer(opcode, sequence, 1)
    fields = _Fields(answer)
    unchanged = [_numbers(kind, fields.numbers(kind)) for kind in "HBQ"]
    fields.numbers("B")
    copies = [fields.blobs() for _ in range(fields.count())]
    results = list(fields.numbers("i"))
    for position, blobs in enumerate(copies):
        if any(_rank_of(blob) in ranks for blob in blobs):
            copies[position] = []
            results[position] = framing.RESULT_NOT_LINKED
    counts = _numbers("B", [len(blobs) for blobs in copies])
    changed = [counts, _vector([_vector(blobs) for blobs in copies]), _numbers("i", results)]
    return framing.encode_frame(
        opcode, sequence, answer[framing.HEADER_BYTES : FIELDS_AT] + b"".join(unchanged + changed)
    )


def unwritten_part(grant: MemoryGrant, ranks: Container[int]) -> MemoryGrant:
    """The entries in the memory of these ranks, but for keys that were readable before the grant."""
    entries = [entry for entry in grant.entries if _rank_of(entry) in ranks and entry[STATE_AT] != READABLE]
    return MemoryGrant(entries, grant.operation)


def _rank_of(entry: Entry) -> int:
    rank: int = PLACE.unpack_from(entry)[2]
    return rank


def copy_targets(opcode: int, request: bytes) -> list[Entry]:
    """Where BLOB_COPY or BATCH_BLOB_COPY has a provider write, as when it reads blocks from its SSD."""
    fields = _Fields(request)
    if opcode == Opcode.BLOB_COPY:
        keys = [fields.string()]
        fields.take(BLOB_BYTES)  # the source
        targets = [fields.take(BLOB_BYTES)]
    else:
        keys = fields.strings()
        fields.blobs()  # the sources
        targets = fields.blobs()
    fields.end(keys, targets)
    return [blob + key for key, blob in zip(keys, targets, strict=True)]


def has_copied(answer: bytes, key_count: int) -> bool:
    """Whether a provider reports success for every key of a BATCH_BLOB_COPY."""
    return answer.endswith(_numbers("i", [framing.RESULT_OK] * key_count))


def ended_writes(update: bytes) -> list[tuple[int, bytes, int, bool]]:
    """The rank, key and operation of each write whose end a BATCH_UPDATE request reports, and whether it is complete."""
    fields = _Fields(update)
    actions = fields.numbers("B")
    keys = fields.strings()
    ranks = fields.numbers("I")
    media = fields.numbers("H")
    operations = fields.numbers("Q")
    fields.end(actions, keys, ranks, media, operations)
    reports = zip(actions, ranks, media, keys, operations, strict=True)
    return [
        (rank, key, operation, action == _WRITE_OK)
        for action, rank, medium, key, operation in reports
        if action in (_WRITE_OK, _WRITE_FAILED) and medium != SSD and operation != _NO_OPERATION
    ]


def without_effect_on(update: bytes, keys: Container[bytes]) -> bytes:
    """A BATCH_UPDATE request that names no existing rank for these keys. Its answer keeps a result for each."""
    fields = _Fields(update)
    fields.numbers("B")
    reported_keys = fields.strings()
    ranks_at = fields.at
    ranks = [
        _NO_SUCH_RANK if key in keys else rank
        for key, rank in zip(reported_keys, fields.numbers("I"), strict=True)
    ]
    return update[:ranks_at] + _numbers("I", ranks) + update[fields.at :]


def failed_write_request(sequence: int, grant: MemoryGrant) -> bytes:
    """The BATCH_UPDATE request after which the MetaService forgets these keys and frees their memory."""
    places = [PLACE.unpack_from(entry) for entry in grant.entries]
    actions = _numbers("B", [_WRITE_FAILED] * len(places))
    ranks = _numbers("I", [rank for _, _, rank, _ in places])
    media = _numbers("H", [medium for _, _, _, medium in places])
    operations = _numbers("Q", [grant.operation] * len(places))
    return _request(Opcode.BATCH_UPDATE, sequence, [actions, _keys(grant.entries), ranks, media, operations])


class _Fields:
    """Reads the fields of a frame in their order."""

    __slots__ = ("_frame", "at")

    def __init__(self, frame: bytes, at: int = FIELDS_AT) -> None:
        self._frame = frame
        self.at = at

    def take(self, size_bytes: int) -> bytes:
        start = self.at
        self.at = end = start + size_bytes
        if end > len(self._frame):
            raise FramingError("the frame ends within a field")
        return self._frame[start:end]

    def count(self) -> int:
        return int.from_bytes(self.take(_COUNT.size), "little")

    def string(self) -> bytes:
        return self.take(int.from_bytes(self.take(_LENGTH.size), "little"))

    def strings(self) -> list[bytes]:
        # Each saved key passes here four times, so the loop makes no calls of ours.
        count = self.count()
        frame = self._frame
        end = self.at
        strings = []
        try:
            for _ in range(count):
                start = end + _LENGTH.size
                end = start + _LENGTH.unpack_from(frame, end)[0]
                strings.append(frame[start:end])
        except struct.error:
            raise FramingError("the frame ends within a field") from None
        self.take(end - self.at)
        return strings

    def blobs(self) -> list[bytes]:
        data = self.take(self.count() * BLOB_BYTES)
        return [data[start : start + BLOB_BYTES] for start in range(0, len(data), BLOB_BYTES)]

    def numbers(self, kind: str) -> tuple[int, ...]:
        count = self.count()
        data = self.take(count * struct.calcsize(kind))
        return struct.unpack(f"<{count}{kind}", data)

    def end(self, *vectors: Sequence[object]) -> None:
        """Checks that nothing follows, and that these vectors are equally long."""
        if self.at != len(self._frame) or len(set(map(len, vectors))) > 1:
            raise FramingError("the frame has other fields than expected")


def _vector(items: Sequence[bytes]) -> bytes:
    return _COUNT.pack(len(items)) + b"".join(items)


def _numbers(kind: str, numbers: Sequence[int]) -> bytes:
    return struct.pack(f"<Q{len(numbers)}{kind}", len(numbers), *numbers)


def _keys(entries: Iterable[Entry]) -> bytes:
    return _vector([_LENGTH.pack(len(key)) + key for key in map(key_of, entries)])


def _request(opcode: int, sequence: int, fields: list[bytes]) -> bytes:
    return framing.encode_frame(opcode, sequence, framing.body_start(opcode) + b"".join(fields))
