"""Records how many hugepages kvtierd added to each pool, so that it never releases those of others.

One JSON file in the state directory. Before the kernel is written to, the intent (from, to) goes to disk; after a
crash the next run compares it with the kernel and knows what was really raised. The kernel forgets hugepages
at a reboot, so a ledger of an earlier boot counts as empty.
"""

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from pydantic import Field

from kvtierd.base.files import try_lock
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import HUGEPAGES
from kvtierd.errors import HugepageError, StateError
from kvtierd.plan.inventory import Record


class PageCountIntent(Record):
    """A write-ahead record of a change to the persistent page count."""

    from_pages: int
    to_pages: int


class LedgerEntry(Record):
    """One pool (a page size, host-wide or on one NUMA node) as kvtierd changed it. All counts are pages.

    ``asked_pages``: what the plan wanted for kvtierd's units at the last reserve.
    ``raised_pages``: how many of the pool's persistent pages are there because of kvtierd.
    ``others_pages``: what others had in use before kvtierd's units could have used any.
    """

    page_size_bytes: int = Field(gt=0)
    node: int | None = None
    before_pages: int = Field(ge=0)  # persistent pages before kvtierd first touched the pool
    asked_pages: int = Field(ge=0)
    raised_pages: int = Field(ge=0)
    others_pages: int = Field(ge=0)
    intent: PageCountIntent | None = None

    @property
    def key(self) -> tuple[int, int | None]:
        """The pair of the page size in bytes and the NUMA node, which is ``None`` for the whole host."""
        return self.page_size_bytes, self.node


class _StoredLedger(Record):
    boot_id: str
    entries: tuple[LedgerEntry, ...]


def reconcile_entry(entry: LedgerEntry, persistent_pages: int) -> LedgerEntry:
    """Returns a copy of the entry that is reconciled with the kernel's count and has no intent.

    An intent that was never closed (a crash) is resolved: of the wanted change, what the kernel shows was done.
    If somebody lowered the count below what kvtierd raised, kvtierd owns that much less.
    A count that somebody else changed between the crash and now cannot be distinguished from a partial grant.
    """
    raised = entry.raised_pages
    if entry.intent is not None:
        wanted = entry.intent.to_pages - entry.intent.from_pages
        done = persistent_pages - entry.intent.from_pages
        # Only a change in the intended direction, up to the intended size, counts as ours.
        least_pages = min(0, wanted)
        most_pages = max(0, wanted)
        raised += max(least_pages, min(done, most_pages))
    # Pages that somebody has taken away count against kvtierd's first, so a release never goes below before_pages.
    before = min(entry.before_pages, persistent_pages)
    raised = max(0, min(raised, persistent_pages - before))
    return entry.model_copy(update={"before_pages": before, "raised_pages": raised, "intent": None})


class HugepageLedger:
    """The ledger file. Use it inside ``locked()``: the daemon and the boot-time service share it.

    Args:
        path: The file; its directory must exist.
        boot_id: The kernel's ``/proc/sys/kernel/random/boot_id``.
        warn: Called with a message if the file is damaged.
    """

    def __init__(self, path: Path, boot_id: str, warn: Callable[[str], object] = lambda _: None) -> None:
        self.path = path
        self._file = StateFile(path, HUGEPAGES, warn)
        self.boot_id = boot_id
        self._entries: dict[tuple[int, int | None], LedgerEntry] = {}

    @contextlib.contextmanager
    def locked(self, timeout_seconds: float = 5.0) -> Iterator[None]:
        """Holds the lock file during the block, and loads the entries first.

        Raises:
            HugepageError: ``hugepages.busy``: another kvtierd holds the lock for too long.
            StateError: the ledger cannot be read. A damaged one counts as empty.
        """
        lock_file = self.path.with_suffix(".lock")
        deadline = time.monotonic() + timeout_seconds
        try:
            # try_lock is negative while the lock is held elsewhere. Closing the descriptor, below, releases it.
            while (handle := try_lock(lock_file)) < 0:
                if time.monotonic() >= deadline:
                    raise HugepageError(
                        "another process is reserving hugepages right now",
                        why=f"it holds {lock_file} for more than {timeout_seconds:g} s",
                        hint="wait for it, or look for a second kvtierd with the same state directory",
                        code="hugepages.busy",
                    )
                time.sleep(0.02)
        except OSError as error:
            raise StateError(
                f"the hugepage ledger {self.path} cannot be used",
                why=error.strerror or str(error),
                hint="hugepages are not touched without it; free space in, or fix the permissions of, the state directory",
                code="state.ledger",
            ) from error
        try:
            self._load_entries_of_this_boot()
            yield
        finally:
            os.close(handle)

    def entries(self) -> tuple[LedgerEntry, ...]:
        """Returns all entries, sorted by page size and NUMA node, the host-wide entry first."""
        return tuple(
            self._entries[key]
            for key in sorted(self._entries, key=lambda k: (k[0], -1 if k[1] is None else k[1]))
        )

    def get(self, page_size_bytes: int, node: int | None) -> LedgerEntry | None:
        return self._entries.get((page_size_bytes, node))

    def put(self, entry: LedgerEntry) -> None:
        """Stores an entry, on disk before it returns.

        Raises:
            StateError: it cannot be stored (disk full, read-only); nothing has changed then.
        """
        self._save_entries({**self._entries, entry.key: entry})

    def remove(self, entry: LedgerEntry) -> None:
        """Deletes an entry. Raises ``StateError`` as ``put`` does."""
        self._save_entries({key: value for key, value in self._entries.items() if key != entry.key})

    def _load_entries_of_this_boot(self) -> None:
        stored = self._file.load(_StoredLedger.from_stored, None)
        of_this_boot = stored is not None and stored.boot_id == self.boot_id
        self._entries = {entry.key: entry for entry in stored.entries} if stored and of_this_boot else {}

    def _save_entries(self, entries: dict[tuple[int, int | None], LedgerEntry]) -> None:
        """Replaces all entries, on disk and then in memory. Raises ``StateError``."""
        self._file.write(
            _StoredLedger(boot_id=self.boot_id, entries=tuple(entries.values())).model_dump(mode="json")
        )
        self._entries = entries
