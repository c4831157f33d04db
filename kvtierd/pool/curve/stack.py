"""PURE: an LRU stack that tells at what depth, in bytes, each key is found."""

from __future__ import annotations

from typing import Final

_SLOTS_PER_SUM: Final = 128  # slots that share a sum


class LruStack:
    """Keys with sizes, in the order of their last use.

    Each use takes a new slot and empties the key's old slot; ``compact`` frees the empty slots.
    """

    def __init__(self) -> None:
        self.slots: dict[int, int] = {}  # by key, least recently used first
        self.sizes: list[int] = []  # by slot
        self.total_bytes = 0
        self._sums: list[int] = []

    def push(self, key: int, size_bytes: int) -> None:
        """Puts a key that is not in the stack on top."""
        self.slots[key] = slot = len(self.sizes)
        self.sizes.append(size_bytes)
        if slot % _SLOTS_PER_SUM == 0:
            self._sums.append(0)
        self._sums[-1] += size_bytes
        self.total_bytes += size_bytes

    def touch(self, key: int, size_bytes: int = 0) -> int | None:
        """Moves a key to the top, with a new size if given, and returns the key's former depth in bytes.

        The depth is the size of the smallest cache that held the key. An unknown key is not added, and gives ``None``.
        """
        slot = self.slots.pop(key, None)
        if slot is None:
            return None
        run = slot // _SLOTS_PER_SUM
        depth_bytes = sum(self.sizes[slot : (run + 1) * _SLOTS_PER_SUM]) + sum(self._sums[run + 1 :])
        old_bytes = self.sizes[slot]
        self.sizes[slot] = 0
        self._sums[run] -= old_bytes
        self.total_bytes -= old_bytes
        self.push(key, size_bytes or old_bytes)
        return depth_bytes

    def compact(self, key_limit: int, max_bytes: float) -> None:
        """Rebuilds the stack with only the keys below ``key_limit`` that begin within ``max_bytes`` of the top."""
        sampled = [(key, self.sizes[slot]) for key, slot in self.slots.items() if key < key_limit]
        self.slots = {}
        self.sizes = []
        self._sums = []
        self.total_bytes = 0
        above_bytes = sum(size for _, size in sampled)
        for key, size in sampled:
            above_bytes -= size
            if above_bytes < max_bytes:
                self.push(key, size)
