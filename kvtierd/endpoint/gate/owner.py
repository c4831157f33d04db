"""What the gate knows of one provider's list. Pure.

A *claim* says which key a range of the provider's memory was last granted to. A *debt* is an entry that the provider
must still remove from its list. Every entry of the list that names memory is either a claim or a debt.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterable

from kvtierd.endpoint.gate.ranges import RangeTable
from kvtierd.memcache.key_lists import PLACE, REMOVE, SSD, Entry, is_same_block, key_of

MAX_REMOVALS = 1024  # in one request; MemCache's own limit


class Owner:
    """It lasts for one link of the provider. Only one change of the list may be under way, until ``answered``."""

    def __init__(self) -> None:
        self.debts: collections.deque[Entry] = collections.deque()
        self.paid = 0  # how many debts the provider has confirmed
        self._claims = RangeTable()
        # A claim's address is first in both ``_writing`` and ``_unlisted``, then only in the second, then in neither.
        self._writing: dict[int, tuple[bytes, int]] = {}  # with its key and operation
        self._unlisted: set[int] = set()
        self._addresses_of_writes: dict[tuple[bytes, int], int] = {}  # the inverse of ``_writing``
        # What the change under way removes: some claims, or the first debts.
        self._leaving: set[int] = set()
        self._paying = 0

    @property
    def claim_count(self) -> int:
        return len(self._claims.entries)

    @property
    def has_open_writes(self) -> bool:
        return bool(self._writing)

    def take_over(self, entries: Iterable[Entry]) -> bool:
        """Claims the memory of replayed entries. Returns false if two overlap, so that one of them is wrong."""
        for entry in entries:
            size_bytes, address, _, medium = PLACE.unpack_from(entry)
            if medium == SSD:
                continue
            if self._claims.overlapping(address, size_bytes):
                return False
            self._claims.add(address, size_bytes, entry)
        return True

    def vacate(self, address: int, size_bytes: int) -> None:
        """Ends the claims in this range. Those that the provider may list become debts."""
        for start in self._claims.overlapping(address, size_bytes):
            entry = self._claims.pop(start)
            if start not in self._unlisted:
                self.debts.append(entry)
            self._unlisted.discard(start)
            # Or the confirmation of the old claim's removal would end the next claim at this address.
            self._leaving.discard(start)
            if start in self._writing:
                self._addresses_of_writes.pop(self._writing.pop(start), None)

    def vacate_all(self) -> None:
        self.debts.extend(self._claims.entries.values())
        self._claims = RangeTable()
        for collection in (self._writing, self._unlisted, self._addresses_of_writes, self._leaving):
            collection.clear()

    def claim(self, address: int, size_bytes: int, entry: Entry, operation: int) -> None:
        """Records the write into a range that was just vacated."""
        write = (key_of(entry), operation)
        self._claims.add(address, size_bytes, entry)
        self._unlisted.add(address)
        self._writing[address] = write
        self._addresses_of_writes[write] = address

    def complete_write(self, key: bytes, operation: int) -> None:
        address = self._addresses_of_writes.pop((key, operation), None)
        if address is not None:
            del self._writing[address]

    def begin_payment(self) -> list[tuple[int, Entry]]:
        """Returns the changes that remove the oldest debts."""
        changes = [(REMOVE, entry) for entry in itertools.islice(self.debts, MAX_REMOVALS)]
        self._paying = len(changes)
        return changes

    def begin_change(self, operation: int, entry: Entry) -> bool:
        """Takes one change of a request of the MetaService, and returns whether the provider is to get it."""
        _, address, _, medium = PLACE.unpack_from(entry)
        if medium == SSD:
            return True  # such a block is found by its key, not by an address
        claim = self._claims.entries.get(address)
        # A change can be so late that its memory has been granted again, even to the same key.
        is_current = claim is not None and is_same_block(claim, entry) and address not in self._writing
        if not is_current:
            return False  # if it is listed, it is a debt; and the provider warns of each second removal
        if operation == REMOVE:
            self._leaving.add(address)
        else:
            self._leaving.discard(address)  # one request can remove an entry and add it again
            self._unlisted.discard(address)
            self._claims.entries[address] = entry  # a removal must describe the blob as the list does
        return True

    def answered(self, *, confirmed: bool) -> None:
        """Ends the change under way. Without a confirmation, what it removes counts as still listed."""
        if confirmed:
            for address in self._leaving:
                self._claims.pop(address)
            self._unlisted -= self._leaving
            for _ in range(self._paying):
                self.debts.popleft()
            self.paid += self._paying
        self._leaving.clear()
        self._paying = 0
