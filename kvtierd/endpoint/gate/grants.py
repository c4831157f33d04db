"""Holds each grant of memory until no list that a later gate would take names that memory. Pure.

A grant waits for the providers in whose memory it lies. Each lets it pass in one of two ways:

1. The provider confirms the removal of the old entries. That takes a millisecond.
2. If the provider is slow, its endpoint confirms that the whole list counts as outdated.

If neither answers, a save loses its keys in that provider's memory. A read from an SSD waits on, since a load depends on it.
"""

import dataclasses
import math
from collections.abc import Hashable, Iterable, Mapping

from kvtierd.endpoint.gate.outbox import FrameOutbox
from kvtierd.endpoint.gate.provider import Provider
from kvtierd.memcache import framing, key_lists
from kvtierd.memcache.framing import Frame
from kvtierd.memcache.key_lists import PLACE, READABLE, SSD, STATE_AT, MemoryGrant

# With two ticks, their sum stays below ``LinkTimes.silence``, after which the writer's lookups would miss too.
REMOVAL_WAIT_SECONDS = 0.2
RECORD_WAIT_SECONDS = 0.45


@dataclasses.dataclass(slots=True)
class GateCounters:
    """The reuse gate's counts since the endpoint's start."""

    replayed_keys: int = 0
    discarded_keys: int = 0  # of those
    unguarded_keys: int = 0  # granted beyond the budget of ranges
    held_saves: int = 0
    refused_saves: int = 0  # calls, in whole or in part


@dataclasses.dataclass(eq=False, slots=True)
class PendingGrant:
    """A grant of memory that has not been passed to its writer yet.

    ``frame`` tells the writer where to write. ``memory`` is ``None`` if the gate has not parsed that frame.
    """

    link: Hashable
    frame: Frame
    memory: MemoryGrant | None
    key_count: int = 0  # of a save's request
    asked_at: float = math.inf  # of a save's request
    since: float = 0.0
    owners: list[Provider] = dataclasses.field(default_factory=list)
    awaited_owners: int = 0
    refused_ranks: set[int] = dataclasses.field(default_factory=set)

    @property
    def is_save(self) -> bool:
        return self.frame.opcode in framing.WRITE_OPCODES


