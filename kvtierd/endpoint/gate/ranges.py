"""A table of entries whose ranges of memory do not overlap. Pure."""

import bisect
import collections
import dataclasses
from collections.abc import Iterator

from kvtierd.memcache.key_lists import SIZE_FIELD_BYTES, Entry

# The addresses are kept sorted within each region. In one list of a million, an insertion would move megabytes.
REGION_BYTES = 32 * 1024 * 1024


@dataclasses.dataclass(slots=True)
class RangeBudget:
    """How many more ranges the tables that share it may have. A replay can overdraw it."""

    room: int


def is_vacant(occupant: bytes) -> bool:
    return len(occupant) == SIZE_FIELD_BYTES


class RangeTable:
    """Ranges by address, each with an entry or vacant.

    A range outlives its entry, because the next block nearly always fits it exactly and then needs no search.

    Attributes:
        occupants: By address, the range's entry, or only that entry's size field if it is vacant. Others may read it,
            and replace an occupant by one of the same size.
    """

    __slots__ = ("_largest_bytes", "_regions", "budget", "occupants")

    def __init__(self, budget: RangeBudget) -> None:
        self.budget = budget
        self.occupants: dict[int, bytes] = {}
        self._regions: collections.defaultdict[int, list[int]] = collections.defaultdict(list)
        self._largest_bytes = 0

    def entries(self) -> Iterator[Entry]:
        return (occupant for occupant in self.occupants.values() if not is_vacant(occupant))

    def add(self, address: int, size_bytes: int, entry: Entry) -> None:
        """Adds the entry's range. The caller must ensure that no range overlaps it."""
        self.budget.room -= 1
        self.occupants[address] = entry
        bisect.insort(self._regions[address // REGION_BYTES], address)
        self._largest_bytes = max(self._largest_bytes, size_bytes)

    def pop(self, address: int) -> bytes:
        """Removes the range, and returns its occupant."""
        addresses = self._regions[address // REGION_BYTES]
        del addresses[bisect.bisect_left(addresses, address)]
        self.budget.room += 1
        return self.occupants.pop(address)

    def clear(self) -> None:
        self.budget.room += len(self.occupants)
        self.occupants.clear()
        self._regions.clear()

    def find_overlapping(self, address: int, size_bytes: int) -> list[int]:
        """Returns the addresses of the ranges that share a byte with this one, highest first."""
        end = address + size_bytes
        earliest = address - self._largest_bytes
        overlapping: list[int] = []
        # Backwards from the end of the range, until a range lies wholly before it.
        for region in range(end // REGION_BYTES, earliest // REGION_BYTES - 1, -1):
            addresses = self._regions.get(region, ())
            index = bisect.bisect_left(addresses, end)
            while index:
                index -= 1
                start = addresses[index]
                if start < address and start + self._size_bytes_at(start) <= address:
                    return overlapping
                overlapping.append(start)
        return overlapping

    def _size_bytes_at(self, address: int) -> int:
        return int.from_bytes(self.occupants[address][:SIZE_FIELD_BYTES], "little")
