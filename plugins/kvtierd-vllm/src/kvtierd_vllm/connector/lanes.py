"""Staging buffers (*lanes*) for transfers, and the layout of the objects in them.

An object is ``seal, block of layer 0, block of layer 1, ..., seal``, and a lane holds a few consecutive objects. A
hung call keeps its lane, so a late write never reaches the KV cache.
"""

from __future__ import annotations

import queue
from collections.abc import Iterator
from typing import Final, Protocol

from .keys import SEAL_BYTES, seal
from .store import Span

SEALS_BYTES: Final = 2 * SEAL_BYTES


class BlockCopier(Protocol):
    """Copies blocks between the KV cache and the memory of the lanes."""

    block_bytes: int  # of all layers

    def copy_out(self, block_id: int, offset: int) -> None:
        """Copies a block from the KV cache to this byte offset in the lanes."""
        ...

    def copy_in(self, block_id: int, offset: int) -> None:
        """Copies a block from this byte offset in the lanes to the KV cache."""
        ...


class Lane:
    """One staging buffer. ``offset`` is its byte offset in the memory of all lanes."""

    def __init__(self, memory: memoryview, address: int, offset: int, block_bytes: int, blocks: int) -> None:
        self._memory = memory
        self._address = address
        self._offset = offset
        self._block_bytes = block_bytes
        self.blocks = blocks

    def spans(self, count: int) -> list[Span]:
        """Returns the address and size of each of the lane's first ``count`` objects."""
        size = self._block_bytes + SEALS_BYTES
        return [Span(self._address + self._offset + i * size, size) for i in range(count)]

    def block_offset(self, index: int) -> int:
        """Returns the byte offset of this object's block in the memory of all lanes."""
        return self._offset + index * (self._block_bytes + SEALS_BYTES) + SEAL_BYTES

    def write_seals(self, index: int, key: str) -> None:
        """Puts the seals around a block."""
        mark = seal(key)
        for place in self._seal_slices(index):
            self._memory[place] = mark

    def is_object_of(self, index: int, key: str) -> bool:
        """Returns whether both seals of the object at ``index`` match the key."""
        expected = seal(key)
        return all(self._memory[place] == expected for place in self._seal_slices(index))

    def clear_seals(self, index: int) -> None:
        """Clears the seals, so that stale data cannot pass for a loaded object."""
        for place in self._seal_slices(index):
            self._memory[place] = bytes(SEAL_BYTES)

    def _seal_slices(self, index: int) -> Iterator[slice]:
        start = self.block_offset(index)
        yield slice(start - SEAL_BYTES, start)
        yield slice(start + self._block_bytes, start + self._block_bytes + SEAL_BYTES)


class Lanes:
    """A fixed number of lanes. Thread-safe."""

    def __init__(self, lanes: list[Lane]) -> None:
        self._free: queue.SimpleQueue[Lane] = queue.SimpleQueue()
        self.blocks = lanes[0].blocks
        for lane in lanes:
            self._free.put(lane)

    def take(self, timeout_seconds: float) -> Lane | None:
        """Waits for a free lane and takes it. Returns ``None`` on timeout."""
        try:
            return self._free.get(timeout=max(0.0, timeout_seconds))
        except queue.Empty:
            return None

    def release(self, lane: Lane) -> None:
        self._free.put(lane)


def lane_blocks(lane_bytes: int, block_bytes: int) -> int:
    """Returns how many blocks fit a lane of about this size, at least one."""
    return max(1, lane_bytes // (block_bytes + SEALS_BYTES))


def cut_lanes(
    memory: memoryview, address: int, block_bytes: int, blocks: int, counts: tuple[int, ...]
) -> list[Lanes]:
    """Divides flat memory at ``address`` into one group of lanes for each of ``counts``.

    Raises ``ValueError`` unless the lanes fill the memory exactly.
    """
    size = blocks * (block_bytes + SEALS_BYTES)
    if memory.nbytes != size * sum(counts):
        raise ValueError(f"{sum(counts)} lanes of {size} bytes do not make {memory.nbytes}")
    groups = []
    position = 0
    for count in counts:
        lanes = [Lane(memory, address, (position + i) * size, block_bytes, blocks) for i in range(count)]
        groups.append(Lanes(lanes))
        position += count
    return groups
