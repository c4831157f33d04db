"""PURE: selects keys from request frames by their hash, so that all nodes select the same ones."""

import collections
import enum
from collections.abc import Iterable
from typing import Final, NamedTuple
from zlib import crc32

from kvtierd.memcache import framing

# At most 32, since ``sample_requests`` selects by the upper 32 bits of a hash.
MAX_LEVEL: Final = 24
MAX_ACCESSES: Final = 32_000  # of one sample, and of all that wait for the model
STEP_SECONDS: Final = 0.1  # the ranks of an engine begin a layer-wise load within this time


class AccessKind(enum.IntEnum):
    """The type of an access.

    The values are sent to peers. The last three have key 0, which is in every sample.
    """

    LOOKUP = 0
    LOAD = 1
    STORE = 2  # amount: bytes in the pool
    ALL_LOOKUPS = 3  # amount: keys in that second, sampled or not
    ALL_LOADS = 4
    PURGE = 5


class KeyAccess(NamedTuple):
    """One sampled access. ``key`` is a 64-bit hash; ``kind`` is an ``AccessKind``, which says what ``amount`` means."""

    at_seconds: float
    kind: int
    key: int = 0
    amount: int = 0


def key_limit(level: int) -> int:
    """Returns the bound below which a key belongs to the sample of rate ``2 ** -level``."""
    return 1 << (64 - level)


def thin_out(accesses: list[KeyAccess], level: int) -> int:
    """Halves the sampling rate, in place, until at most ``MAX_ACCESSES`` accesses are left; returns the new level."""
    while len(accesses) > MAX_ACCESSES and level < MAX_LEVEL:
        level += 1
        limit = key_limit(level)
        accesses[:] = [access for access in accesses if access.key < limit]
    del accesses[MAX_ACCESSES:]
    return level


def sample_requests(requests: Iterable[tuple[float, int, bytes]], level: int) -> tuple[list[KeyAccess], int]:
    """Returns the sampled accesses of requests (time, opcode, frame), and the level used: ``level`` or higher.

    The accesses end with the totals of lookups and loads in each second. A lookup that is part of a layer-wise load
    counts only in the totals, and a removal of all keys becomes a ``PURGE``.
    """
    accesses: list[KeyAccess] = []
    totals: collections.Counter[tuple[int, int]] = collections.Counter()
    leased_at_seconds = 0.0
    leased_keys: list[bytes] = []
    for at, opcode, frame in requests:
        keys, sizes = framing.request_keys(opcode, frame)
        kind = AccessKind.STORE
        if opcode in framing.LOOKUP_OPCODES:
            kind = AccessKind.LOOKUP
            totals[round(at), AccessKind.ALL_LOOKUPS] += len(keys)
            if keys == leased_keys and 0 <= at - leased_at_seconds < STEP_SECONDS:
                continue  # a part of that load, which would make the next rank's lease a new reference
        elif opcode in framing.READ_OPCODES:
            kind = AccessKind.LOAD
            totals[round(at), AccessKind.ALL_LOADS] += len(keys)
            if keys and opcode == framing.Opcode.BATCH_UPDATE_LEASE:
                leased_at_seconds = at
                leased_keys = keys
        elif opcode == framing.Opcode.REMOVE_ALL:
            accesses.append(KeyAccess(at, AccessKind.PURGE))
        # The upper half of a key's hash selects it, so the lower half is computed only for selected keys.
        limit = key_limit(level) >> 32
        for index, high in enumerate(map(crc32, keys)):
            if high < limit:
                # The master merges all nodes' samples, so every release must compute the same hash.
                low = crc32(keys[index][::-1])
                # ``request_keys`` gives one size for each key of a write, and none for other requests.
                size_bytes = sizes[index] if sizes else 0
                accesses.append(KeyAccess(at, kind, high << 32 | low, size_bytes))
        level = thin_out(accesses, level)
    return accesses + [KeyAccess(at, kind, 0, count) for (at, kind), count in totals.items()], level