class GrantQueue:
    """The grants that wait for providers to remove old keys. ``providers`` is by rank, and belongs to the gate."""

    def __init__(
        self, providers: Mapping[int, Provider], outbox: FrameOutbox, counters: GateCounters
    ) -> None:
        self._providers = providers
        self._outbox = outbox
        self._counters = counters
        self._mounts_changed_at = -math.inf
        # For each provider, oldest first: the grants that wait for it, with how many debts it must have paid.
        self._waiting: dict[Provider, list[tuple[PendingGrant, int]]] = {}

    def add(self, grant: PendingGrant, memory: MemoryGrant, asked_at: float, now: float) -> None:
        """Claims the memory for its new keys, and releases the grant as soon as that is safe.

        The grant loses the memory of providers that are absent or were mounted after ``asked_at``, and a save also that
        of paused providers. Places on an SSD, and a save's keys that are readable already, get no claim. Beyond
        the budget of ranges, the old claims end and no new ones are made.
        """
        owners: dict[int, Provider | None] = {}
        is_save = grant.is_save
        for entry in memory.entries:
            size_bytes, address, rank, medium = PLACE.unpack_from(entry)
            if medium == SSD:
                continue
            if rank not in owners:
                owners[rank] = self._find_provider_or_refuse(grant, rank, asked_at)
            provider = owners[rank]
            # A layer-wise save of a key that exists gets that key's place. It writes the bytes that are there already.
            if provider is None or (entry[STATE_AT] == READABLE and is_save):
                continue
            if not provider.ledger.claim(address, size_bytes, entry, memory.operation):
                self._counters.unguarded_keys += 1
        grant.owners = [provider for provider in owners.values() if provider is not None]
        self.hold(grant, grant.owners, now)

    def _find_provider_or_refuse(self, grant: PendingGrant, rank: int, asked_at: float) -> Provider | None:
        """Returns the rank's provider, or ``None`` after adding the rank to the grant's ``refused_ranks``.

        Refuses if the provider is absent, still replays or was mounted after ``asked_at``; a save also if the provider
        is paused.
        """
        provider = self._providers.get(rank)
        # The MetaService has forgotten a grant that was asked for before it mounted the memory anew.
        is_mounted = (
            provider is not None and provider.last_register is not None and asked_at >= provider.mounted_at
        )
        if provider is None or not is_mounted or (provider.is_paused and grant.is_save):
            grant.refused_ranks.add(rank)
            return None
        return provider

    def hold(self, grant: PendingGrant, providers: Iterable[Provider], now: float) -> None:
        """Holds the grant while one of the providers is paused or has a present debt in a trusted list.

        Prompts those providers' next changes. Releases the grant at once if there is nothing to wait for.
        """
        grant.since = now
        for provider in providers:
            if not provider.ledger.debts and not provider.is_paused and grant.memory is not None:
                continue  # as usual
            due = provider.ledger.paid_debts + len(provider.ledger.debts)
            if _must_wait(grant, provider, due):
                grant.awaited_owners += 1
                self._waiting.setdefault(provider, []).append((grant, due))
                provider.send_next_change(now)
        if grant.awaited_owners:
            self._counters.held_saves += 1
        else:
            self._release(grant)

    def release_ready(self, provider: Provider) -> None:
        """Ends the waits that the provider has satisfied, and releases the grants that wait for nobody else."""
        if provider not in self._waiting:
            return
        still_waiting = []
        for waiting in self._waiting.pop(provider):
            grant, due = waiting
            if _must_wait(grant, provider, due):
                still_waiting.append(waiting)
            else:
                self._end_wait(grant)
        if still_waiting:
            self._waiting[provider] = still_waiting

    def on_provider_mounted(self, provider: Provider, now: float) -> None:
        """Records that the MetaService knows this link's memory from now on, and no earlier grant of it."""
        provider.mounted_at = self._mounts_changed_at = now

    def on_provider_lost(self, provider: Provider, now: float) -> None:
        """Ends all waits for the provider, and releases the grants that wait for nobody else."""
        self._mounts_changed_at = now
        for grant, _ in self._waiting.pop(provider, ()):
            self._end_wait(grant)

    def tick(self, now: float, behind_seconds: float) -> None:
        """Marks the lists of slow providers as outdated, and refuses the saves that still wait after that.

        ``behind_seconds``: for how long the gate's thread has been full since the last call.
        """
        for provider, waiting in list(self._waiting.items()):
            oldest, _ = waiting[0]
            if provider.outdated_since is not None:
                # The confirmation may lie unread in a socket. A thread that is behind must not blame the provider.
                provider.outdated_since = min(now, provider.outdated_since + behind_seconds)
                if now >= provider.outdated_since + RECORD_WAIT_SECONDS:
                    self._refuse_saves(provider)
            elif (
                provider.ledger.debts
                and now >= min(oldest.since, provider.silent_since) + REMOVAL_WAIT_SECONDS
            ):
                provider.mark_outdated(now)

    def _refuse_saves(self, provider: Provider) -> None:
        """Ends the saves' wait for the provider by refusing them its memory. Reads from an SSD wait on."""
        waiting = self._waiting.pop(provider)
        if reads_from_ssd := [(grant, due) for grant, due in waiting if not grant.is_save]:
            self._waiting[provider] = reads_from_ssd
        for grant, _ in waiting:
            if grant.is_save:
                grant.refused_ranks.add(provider.rank)
                self._end_wait(grant)

    def _end_wait(self, grant: PendingGrant) -> None:
        """Counts down the providers that the grant waits for, and releases the grant at zero."""
        grant.awaited_owners -= 1
        if not grant.awaited_owners:
            self._release(grant)

    def _release(self, grant: PendingGrant) -> None:
        """Sends the grant to its writer, without the memory that is refused or whose provider may have left.

        The MetaService is told that the refused writes failed. A copy with any refused memory is rejected as a whole.
        """
        operation = 0 if grant.memory is None else grant.memory.operation
        writer = key_lists.writer_rank(operation)
        for provider in grant.owners:
            # If its link has ended during the wait, the MetaService has forgotten the grant.
            if self._providers.get(provider.rank) is not provider:
                grant.refused_ranks.add(provider.rank)
            elif provider.rank not in grant.refused_ranks:
                provider.ledger.record_release(writer, operation)
        # An unparsed grant may lie in memory that the MetaService has unmounted since, and will grant again.
        may_be_forgotten = grant.memory is None and grant.asked_at < self._mounts_changed_at
        if not grant.refused_ranks and not may_be_forgotten:
            self._outbox.queue_for_client(grant.link, grant.frame.raw)
        elif grant.is_save:
            self._refuse_keys(grant)
        else:
            # The provider that was to copy is gone.
            self._outbox.reject(grant.link, grant.frame.opcode, grant.frame.sequence)

    def _refuse_keys(self, grant: PendingGrant) -> None:
        """Answers a save without the keys in refused memory, and tells the MetaService that their writes failed.

        An unparsed grant is answered with an error as a whole. Counts in ``refused_saves``.
        """
        self._counters.refused_saves += 1
        opcode, sequence, raw = grant.frame
        if grant.memory is None:
            self._outbox.queue_for_client(grant.link, framing.error_answer(opcode, sequence, grant.key_count))
            return
        # Or the keys would count as being written until they are evicted, and could not be saved again.
        abandoned = key_lists.unwritten_part(grant.memory, grant.refused_ranks)
        if abandoned.entries:
            self._outbox.queue_for_server(
                grant.link, key_lists.failed_write_request(self._outbox.next_sequence(), abandoned)
            )
        self._outbox.queue_for_client(
            grant.link, key_lists.answer_without_ranks(opcode, sequence, raw, grant.refused_ranks)
        )


def _must_wait(grant: PendingGrant, provider: Provider, due: int) -> bool:
    """Returns whether the provider is paused, or has paid fewer than ``due`` debts in a list that still counts.

    With a list that is known to be outdated, the grant waits only while an entry in its memory is being added.
    """
    if provider.is_paused:
        return True
    # As below, also for a grant that was held before the gate turned off, whose debts are then written off.
    # The gate may have answered for the provider, which ended the MetaService's own lease.
    if not provider.is_guarded and provider.ledger.adding:
        return True
    if provider.ledger.paid_debts >= due:
        return False
    if not provider.is_known_outdated:
        return True
    # A provider copies a block to its SSD while it adds the entry, and would store the next writer's bytes.
    return grant.memory is not None and provider.ledger.is_adding_within(grant.memory.entries)
