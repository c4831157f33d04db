"""What the gate knows of one provider's list and of the writes into its memory. Pure.

A *claim* says which key a range of the provider's memory was last granted to. A *debt* is an entry that the provider
must still remove from its list. Every entry of the list that names memory is either a claim or a debt.
"""

import collections
import itertools
from collections.abc import Iterable, Sequence

from kvtierd.endpoint.gate.ranges import RangeBudget, RangeTable, is_vacant
from kvtierd.memcache.framing import BLOB_BYTES
from kvtierd.memcache.key_lists import (
    PLACE,
    REMOVE,
    SIZE_FIELD_BYTES,
    SSD,
    Entry,
    is_same_block,
    key_of,
    writer_rank,
)

MAX_REMOVALS = 1024  # in one request; MemCache's own limit
MAX_OVERTAKEN_WRITES = 4096


class ClaimLedger:
    """The claims, debts and open writes in one provider's memory, during one link of the provider.

    Only one change of the list may be under way, until ``end_change``.
    """

    __slots__ = (
        "_addresses_of_writes",
        "_first_operations",
        "_overtaken_writes",
        "_paying",
        "_ranges",
        "_removing",
        "_unlisted",
        "_writing",
        "adding",
        "claim_count",
        "debts",
        "paid_debts",
    )

    def __init__(self, budget: RangeBudget) -> None:
        self.debts: collections.deque[Entry] = collections.deque()
        self.paid_debts = 0  # how many debts the provider has confirmed
        self.claim_count = 0
        self._ranges = RangeTable(budget)
        # A claim's address is first in both ``_writing`` and ``_unlisted``, then only in the second, then in neither.
        self._writing: dict[int, list[int]] = {}  # with the operations; any one of them completes the block
        self._unlisted: set[int] = set()
        self._addresses_of_writes: dict[bytes, int] = {}  # by key: its latest place in ``_writing``
        self._overtaken_writes: dict[tuple[bytes, int], None] = {}  # key and operation; oldest first
        self._first_operations: dict[int, int] = {}  # by writer, of the grants that were released
        # What the change under way does: it adds entries and removes some claims, or it removes the first debts.
        self.adding: list[Entry] = []
        self._removing: set[int] = set()
        self._paying = 0

    # -- claims

    def claim_replayed(self, entries: Iterable[Entry]) -> bool:
        """Claims the memory of replayed entries, skipping those on an SSD, and returns true.

        Stops and returns false at an entry that overlaps a claim, since one of the two is wrong.
        """
        for entry in entries:
            size_bytes, address, _, medium = PLACE.unpack_from(entry)
            if medium == SSD:
                continue
            if self._ranges.find_overlapping(address, size_bytes):
                return False
            self._ranges.add(address, size_bytes, entry)
            self.claim_count += 1
        return True

    def claim(self, address: int, size_bytes: int, entry: Entry, operation: int) -> bool:
        """Claims the range for a new write, and ends older claims there. A second writer of an open block joins the first.

        Returns false, with no claim made, if that needs a new range and the budget has no room.
        """
        occupants = self._ranges.occupants
        occupant = occupants.get(address, b"")
        fits_exactly = occupant[:SIZE_FIELD_BYTES] == entry[:SIZE_FIELD_BYTES]
        if not fits_exactly:
            for start in self._ranges.find_overlapping(address, size_bytes):
                self._end_claim(start, self._ranges.pop(start))
            if self._ranges.budget.room <= 0:
                return False
            self._ranges.add(address, size_bytes, entry)
        elif len(occupant) == SIZE_FIELD_BYTES:  # vacant, as usual
            occupants[address] = entry
        elif address in self._writing and is_same_block(occupant, entry):
            self._writing[address].append(operation)
            self._addresses_of_writes[key_of(entry)] = address
            return True
        else:
            self._end_claim(address, occupant)
            occupants[address] = entry
        self.claim_count += 1
        self._unlisted.add(address)
        self._writing[address] = [operation]
        self._addresses_of_writes[entry[BLOB_BYTES:]] = address
        return True

    def _end_claim(self, address: int, occupant: bytes) -> None:
        """Ends the claim of a range, if it has one. It becomes a debt if it may be listed; its writes are overtaken."""
        if is_vacant(occupant):
            return
        self.claim_count -= 1
        if address not in self._unlisted:
            self.debts.append(occupant)
        self._unlisted.discard(address)
        # Or the confirmation of the old claim's removal would end the next claim at this address.
        self._removing.discard(address)
        if address in self._writing:
            self._mark_writes_overtaken(address, key_of(occupant))

    def vacate_all(self) -> None:
        """Turns all claims into debts, which the provider must remove from its list, and forgets open writes."""
        self.debts.extend(self._ranges.entries())
        self.forget_claims()

    def forget_claims(self) -> None:
        """Forgets all claims and open writes, and gives their ranges back to the budget."""
        self._ranges.clear()
        self.claim_count = 0
        for collection in (self._writing, self._unlisted, self._addresses_of_writes, self._removing):
            collection.clear()

    def write_off_debts(self) -> None:
        """Counts all debts as paid, and frees their memory. For a list that no gate will take any more."""
        self.paid_debts += len(self.debts)
        self.debts.clear()
        self._paying = 0

    # -- writes. A writer's operations count up.

    def record_release(self, writer: int, operation: int) -> None:
        """Records that a writer has got a grant in this memory, keeping each writer's lowest operation number."""
        if operation < self._first_operations.setdefault(writer, operation):
            self._first_operations[writer] = operation

    def was_overtaken(self, key: bytes, operation: int) -> bool:
        """Returns whether the memory of this write has been granted again."""
        return (key, operation) in self._overtaken_writes

    def is_from_earlier_link(self, operation: int) -> bool:
        """Returns whether the write was granted before the provider's present link.

        True for a writer that has got no grant during this link.
        """
        first_operation = self._first_operations.get(writer_rank(operation))
        return first_operation is None or operation < first_operation

    def end_open_write(self, key: bytes, operation: int, *, is_complete: bool) -> bool:
        """Records the end of a write into its key's latest place. Returns false, recording nothing, for any other.

        Without ``is_complete``, the block still counts as being written.
        """
        address = self._addresses_of_writes.get(key)
        if address is None or operation not in self._writing[address]:
            return False
        if is_complete:
            del self._writing[address], self._addresses_of_writes[key]
        else:
            self._writing[address].remove(operation)
        return True

    def is_being_written(self, key: bytes) -> bool:
        return key in self._addresses_of_writes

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

    def begin_changes(self, changes: Sequence[tuple[int, Entry]]) -> list[int]:
        """Records the MetaService's additions and removals as under way. Returns the positions of the stale ones.

        The provider must not get those, and they are not recorded. A change is stale unless its entry is a present claim
        whose write is complete, or is on an SSD.
        """
        stale = []
        occupants = self._ranges.occupants
        for position, (operation, entry) in enumerate(changes):
            _, address, _, medium = PLACE.unpack_from(entry)
            if medium == SSD:
                continue  # such a block is found by its key, not by an address
            # A change can be so late that its memory has been granted again, even to the same key.
            is_current = is_same_block(occupants.get(address, b""), entry) and address not in self._writing
            if not is_current:
                # If it is listed, it is a debt; and the provider warns of each second removal.
                stale.append(position)
            elif operation == REMOVE:
                self._removing.add(address)
            else:
                self.adding.append(entry)
                self._removing.discard(address)  # one request can remove an entry and add it again
                self._unlisted.discard(address)
                occupants[address] = entry  # a removal must describe the blob as the list does
        return stale

    def is_adding_within(self, entries: Iterable[Entry]) -> bool:
        """Returns whether the change under way adds an entry that shares memory with one of ``entries``."""
        added_places = [PLACE.unpack_from(entry) for entry in self.adding]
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
            occupants = self._ranges.occupants
            for address in self._removing:
                occupants[address] = occupants[address][:SIZE_FIELD_BYTES]
                self._unlisted.discard(address)
                self.claim_count -= 1
            if self._paying:
                for _ in range(self._paying):
                    self.debts.popleft()
                self.paid_debts += self._paying
        self.adding.clear()
        self._removing.clear()
        self._paying = 0
