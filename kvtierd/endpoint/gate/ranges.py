"""A table of entries whose ranges of memory do not overlap. Pure."""

from __future__ import annotations

import bisect
import collections

from kvtierd.memcache.key_lists import PLACE, Entry

# The addresses are kept sorted within each region. In one list of a million, an insertion would move megabytes.
REGION_BYTES = 32 * 1024 * 1024


class RangeTable:
    """Entries by address, with a search for overlapping ranges.

    Others may read ``entries``, and replace an entry by one of the same range.
    """

    def __init__(self) -> None:
        self.entries: dict[int, Entry] = {}
        self._regions: collections.defaultdict[int, list[int]] = collections.defaultdict(list)
        self._largest_bytes = 0

    def add(self, address: int, size_bytes: int, entry: Entry) -> None:
        """Adds the entry at the address. The caller must ensure that the range is free."""
        self.entries[address] = entry
        bisect.insort(self._regions[address // REGION_BYTES], address)
        self._largest_bytes = max(self._largest_bytes, size_bytes)

    def pop(self, address: int) -> Entry:
        addresses = self._regions[address // REGION_BYTES]
        del addresses[bisect.bisect_left(addresses, address)]
        return self.entries.pop(address)

    def find_overlapping(self, address: int, size_bytes: int) -> list[int]:
        """Returns the addresses of the entries that share a byte with this range, highest first."""
        end = address + size_bytes
        earliest = address - self._largest_bytes
        overlapping: list[int] = []
        # Backwards from the end of the range, until an entry lies wholly before it.
        for region in range(end // REGION_BYTES, earliest // REGION_BYTES - 1, -1):
            addresses = self._regions.get(region, ())
            index = bisect.bisect_left(addresses, end)
            while index:
                index -= 1
                start = addresses[index]
                if start < address and start + PLACE.unpack_from(self.entries[start])[0] <= address:
                    return overlapping
                overlapping.append(start)
        return overlapping
