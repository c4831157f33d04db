"""Reserves and releases the plan's hugepages without disturbing other users of hugepages.

The kernel's pool is shared, so the target count is the plan's pages plus those that others use or have reserved.
kvtierd raises the count to that, reads back what the kernel granted, and records its own share in the ledger. Only that
share is released, and never below what is in use. Reserving is idempotent.

The calls block for up to their deadline plus one kernel write; run them in a thread from asyncio.
"""

import time
from collections.abc import Callable, Mapping

from kvtierd.errors import HugepageError
from kvtierd.host.hugepages.files import HugepageCounts, HugepageFiles
from kvtierd.host.hugepages.ledger import HugepageLedger, LedgerEntry, PageCountIntent, reconcile_entry
from kvtierd.plan.inventory import Record
from kvtierd.plan.model import HugepagePlan
from kvtierd.quantities import GIB, format_size

# One write can hold the kernel for a while (it clears every page), and cannot be interrupted: the deadline is
# checked between steps of this size.
STEP_BYTES = 8 * GIB
# Even a validated count has starved hosts before, so this much memory is always left available.
KEEP_AVAILABLE_BYTES = 2 * GIB
_MAX_STALLED_ROUNDS = 2
_PAUSE_SECONDS = 0.1

OwnUse = Mapping[int | None, int]


