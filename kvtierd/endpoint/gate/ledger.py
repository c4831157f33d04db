"""What the gate knows of one provider's list and of the writes into its memory. Pure.

A *claim* says which key a range of the provider's memory was last granted to. A *debt* is an entry that the provider
must still remove from its list. Every entry of the list that names memory is either a claim or a debt.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterable

from kvtierd.endpoint.gate.ranges import RangeTable
from kvtierd.memcache.key_lists import PLACE, REMOVE, SSD, Entry, is_same_block, key_of, writer_rank

MAX_REMOVALS = 1024  # in one request; MemCache's own limit
MAX_OVERTAKEN_WRITES = 4096


class ClaimLedger:
    """The claims, debts and open writes in one provider's memory, during one link of the provider.

    Only one change of the list may be under way, until ``end_change``.
    """

    def __init__(self) -> None:
        self.debts: collections.deque[Entry] = collections.deque()
        self.paid_debts = 0  # how many debts the provider has confirmed
        self._claims = RangeTable()
        # A claim's address is first in both ``_writing`` and ``_unlisted``, then only in the second, then in neither.
        self._writing: dict[int, list[int]] = {}  # with the operations; any one of them completes the block
        self._unlisted: set[int] = set()
        self._addresses_of_writes: dict[bytes, int] = {}  # by key: its latest place in ``_writing``
        self._overtaken_writes: dict[tuple[bytes, int], None] = {}  # key and operation; oldest first
        self._first_operations: dict[int, int] = {}  # by writer, of the grants that were released
        # What the change under way does: it adds entries and removes some claims, or it removes the first debts.
        self._adding: list[Entry] = []
        self._removing: set[int] = set()
        self._paying = 0

    @property
    def claim_count(self) -> int:
        return len(self._claims.entries)

    # -- claims

    def claim_replayed(self, entries: Iterable[Entry]) -> bool:
        """Claims the memory of replayed entries, skipping those on an SSD, and returns true.

        Stops and returns false at an entry that overlaps a claim, since one of the two is wrong.
        """
        for entry in entries:
            size_bytes, address, _, medium = PLACE.unpack_from(entry)
            if medium == SSD:
                continue
            if self._claims.find_overlapping(address, size_bytes):
                return False
            self._claims.add(address, size_bytes, entry)
        return True

    def vacate(self, address: int, size_bytes: int) -> None:
        """Ends the claims that overlap this range, and marks their open writes as overtaken.

        The claims that the provider may list become debts.
        """
        for start in self._claims.find_overlapping(address, size_bytes):
            entry = self._claims.pop(start)
            if start not in self._unlisted:
                self.debts.append(entry)
            self._unlisted.discard(start)
            # Or the confirmation of the old claim's removal would end the next claim at this address.
            self._removing.discard(start)
            if start in self._writing:
                self._mark_writes_overtaken(start, key_of(entry))

    def vacate_all(self) -> None:
        """Turns all claims into debts, which the provider must remove from its list, and forgets open writes."""
        self.debts.extend(self._claims.entries.values())
        self._claims = RangeTable()
        for collection in (self._writing, self._unlisted, self._addresses_of_writes, self._removing):
            collection.clear()

    def claim(self, address: int, size_bytes: int, entry: Entry, operation: int) -> None:
        """Claims the range for a new write, vacating older claims. A second writer of an open block joins the first."""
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
        """Returns whether this entry's block is being written at the address. Another block's write does not count."""
        return address in self._writing and is_same_block(self._claims.entries[address], entry)

    def record_release(self, operation: int) -> None:
        """Records that a writer has got a grant in this memory, keeping each writer's lowest operation number."""
        writer = writer_rank(operation)
        if operation < self._first_operations.get(writer, operation + 1):
            self._first_operations[writer] = operation

    def was_overtaken(self, key: bytes, operation: int) -> bool:
        """Returns whether the memory of this write has been granted again."""
        return (key, operation) in self._overtaken_writes

    def is_from_earlier_link(self, operation: int) -> bool:
        """Returns whether the write was granted before the provider's present link. A writer's operations count up.

        True for a writer that has got no grant during this link.
        """
        return operation < self._first_operations.get(writer_rank(operation), operation + 1)

    def end_write(self, key: bytes, operation: int, *, is_complete: bool) -> bool:
        """Records the end of a write. Returns false if its key has got another place, which is still being written.

        Returns true for an unknown key. Without ``is_complete``, the block still counts as being written.
        """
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

    def _mark_writes_overtaken(self, address: int, key: bytes) -> None:
        """Moves the open writes at the address into the bounded set of writes whose memory was granted again."""
        if self._addresses_of_writes.get(key) == address:
            del self._addresses_of_writes[key]
        for operation in self._writing.pop(address):
            self._overtaken_writes[key, operation] = None
        # Most of them never end, since they were refused or their writer has died.
        while len(self._overtaken_writes) > MAX_OVERTAKEN_WRITES:
            del self._overtaken_writes[next(iter(self._overtaken_writes))]

    # -- changes of the list

    def begin_debt_removal(self) -> list[tuple[int, Entry]]:
        """Returns the changes that remove the oldest debts from the list, and records that they are under way."""
        changes = [(REMOVE, entry) for entry in itertools.islice(self.debts, MAX_REMOVALS)]
        self._paying = len(changes)
        return changes

    def begin_change(self, operation: int, entry: Entry) -> bool:
        """Records the MetaService's addition or removal as under way, and returns whether the provider is to get it.

        Returns false, recording nothing, unless the entry is a present claim whose write is complete. An entry on an
        SSD always passes.
        """
        _, address, _, medium = PLACE.unpack_from(entry)
        if medium == SSD:
            return True  # such a block is found by its key, not by an address
        claim = self._claims.entries.get(address)
        # A change can be so late that its memory has been granted again, even to the same key.
        is_current = claim is not None and is_same_block(claim, entry) and address not in self._writing
        if not is_current:
            return False  # if it is listed, it is a debt; and the provider warns of each second removal
        if operation == REMOVE:
            self._removing.add(address)
        else:
            self._adding.append(entry)
            self._removing.discard(address)  # one request can remove an entry and add it again
            self._unlisted.discard(address)
            self._claims.entries[address] = entry  # a removal must describe the blob as the list does
        return True

    def is_adding_within(self, entries: Iterable[Entry]) -> bool:
        """Returns whether the change under way adds an entry that shares memory with one of ``entries``."""
        added_places = [PLACE.unpack_from(entry) for entry in self._adding]
        return any(
            rank == added_rank
            and address < added_address + added_bytes
            and added_address < address + size_bytes
            for size_bytes, address, rank, _ in map(PLACE.unpack_from, entries)
            for added_bytes, added_address, added_rank, _ in added_places
        )

    def end_change(self, *, confirmed: bool) -> None:
        """Ends the change under way and, if it is confirmed, drops the claims and debts that it has removed.

        Without a confirmation, those entries count as still listed.
        """
        if confirmed:
            for address in self._removing:
                self._claims.pop(address)
            self._unlisted -= self._removing
            for _ in range(self._paying):
                self.debts.popleft()
            self.paid_debts += self._paying
        self._adding.clear()
        self._removing.clear()
        self._paying = 0
