"""Frames about keys and their memory, as MemCache 1.3.0's clients and MetaService make them."""

import struct

from kvtierd.memcache import framing
from kvtierd.memcache.framing import BLOB_BYTES, Opcode
from kvtierd.memcache.key_lists import DRAM, PLACE, READABLE, STATE_AT, key_of

ADD = 0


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


def register(sequence, entries=(), rank=0, *, ssds=False):
    head = struct.pack("<I", rank) + _string(b"") + _one("H", DRAM) + _one("Q", 0) + _one("Q", 1 << 30)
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


def allocate_batch(operation, entries):
    options = struct.pack("<QIHQI", 1, 1, DRAM, 0, 0) * len(entries)
    keys = _vector([_string(key_of(each)) for each in entries])
    return _frame(Opcode.BATCH_ALLOC, operation, keys, options, struct.pack("<IQQ", 0, operation, 0))


def grant_batch(operation, entries):
    numbers = [_vector([bytes(size_bytes)] * len(entries)) for size_bytes in (2, 1, 8)]
    counts = _vector([b"\1"] * len(entries))
    copies = _vector([_vector([each[:BLOB_BYTES]]) for each in entries])
    return _frame(Opcode.BATCH_ALLOC, operation, *numbers, counts, copies, _vector([bytes(4)] * len(entries)))


def write_ended(operation, written):
    _, _, rank, medium = PLACE.unpack_from(written)
    key = struct.pack("<Q", 1) + _string(key_of(written))
    place = _one("I", rank) + _one("H", medium)
    return _frame(Opcode.BATCH_UPDATE, operation, _one("B", 1), key, place, _one("Q", operation))


def read_from_ssd(sequence, target):
    key = struct.pack("<Q", 1) + _string(key_of(target))
    return _frame(Opcode.BATCH_BLOB_COPY, sequence, key, _one("40s", b""), _one("40s", target[:BLOB_BYTES]))