class HugepageManager:
    """Reserves and releases hugepages in one kernel, and records kvtierd's share in one ledger.

    Args:
        files: The kernel's files.
        ledger: What kvtierd raised so far.
        clock, sleep: Replaceable for tests.
    """

    def __init__(
        self,
        files: HugepageFiles,
        ledger: HugepageLedger,
        *,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._files = files
        self._ledger = ledger
        self._clock = clock
        self._sleep = sleep

    def reserve(
        self,
        plan: HugepagePlan,
        *,
        own_use_pages: OwnUse | None = None,
        deadline_seconds: float | None = None,
    ) -> ReserveReport:
        """Makes the plan's pages available to kvtierd's units, as far as the kernel can give them.

        If the kernel grants too few, drops the host's clean caches, compacts memory and tries again.

        Pools that an earlier plan used and this one does not are given back first; a plan that wants fewer pages
        than the last one gives the difference back.

        Args:
            plan: ``per_numa_node`` when it is set (its sum must be ``pages``), else ``pages`` host-wide.
            own_use_pages: How many pages kvtierd's own units use now, by node (``None`` for the host). Where it is not
                given, use that came up since the first reservation counts as kvtierd's own, up to what was asked. Give it
                when a plan moves between host-wide and per node while units run, and when the ledger was lost.
            deadline_seconds: How long it may take with compacting and trying again; by default
                ``default_deadline_seconds(plan)``.

        Returns:
            What was asked for and what is there now. Fewer pages than asked is not an exception: see ``is_complete``.

        Raises:
            HugepageError: invalid counts, a busy ledger, or the kernel refuses (read-only, not root, no such size or node).
            StateError: the ledger cannot be used; the kernel was not touched.
        """
        wanted = _wanted_pages_by_pool(plan)
        started = self._clock()
        limit = default_deadline_seconds(plan) if deadline_seconds is None else deadline_seconds
        deadline = started + limit
        reports: list[HugepagePoolReport] = []
        with self._ledger.locked():
            # All pools are read first, so that an unknown node does not leave the plan partially applied.
            for size, node in wanted:
                self._files.read(size, node)
            for entry in self._ledger.entries():
                if entry.key not in wanted:
                    self._release_pool(entry)
            for (size, node), pages in wanted.items():
                own_use = None if own_use_pages is None else own_use_pages.get(node, 0)
                reports.append(self._reserve_pool(size, node, pages, own_use, deadline))
        return ReserveReport(
            page_size_bytes=plan.page_size_bytes, pools=tuple(reports), seconds=self._clock() - started
        )

    def release(self) -> ReleaseReport:
        """Releases the pages that the ledger records as kvtierd's, never below what is in use.

        Pages that are still in use stay in the ledger: release again when their users have ended.

        Raises:
            HugepageError, StateError: as ``reserve``.
        """
        released_bytes = in_use_bytes = 0
        with self._ledger.locked():
            for entry in self._ledger.entries():
                released_pages, in_use_pages = self._release_pool(entry)
                released_bytes += released_pages * entry.page_size_bytes
                in_use_bytes += in_use_pages * entry.page_size_bytes
        return ReleaseReport(given_back_bytes=released_bytes, still_in_use_bytes=in_use_bytes)

    def ledger_entries(self) -> tuple[LedgerEntry, ...]:
        """Returns the ledger's entries, reconciled with the kernel's counts. Changes nothing.

        Raises:
            HugepageError, StateError: as ``reserve``.
        """
        with self._ledger.locked():
            return tuple(
                reconcile_entry(entry, self._files.read(*entry.key).persistent)
                for entry in self._ledger.entries()
            )

    def own_pages(self, page_size_bytes: int) -> int:
        """Returns how many pages of this size kvtierd has added, or its units have come to use since it first reserved.

        Raises:
            HugepageError, StateError: as ``reserve``.
        """
        pages = 0
        with self._ledger.locked():
            for entry in self._ledger.entries():
                if entry.page_size_bytes == page_size_bytes:
                    counts = self._files.read(*entry.key)
                    settled = reconcile_entry(entry, counts.persistent)
                    in_use = max(0, counts.committed - settled.others_pages)
                    pages += max(settled.raised_pages, min(settled.asked_pages, in_use))
        return pages

    def _reserve_pool(
        self, size: int, node: int | None, pages: int, own_use: int | None, deadline: float
    ) -> HugepagePoolReport:
        """Grows or shrinks one kernel pool so that kvtierd has ``pages``, updates the ledger, and returns a report."""
        counts = self._read_counts(size, node)
        entry = self._ledger.get(size, node)
        if entry is None:
            first_others = max(0, counts.committed - (own_use or 0))
            entry = LedgerEntry(
                page_size_bytes=size,
                node=node,
                before_pages=counts.persistent,
                asked_pages=pages,
                raised_pages=0,
                others_pages=first_others,
            )
        entry = reconcile_entry(entry, counts.persistent)
        others = _pages_used_by_others(entry, counts, own_use)
        # A smaller plan: the difference to the last plan goes back, as far as it is ours and not in use. What cannot
        # go back yet stays in asked_pages, so that the next call tries again.
        excess_pages = min(entry.raised_pages, max(0, entry.asked_pages - pages))
        floor_pages = max(counts.committed, others + pages, counts.persistent - excess_pages)
        unreleased_pages = max(0, excess_pages - max(0, counts.persistent - floor_pages))
        entry = entry.model_copy(
            update={
                "asked_pages": pages + unreleased_pages,
                "others_pages": entry.others_pages if own_use is None else others,
            }
        )
        reason = ""
        if floor_pages < counts.persistent:
            entry = self._set_page_count(entry, counts.persistent, floor_pages)
        elif others + pages > counts.total:
            entry, reason = self._grow(entry, others + pages, deadline)
        if entry != self._ledger.get(size, node):
            self._ledger.put(entry)
        after = self._read_counts(size, node)
        return HugepagePoolReport(
            page_size_bytes=size,
            node=node,
            asked_pages=pages,
            got_pages=max(0, min(pages, after.total - others)),
            others_pages=others,
            total_pages=after.total,
            raised_pages=entry.raised_pages,
            # Time can run out on the very step that reaches the target, so the count decides.
            reason=reason if after.total < others + pages else "",
        )

    def _grow(self, entry: LedgerEntry, target: int, deadline: float) -> tuple[LedgerEntry, str]:
        """Raises the kernel's count towards ``target``, and records that in the ledger.

        Returns the settled entry, and why the count fell short or "".
        """
        size, node = entry.key
        start = self._read_counts(size, node).persistent
        return self._run_with_intent(
            entry, start, target, lambda: self._grow_by_steps(size, node, target, deadline)
        )

    def _grow_by_steps(self, size: int, node: int | None, target: int, deadline: float) -> str:
        """Raises the kernel's count to ``target`` in steps, compacting memory as needed; returns why it gave up, or "".

        It gives up at the deadline, when available memory is low, or when growth stalls. Run it within ``_run_with_intent``.
        """
        step = max(1, STEP_BYTES // size)
        stalled_rounds = 0
        compaction_problem = ""
        while True:
            before = self._read_counts(size, node)
            if before.total >= target:
                return ""
            available = self._available_pages(size)
            if available <= 0:
                keep = KEEP_AVAILABLE_BYTES // (1024 * 1024)
                return f"taking more would leave the host less than {keep} MiB of available memory"
            # Surplus pages become persistent first, so the step counts from the total.
            goal = min(target, before.total + min(step, available))
            self._files.write(size, node, goal)
            after = self._read_counts(size, node)
            # goal is this step's count, and target the final one. The less the kernel grants, the smaller the next step.
            if after.total >= goal:
                stalled_rounds = 0
            elif after.total > before.total:
                step = max(1, step // 2)
                stalled_rounds = 0
            else:
                stalled_rounds += 1
                step = max(1, step // 8)
            if self._clock() >= deadline:
                why = "free memory is too fragmented, or there is too little of it"
                return f"time was up; {why}" + (f" ({compaction_problem})" if compaction_problem else "")
            if after.total >= goal:
                continue
            if stalled_rounds > _MAX_STALLED_ROUNDS:
                why = "the kernel finds no more free memory in one piece, also after compacting"
                return why + (f" ({compaction_problem})" if compaction_problem else "")
            compaction_problem = self._files.compact_memory(max(0.0, min(5.0, deadline - self._clock())))
            self._sleep(max(0.0, min(_PAUSE_SECONDS, deadline - self._clock())))

    def _release_pool(self, entry: LedgerEntry) -> tuple[int, int]:
        """Lowers one pool by kvtierd's share, never below what is in use, and updates the ledger.

        Returns (pages given back, pages kept as in use). A pool that is gone only loses its entry.
        """
        size, node = entry.key
        try:
            counts = self._read_counts(size, node)
        except HugepageError:
            # The pool is gone (a node went offline): nothing of ours is left in it.
            self._ledger.remove(entry)
            return 0, 0
        # asked_pages stays: units that still run may go on using that much.
        settled = reconcile_entry(entry, counts.persistent)
        target = max(counts.persistent - settled.raised_pages, min(counts.persistent, counts.committed))
        given = counts.persistent - target
        if given:
            settled = self._set_page_count(settled, counts.persistent, target)
        if settled.raised_pages:
            self._ledger.put(settled)
        else:
            self._ledger.remove(settled)
        return given, settled.raised_pages

    def _set_page_count(self, entry: LedgerEntry, current: int, target: int) -> LedgerEntry:
        """Writes ``target`` to the kernel, with the intent and outcome in the ledger, and returns the new entry."""
        size, node = entry.key
        return self._run_with_intent(entry, current, target, lambda: self._files.write(size, node, target))[0]

    def _run_with_intent[Result](
        self, entry: LedgerEntry, current: int, target: int, change: Callable[[], Result]
    ) -> tuple[LedgerEntry, Result]:
        """Records the intent, runs ``change`` and records the outcome. Returns the new entry and the result.

        The outcome is recorded even if ``change`` raises.
        """
        intended = entry.model_copy(update={"intent": PageCountIntent(from_pages=current, to_pages=target)})
        self._ledger.put(intended)
        try:
            result = change()
        finally:
            # Also when the kernel refused half way: what it did give must be known.
            settled = reconcile_entry(intended, self._read_counts(*entry.key).persistent)
            self._ledger.put(settled)
        return settled, result

    def _read_counts(self, size: int, node: int | None) -> HugepageCounts:
        """Returns a pool's counts. A NUMA node gets a share of the reserved pages, which the kernel counts host-wide."""
        counts = self._files.read(size, node)
        if node is None:
            return counts
        nodes = self._files.numa_nodes()
        reserved = self._files.read(size, None).reserved
        share, remainder = divmod(reserved, max(1, len(nodes)))
        extra = 1 if node in nodes[:remainder] else 0
        return counts.model_copy(update={"reserved": min(counts.free, share + extra)})

    def _available_pages(self, size: int) -> int:
        """Returns how many more pages fit into ``MemAvailable`` above the margin; a whole step if that is unknown."""
        available = self._files.available_bytes()
        if available is None:
            # The available memory is unknown: allow a whole step.
            return STEP_BYTES // size + 1
        return (available - KEEP_AVAILABLE_BYTES) // size


def default_deadline_seconds(plan: HugepagePlan) -> float:
    """Returns 30 s plus 1 s for each 2 GiB: the kernel clears every page, at several GiB a second on most hosts."""
    return 30.0 + plan.pages * plan.page_size_bytes / (2 * GIB)


def _pages_used_by_others(entry: LedgerEntry, counts: HugepageCounts, own_use: int | None) -> int:
    """Returns the committed pages that are not kvtierd's.

    Without ``own_use``, growth since the first reservation counts as kvtierd's, up to what it asked for.
    """
    if own_use is not None:
        return max(0, counts.committed - own_use)
    ours = min(entry.asked_pages, max(0, counts.committed - entry.others_pages))
    return counts.committed - ours


def _wanted_pages_by_pool(plan: HugepagePlan) -> dict[tuple[int, int | None], int]:
    """Returns the plan's pages by (page size, NUMA node or ``None``), without pools of 0 pages.

    Raises ``HugepageError`` if a count is negative, or the nodes' counts do not add up to the total.
    """
    if any(pages < 0 for pages in (plan.pages, *plan.per_numa_node.values())):
        raise HugepageError("a number of hugepages cannot be negative", code="hugepages.plan")
    if plan.per_numa_node:
        total = sum(plan.per_numa_node.values())
        if total != plan.pages:
            raise HugepageError(
                f"the plan wants {plan.pages} pages but {total} over the NUMA nodes", code="hugepages.plan"
            )
        pairs = sorted(plan.per_numa_node.items())
        return {(plan.page_size_bytes, node): pages for node, pages in pairs if pages}
    return {(plan.page_size_bytes, None): plan.pages} if plan.pages else {}


# -- The results of reserving or releasing hugepages, and their text form.


class HugepagePoolReport(Record):
    """One pool after reserving, in pages. ``node`` is ``None`` for the whole host.

    ``got_pages`` are there for kvtierd's units (in use by them or free); ``others_pages`` are held by others and come
    on top; ``raised_pages`` is what kvtierd added to the pool so far; ``reason`` says why it fell short.
    """

    page_size_bytes: int
    node: int | None = None
    asked_pages: int
    got_pages: int
    others_pages: int = 0
    total_pages: int = 0
    raised_pages: int = 0
    reason: str = ""

    @property
    def short_pages(self) -> int:
        return self.asked_pages - self.got_pages


class ReserveReport(Record):
    """Requested, granted and missing pages over all pools."""

    page_size_bytes: int
    pools: tuple[HugepagePoolReport, ...] = ()
    seconds: float = 0.0

    @property
    def asked_pages(self) -> int:
        """Pages the plan wants, over all pools."""
        return sum(pool.asked_pages for pool in self.pools)

    @property
    def got_pages(self) -> int:
        """Pages that kvtierd's units can use."""
        return sum(pool.got_pages for pool in self.pools)

    @property
    def short_pages(self) -> int:
        return self.asked_pages - self.got_pages

    @property
    def got_bytes(self) -> int:
        return self.got_pages * self.page_size_bytes

    @property
    def short_bytes(self) -> int:
        return self.short_pages * self.page_size_bytes

    @property
    def is_complete(self) -> bool:
        """Whether every pool has what the plan wants."""
        return all(pool.short_pages == 0 for pool in self.pools)

    def ranks_that_fit(self, bytes_per_rank: int) -> int:
        """Returns how many ranks of this size fit the granted pages. A rank bound to a node does not span two.

        Raises:
            ValueError: ``bytes_per_rank`` is not positive.
        """
        if bytes_per_rank <= 0:
            raise ValueError("bytes_per_rank must be positive")
        # The division rounds up.
        pages_per_rank = -(-bytes_per_rank // self.page_size_bytes)
        return sum(pool.got_pages // pages_per_rank for pool in self.pools)

    def describe(self, bytes_per_rank: int | None = None) -> str:
        """Returns a one-line summary; after a shortage also each short pool's reason, and how many ranks fit."""
        size = format_size(self.page_size_bytes)
        head = f"hugepages of {size}: asked {self.asked_pages}, got {self.got_pages} ({format_size(self.got_bytes)})"
        if self.is_complete:
            return head
        lines = [f"{head}, short {self.short_pages} ({format_size(self.short_bytes)})"]
        for pool in self.pools:
            if pool.short_pages == 0:
                continue
            where = "host" if pool.node is None else f"NUMA node {pool.node}"
            line = f"  {where}: asked {pool.asked_pages}, got {pool.got_pages}"
            if pool.others_pages:
                line += f"; others hold {pool.others_pages} of its {pool.total_pages}"
            lines.append(f"{line}: {pool.reason or 'the kernel gave no more'}")
        if bytes_per_rank:
            fit = self.ranks_that_fit(bytes_per_rank)
            lines.append(f"  ranks of {format_size(bytes_per_rank)} that fit: {fit}")
        return "\n".join(lines)


class ReleaseReport(Record):
    """The bytes released, and those kept because they are in use."""

    given_back_bytes: int = 0
    still_in_use_bytes: int = 0

    def describe(self) -> str:
        line = f"gave back {format_size(self.given_back_bytes)} of hugepages"
        if self.still_in_use_bytes:
            line += f"; {format_size(self.still_in_use_bytes)} are still in use, release again when that has ended"
        return line
