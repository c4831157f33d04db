"""Frames about keys and their memory, as MemCache 1.3.0's clients and MetaService make them."""

import struct

from kvtierd.memcache import framing
from kvtierd.memcache.framing import BLOB_BYTES, Opcode
from kvtierd.memcache.key_lists import DRAM, PLACE, READABLE, STATE_AT, key_of

ADD = 0
_ONE_BYTE_OF_DRAM = struct.pack("<QIHQI", 1, 1, DRAM, 0, 0)


def entry(key, address, size=1, rank=0, medium=DRAM):
    return PLACE.pack(size, address, rank, medium).ljust(BLOB_BYTES, b"\0") + key


def as_readable(unwritten):
    return unwritten[:STATE_AT] + bytes([READABLE]) + unwritten[STATE_AT + 1 :]


def _frame(opcode, sequence, *fields):
    return framing.encode_frame(opcode, sequence, framing.body_start(opcode) + b"".join(fields))


def _string(text):
    return struct.pack("<I", len(text)) + text


def _one(kind, value):
    return struct.pack(f"<Q{kind}", 1, value)


def register(sequence, entries=(), rank=0, *, ssds=False, segment=(0, 1 << 30)):
    address, size_bytes = segment
    head = (
        struct.pack("<I", rank) + _string(b"") + _one("H", DRAM) + _one("Q", address) + _one("Q", size_bytes)
    )
    listed = [_string(key_of(each)) + each[:BLOB_BYTES] for each in entries]
    return _frame(Opcode.REGISTER, sequence, head, struct.pack("<Q", len(listed)), *listed, bytes([ssds]))


def remove_all(sequence):
    return _frame(Opcode.REMOVE_ALL, sequence)


def success(opcode, sequence, results=0):
    return _frame(opcode, sequence, struct.pack("<iQ", 0, results), bytes(4 * results))


def allocate(operation, key):
    """``operation`` serves as the sequence number too."""
    return _frame(Opcode.ALLOC, operation, _string(key), struct.pack("<QIHQIQ", 1, 1, DRAM, 0, 0, operation))


def grant(operation, granted):
    return _frame(Opcode.ALLOC, operation, bytes(4), _one("40s", granted[:BLOB_BYTES]), bytes(4))


def _vector(items):
    return struct.pack("<Q", len(items)) + b"".join(items)


def _keys(entries):
    return _vector([_string(key_of(each)) for each in entries])


def allocate_batch(operation, entries, *, sequence=None, options=_ONE_BYTE_OF_DRAM, flags=0):
    call = struct.pack("<IQQ", flags, operation, 0)
    return _frame(Opcode.BATCH_ALLOC, sequence or operation, _keys(entries), options * len(entries), call)


def grant_batch(operation, entries):
    numbers = [_vector([bytes(size_bytes)] * len(entries)) for size_bytes in (2, 1, 8)]
    counts = _vector([b"\1"] * len(entries))
    copies = _vector([_vector([each[:BLOB_BYTES]]) for each in entries])
    return _frame(Opcode.BATCH_ALLOC, operation, *numbers, counts, copies, _vector([bytes(4)] * len(entries)))


def write_ended(operation, written):
    return writes_ended(operation, [written], sequence=operation)


def writes_ended(operation, entries, *, sequence):
    count = len(entries)
    _, _, ranks, media = zip(*map(PLACE.unpack_from, entries), strict=True)
    places = struct.pack(f"<Q{count}IQ{count}H", count, *ranks, count, *media)
    operations = _vector([struct.pack("<Q", operation)] * count)
    return _frame(Opcode.BATCH_UPDATE, sequence, _vector([b"\1"] * count), _keys(entries), places, operations)


def read_from_ssd(sequence, target):
    key = struct.pack("<Q", 1) + _string(key_of(target))
    return _frame(Opcode.BATCH_BLOB_COPY, sequence, key, _one("40s", b""), _one("40s", target[:BLOB_BYTES]))
