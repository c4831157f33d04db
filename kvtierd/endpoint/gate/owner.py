"""What the gate knows of one provider's list and of the writes into its memory. Pure.

A *claim* says which key a range of the provider's memory was last granted to. A *debt* is an entry that the provider
must still remove from its list. Every entry of the list that names memory is either a claim or a debt.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterable

from kvtierd.endpoint.gate.ranges import RangeTable
from kvtierd.memcache.key_lists import PLACE, REMOVE, SSD, Entry, is_same_block, key_of, writer_of

MAX_REMOVALS = 1024  # in one request; MemCache's own limit
MAX_OVERTAKEN_WRITES = 4096


class Owner:
    """It lasts for one link of the provider. Only one change of the list may be under way, until ``answered``."""

    def __init__(self) -> None:
        self.debts: collections.deque[Entry] = collections.deque()
        self.paid = 0  # how many debts the provider has confirmed
        self._claims = RangeTable()
        # A claim's address is first in both ``_writing`` and ``_unlisted``, then only in the second, then in neither.
        self._writing: dict[int, list[int]] = {}  # with the operations; any one of them completes the block
        self._unlisted: set[int] = set()
        self._addresses_of_writes: dict[bytes, int] = {}  # by key: its latest place in ``_writing``
        self._overtaken_writes: dict[tuple[bytes, int], None] = {}  # key and operation; oldest first
        self._first_operations: dict[int, int] = {}  # by writer, of the grants that were released
        # What the change under way does: it adds entries and removes some claims, or it removes the first debts.
        self._adding: list[Entry] = []
        self._leaving: set[int] = set()
        self._paying = 0

    @property
    def claim_count(self) -> int:
        return len(self._claims.entries)

    # -- claims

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
                self._overtake_writes(start, key_of(entry))

    def vacate_all(self) -> None:
        self.debts.extend(self._claims.entries.values())
        self._claims = RangeTable()
        for collection in (self._writing, self._unlisted, self._addresses_of_writes, self._leaving):
            collection.clear()

    def claim(self, address: int, size_bytes: int, entry: Entry, operation: int) -> None:
        """Records a write into this range. A second writer of a block that is being written joins the first."""
        if self.is_writing(address, entry):
            self._writing[address].append(operation)
        else:
            self.vacate(address, size_bytes)
            self._claims.add(address, size_bytes, entry)
            self._unlisted.add(address)
            self._writing[address] = [operation]
        self._addresses_of_writes[key_of(entry)] = address

    # -- writes

    def is_writing(self, address: int, entry: Entry) -> bool:
        return address in self._writing and is_same_block(self._claims.entries[address], entry)

    def record_release(self, operation: int) -> None:
        """Records that a writer has learnt where in this memory to write."""
        writer = writer_of(operation)
        if operation < self._first_operations.get(writer, operation + 1):
            self._first_operations[writer] = operation

    def was_overtaken(self, key: bytes, operation: int) -> bool:
        """Whether the memory of this write has been granted again."""
        return (key, operation) in self._overtaken_writes

    def is_from_earlier_link(self, operation: int) -> bool:
        """Whether this write was granted before the provider's present link. A writer's operations count up."""
        return operation < self._first_operations.get(writer_of(operation), operation + 1)

    def end_write(self, key: bytes, operation: int, *, is_complete: bool) -> bool:
        """Records the end of a write. Returns false if its key has got another place, which is still being written."""
        address = self._addresses_of_writes.get(key)
        if address is None:
            return True
        if operation not in self._writing[address]:
            return False
        if is_complete:
            del self._writing[address], self._addresses_of_writes[key]
        else:
            self._writing[address].remove(operation)
        return True

    def _overtake_writes(self, address: int, key: bytes) -> None:
        if self._addresses_of_writes.get(key) == address:
            del self._addresses_of_writes[key]
        for operation in self._writing.pop(address):
            self._overtaken_writes[key, operation] = None
        # Most of them never end, since they were refused or their writer has died.
        while len(self._overtaken_writes) > MAX_OVERTAKEN_WRITES:
            del self._overtaken_writes[next(iter(self._overtaken_writes))]

    # -- changes of the list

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
            self._adding.append(entry)
            self._leaving.discard(address)  # one request can remove an entry and add it again
            self._unlisted.discard(address)
            self._claims.entries[address] = entry  # a removal must describe the blob as the list does
        return True

    def is_adding_within(self, entries: Iterable[Entry]) -> bool:
        """Whether the change under way adds an entry that shares memory with one of these."""
        added_places = [PLACE.unpack_from(entry) for entry in self._adding]
        return any(
            rank == added_rank
            and address < added_address + added_bytes
            and added_address < address + size_bytes
            for size_bytes, address, rank, _ in map(PLACE.unpack_from, entries)
            for added_bytes, added_address, added_rank, _ in added_places
        )

    def answered(self, *, confirmed: bool) -> None:
        """Ends the change under way. Without a confirmation, what it removes counts as still listed."""
        if confirmed:
            for address in self._leaving:
                self._claims.pop(address)
            self._unlisted -= self._leaving
            for _ in range(self._paying):
                self.debts.popleft()
            self.paid += self._paying
        self._adding.clear()
        self._leaving.clear()
        self._paying = 0
