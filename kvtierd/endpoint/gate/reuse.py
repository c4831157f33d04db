"""The reuse gate: memory goes to a new writer only after its owner has forgotten the old key. Pure: frames in and out.

It sees every replay of a list, and discards one that may be outdated (``_trusts``). While it is *on*, it also keeps the
lists true, so that they can be trusted after any fault:

1. A grant of memory is held until its owner has confirmed the removal of all entries in that memory.
2. An entry is added to a list only if its write is complete and its memory has not been granted again (see ``owner``).
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import itertools
import math
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

from kvtierd.endpoint.gate.history import ListHistory, label_of, notice, with_label
from kvtierd.endpoint.gate.owner import Owner
from kvtierd.memcache import framing, key_lists
from kvtierd.memcache.framing import Frame, FramingError, Opcode
from kvtierd.memcache.key_lists import PLACE, REMOVE, SSD, MemoryGrant

COPY_SECONDS = 0.5  # a client that does not complete its put or get counts as done after so long a silence
# A layer-wise save or load lasts one forward pass. One that takes longer counts as abandoned.
LAYERWISE_SECONDS = 10.0
GRANT_WAIT_SECONDS = 0.5  # less than ``LinkTimes.silence``, after which the writer's lookups would miss too
# The MetaService tells no provider anything while it waits for one, and hangs if it drops that one meanwhile.
CHANGE_WAIT_SECONDS = 3.0
MAX_CLAIMS = 4_000_000  # further keys are served, but get into no list
_FIRST_OWN_SEQUENCE = 0x7F00_0000
_OWN_SEQUENCES = 0x1_0000


class Side(enum.IntEnum):
    """An end of a link."""

    CLIENT = 0
    SERVER = 1


class _Change(NamedTuple):
    """A REPLICATE request that a provider has not answered yet."""

    sequence: int
    size: int
    sent_at: float
    server_waits: bool
    left_out: Sequence[tuple[int, int]] = ()  # positions in the MetaService's request, with their results

    def answer(self, results_of_provider: Sequence[int]) -> bytes:
        """The MetaService expects a result for each change of its request."""
        results = list(results_of_provider)
        for position, result in self.left_out:
            results.insert(position, result)
        return key_lists.replicate_answer(self.sequence, results)


@dataclasses.dataclass(eq=False, slots=True)
class _Provider:
    """A provider during one link."""

    link: Hashable
    rank: int
    history: ListHistory  # as its endpoint was last told
    connected_at: float
    trusted: bool
    owner: Owner = dataclasses.field(default_factory=Owner)
    first_register: Frame | None = None  # while it waits for the MetaService to drop what it had of this rank
    last_register: int | None = None  # the sequence number of the request that ends its replay
    unanswered_keys: int = 0  # of its replay
    registered: bool = False  # its last request is answered
    queued: collections.deque[Frame] = dataclasses.field(default_factory=collections.deque)
    change: _Change | None = None
    retry_at: float = -math.inf
    written_until: float = -math.inf  # by then, the writes that were granted have ended or are abandoned


@dataclasses.dataclass(slots=True)
class _GatedLink:
    provider: _Provider | None = None
    # Both by sequence number: the client's requests with their times, and the MetaService's.
    allocations: dict[int, tuple[bytes, float]] = dataclasses.field(default_factory=dict)
    copies: dict[int, MemoryGrant] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(slots=True)
class _WaitingGrant:
    """``frame`` tells the writer where to write. ``request`` asked for it; for a copy, both are the same."""

    link: Hashable
    frame: Frame
    request: bytes
    grant: MemoryGrant
    since: float
    due: dict[_Provider, int] = dataclasses.field(default_factory=dict)  # how many debts each must have paid


@dataclasses.dataclass(slots=True)
class GateCounters:
    """All since the endpoint's start."""

    replayed_keys: int = 0
    discarded_keys: int = 0  # of those
    unguarded_keys: int = 0  # granted beyond ``MAX_CLAIMS``
    held_saves: int = 0
    refused_saves: int = 0


class ReuseGate:
    """Takes the frames that ``tap`` names. After each call, send and remove what is in ``outbox``, in its order.

    Attributes:
        on: Whether it keeps the lists true. Change it only while no link is open.
        in_doubt: A trusted list has turned out wrong, so the pool must be purged.
    """

    def __init__(self, *, discards: bool = True, max_claims: int = MAX_CLAIMS) -> None:
        self.on = False
        self.in_doubt = False
        self.outbox: collections.deque[tuple[Hashable, Side, bytes]] = collections.deque()
        self.counters = GateCounters()
        self._discards = discards
        self._max_claims = max_claims
        self._links: collections.defaultdict[Hashable, _GatedLink] = collections.defaultdict(_GatedLink)
        self._providers: dict[int, _Provider] = {}  # by rank
        self._waiting: list[_WaitingGrant] = []
        self._own_requests = itertools.count()
        self._rebuilding = False
        self._rebuilt_ranks: set[int] = set()
        self._present_ranks: set[int] | None = None  # see ``exclude_absent``
        self._closed_until: dict[int, float] = {}  # by rank

    # -- what the endpoint tells and asks

    def begin_rebuild(self) -> None:
        """The MetaService is a new one. Nobody reads from it until the daemon has decided whether to purge."""
        self._rebuilding = True
        self._rebuilt_ranks.clear()

    def end_rebuild(self) -> None:
        """The daemon has decided, having waited for the survivors and so for their writes."""
        self._rebuilding = False
        self._closed_until.clear()

    def exclude_absent(self) -> None:
        """Distrusts the providers that are not connected now, since they miss a purge or a quiesce."""
        self._present_ranks = {rank for rank, provider in self._providers.items() if provider.trusted}

    def forget_ranks(self) -> None:
        """The master has changed. Providers come and go unseen while it is another node."""
        self._present_ranks = None
        self.in_doubt = False

    def purge(self, now: float) -> None:
        """Makes sure that no key of the present lists returns. The MetaService must then remove its own."""
        self.in_doubt = False
        self._rebuilding = False
        self.exclude_absent()
        for provider in self._providers.values():
            if self.on or provider.last_register is None:
                self._distrust(provider)
                self._send_next_change(provider, now)

    def has_provider(self, rank: int) -> bool:
        """Whether this rank has a link, and has begun to register memory on it."""
        return rank in self._providers

    def tick(self, now: float) -> None:
        """Gives up what has waited for too long, and repeats removals that have failed."""
        for provider in self._providers.values():
            self._send_next_change(provider, now)
        self._review_grants(now)

    def as_dict(self) -> dict[str, Any]:
        """The ``gate`` object of ``status``."""
        return {
            "on": self.on,
            "in_doubt": self.in_doubt,
            "keys": self._claim_count(),
            "replaying": sum(not provider.registered for provider in self._providers.values()),
            **dataclasses.asdict(self.counters),
        }

    # -- frames

    def receive(self, link: Hashable, sender: Side, raw: bytes, now: float) -> None:
        _, opcode, _, sequence, _ = framing.HEADER.unpack_from(raw)
        frame = Frame(opcode, sequence, raw)
        if sender is Side.CLIENT:
            self._from_client(link, frame, now)
        else:
            self._from_server(link, frame, now)

    def link_closed(self, link: Hashable, now: float) -> None:
        """Its tap answers what the MetaService still waits for."""
        closed = self._links.pop(link, None)
        if closed is not None and closed.provider is not None:
            self._drop(closed.provider, now)

    def _from_client(self, link: Hashable, frame: Frame, now: float) -> None:
        match frame.opcode:
            case Opcode.BATCH_ALLOC | Opcode.ALLOC:
                self._links[link].allocations[frame.sequence] = (frame.raw, now)
            case Opcode.BATCH_UPDATE:
                self._writes_ended(frame)
                # Only now, or the MetaService's addition of these keys could get here first, through another relay process.
                self.outbox.append((link, Side.SERVER, frame.raw))
            case Opcode.REPLICATE:
                self._change_answered(link, frame, now)
            case Opcode.BATCH_BLOB_COPY | Opcode.BLOB_COPY:
                self._copy_ended(link, frame)
            case Opcode.REGISTER:
                self._register(link, frame, now)
            case Opcode.REMOVE_ALL:
                self.purge(now)

    def _from_server(self, link: Hashable, frame: Frame, now: float) -> None:
        provider = self._links[link].provider
        if frame.opcode == Opcode.REGISTER:
            self.outbox.append((link, Side.CLIENT, frame.raw))
            if provider is not None:
                self._register_answered(provider, frame, now)
        elif frame.opcode == Opcode.UNREGISTER:
            if provider is not None:
                self._rank_unregistered(provider, now)
        elif frame.opcode != Opcode.REPLICATE:
            self._grant(link, frame, now)
        elif provider is None or provider.last_register is None:
            # It was meant for an earlier link. If it waited, the MetaService would not finish the registration.
            self._reject(link, frame)
        else:
            provider.queued.append(frame)
            self._send_next_change(provider, now)

    def _reject(self, link: Hashable, request: Frame) -> None:
        self.outbox.append((link, Side.SERVER, framing.error_answer(request.opcode, request.sequence, 0)))

    # -- replays

    def _register(self, link: Hashable, frame: Frame, now: float) -> None:
        registration = framing.parse_registration(frame.raw)
        if registration is not None and registration.media:
            provider = self._links[link].provider
            if provider is None:
                # The MetaService keeps the keys of a replay that broke off. They would point into this memory.
                self._connect(link, registration, label_of(frame.raw), now).first_register = frame
                request = key_lists.unregister_request(
                    _FIRST_OWN_SEQUENCE, registration.rank, registration.media
                )
                self.outbox.append((link, Side.SERVER, request))
                return
            if not registration.entry_count:
                provider.last_register = frame.sequence
            elif not self._accept_entries(provider, frame, registration.entry_count):
                success = framing.error_answer(frame.opcode, frame.sequence, 0, framing.RESULT_OK)
                self.outbox.append((link, Side.CLIENT, success))
                return
        self.outbox.append((link, Side.SERVER, with_label(frame.raw, ListHistory.UNKNOWN)))

    def _rank_unregistered(self, provider: _Provider, now: float) -> None:
        first_register, provider.first_register = provider.first_register, None
        provider.connected_at = now
        if first_register is not None:
            self._register(provider.link, first_register, now)

    def _register_answered(self, provider: _Provider, answer: Frame, now: float) -> None:
        # Only now, or the repeated attempts at a MetaService that hangs would look like progress.
        self.counters.replayed_keys += provider.unanswered_keys
        provider.unanswered_keys = 0
        if answer.sequence == provider.last_register:
            provider.registered = True
            self._send_next_change(provider, now)

    def _connect(
        self, link: Hashable, registration: framing.Registration, history: ListHistory, now: float
    ) -> _Provider:
        rank = registration.rank
        if rank in self._providers:
            self._drop(self._providers[rank], now)  # the end of its last link has not been reported yet
        if history is ListHistory.NEW:
            self._closed_until.pop(rank, None)  # a new process, with memory of its own
        trusted = not registration.entry_count or self._trusts(rank, history)
        provider = _Provider(link, rank, history, now, trusted)
        self._providers[rank] = self._links[link].provider = provider
        self._rebuilt_ranks.add(rank)
        if trusted:
            self._trust(provider)
        else:
            self._distrust(provider)
        return provider

    def _trusts(self, rank: int, history: ListHistory) -> bool:
        """The one rule for every replay, whatever has caused it."""
        if not self._discards:
            return True
        was_absent = self._present_ranks is not None and rank not in self._present_ranks
        if was_absent or history in (ListHistory.OUTDATED, ListHistory.NEW):
            return False
        if self.on and history is not ListHistory.UNKNOWN:
            return history is ListHistory.GATED
        # Such a list is true only after a quiesced stop. After any other, the daemon purges what the rebuild has taken.
        return self._rebuilding and rank not in self._rebuilt_ranks

    def _accept_entries(self, provider: _Provider, frame: Frame, count: int) -> bool:
        """Returns whether the MetaService may have this part of a list."""
        if self.on:
            try:
                entries = key_lists.replayed_entries(frame.raw)
            except FramingError:
                # What cannot be read cannot be erased, so its endpoint hears nothing after "outdated".
                entries = []
                self._distrust(provider)
                provider.history = ListHistory.UNKNOWN
            if provider.trusted and not provider.owner.take_over(entries):
                self.in_doubt = self._discards  # the MetaService may have the other of the two already
                self._distrust(provider)
            if not provider.trusted:
                provider.owner.debts.extend(entries)
        if provider.trusted:
            provider.unanswered_keys = count
        else:
            self.counters.replayed_keys += count
            self.counters.discarded_keys += count
        return provider.trusted

    def _trust(self, provider: _Provider) -> None:
        provider.trusted = True
        if self._present_ranks is not None:
            self._present_ranks.add(provider.rank)
        self._tell(provider, ListHistory.GATED if self.on else ListHistory.UNGATED)

    def _distrust(self, provider: _Provider) -> None:
        """Has its whole list erased. A gate that is off cannot do that, and the list stays outdated."""
        provider.trusted = False
        provider.owner.vacate_all()
        if self._present_ranks is not None:
            self._present_ranks.discard(provider.rank)  # the notice could be lost with the link
        self._tell(provider, ListHistory.OUTDATED)

    def _tell(self, provider: _Provider, history: ListHistory) -> None:
        if provider.history is not ListHistory.UNKNOWN:
            provider.history = history
            self.outbox.append((provider.link, Side.CLIENT, notice(history)))

    def _drop(self, provider: _Provider, now: float) -> None:
        del self._providers[provider.rank]
        if provider.link in self._links:
            self._links[provider.link].provider = None
            self._reject_changes(provider)
        may_be_written = provider.owner.has_open_writes or self.counters.unguarded_keys > 0
        if may_be_written and provider.written_until > now:
            # Writes under way are in no list, so after the replay the MetaService could grant their memory again.
            self._closed_until[provider.rank] = provider.written_until
        self._review_grants(now)

    # -- changes of a list

    def _send_next_change(self, provider: _Provider, now: float) -> None:
        if provider.change is not None and now >= provider.change.sent_at + CHANGE_WAIT_SECONDS:
            self._reject_changes(provider)
        # A provider locks its list until it is registered. Later, its threads could apply two changes in any order.
        if not self.on or not provider.registered or provider.change is not None:
            return
        owner = provider.owner
        if not owner.debts and not provider.trusted:
            self._trust(provider)  # its list is erased
        while provider.queued:
            if self._send_queued_change(provider, now):
                return
        if owner.debts and now >= provider.retry_at:
            sequence = _FIRST_OWN_SEQUENCE + next(self._own_requests) % _OWN_SEQUENCES
            changes = owner.begin_payment()
            provider.change = _Change(sequence, len(changes), now, server_waits=False)
            self.outbox.append((provider.link, Side.CLIENT, key_lists.replicate_request(sequence, changes)))

    def _send_queued_change(self, provider: _Provider, now: float) -> bool:
        """Returns false if the gate has answered the request itself."""
        request = provider.queued.popleft()
        try:
            changes = key_lists.replicated_changes(request.raw)
        except FramingError:
            self._reject(provider.link, request)
            return False
        allowed = []
        left_out = []
        for position, (operation, entry) in enumerate(changes):
            if provider.owner.begin_change(operation, entry):
                allowed.append((operation, entry))
            else:
                # The success of an addition would tell the MetaService that the block is on the provider's SSD.
                result = framing.RESULT_OK if operation == REMOVE else framing.RESULT_NOT_FOUND
                left_out.append((position, result))
        change = _Change(request.sequence, len(allowed), now, server_waits=True, left_out=left_out)
        if not allowed:
            self.outbox.append((provider.link, Side.SERVER, change.answer(())))
            return False
        raw = key_lists.replicate_request(request.sequence, allowed) if left_out else request.raw
        provider.change = change
        self.outbox.append((provider.link, Side.CLIENT, raw))
        return True

    def _reject_changes(self, provider: _Provider) -> None:
        """Lets the MetaService go on. The change under way stays so, since the provider may still apply it."""
        change = provider.change
        if change is not None and change.server_waits:
            self._reject(provider.link, Frame(Opcode.REPLICATE, change.sequence, b""))
            provider.change = change._replace(server_waits=False)
        while provider.queued:
            self._reject(provider.link, provider.queued.popleft())

    def _change_answered(self, link: Hashable, answer: Frame, now: float) -> None:
        provider = self._links[link].provider
        if provider is None or provider.change is None or provider.change.sequence != answer.sequence:
            return
        change = provider.change
        provider.change = None
        results = key_lists.change_results(answer.raw, change.size)
        confirmed = results is not None
        provider.owner.answered(confirmed=confirmed)
        if change.server_waits:
            raw = change.answer(results) if results and change.left_out else answer.raw
            self.outbox.append((link, Side.SERVER, raw))
        elif not confirmed:
            provider.retry_at = now + GRANT_WAIT_SECONDS
        self._review_grants(now)
        self._send_next_change(provider, now)

    # -- grants

    def _grant(self, link: Hashable, frame: Frame, now: float) -> None:
        """Takes a frame that tells somebody to write into the pool."""
        request = frame.raw
        asked_at = now
        try:
            if frame.opcode in framing.WRITE_OPCODES:
                request, asked_at = self._links[link].allocations.pop(frame.sequence, (b"", now))
                grant = key_lists.allocated(frame.opcode, request, frame.raw)
            else:
                # Negative, so that it differs from the operations of clients.
                grant = MemoryGrant(key_lists.copy_targets(frame.opcode, request), -frame.sequence)
                self._links[link].copies[frame.sequence] = grant
        except FramingError:
            self._refuse(_WaitingGrant(link, frame, request, MemoryGrant([], 0), now))
            return
        waiting = _WaitingGrant(link, frame, request, grant, now)
        if not self._claim(waiting, asked_at):
            self._refuse(waiting)
        elif not self._decide(waiting, now):
            self.counters.held_saves += 1
            self._waiting.append(waiting)
        for provider in waiting.due:
            self._send_next_change(provider, now)

    def _claim(self, waiting: _WaitingGrant, asked_at: float) -> bool:
        """Vacates and claims the grant's memory. Returns false if it is not known what lies there."""
        room = self._max_claims - self._claim_count()
        for entry in waiting.grant.entries:
            size_bytes, address, rank, medium = PLACE.unpack_from(entry)
            if medium == SSD:
                continue
            provider = self._providers.get(rank)
            if provider is None or not self._is_writable(provider, asked_at):
                return False
            owner = provider.owner
            owner.vacate(address, size_bytes)
            if room > 0:
                owner.claim(address, size_bytes, entry, waiting.grant.operation)
                room -= 1
            else:
                self.counters.unguarded_keys += 1
            waiting.due[provider] = owner.paid + len(owner.debts)
        return True

    def _is_writable(self, provider: _Provider, asked_at: float) -> bool:
        # A grant from before this link is unknown to the MetaService, which has mounted the memory anew.
        is_of_this_link = asked_at >= provider.connected_at
        earlier_writes_ended = asked_at >= self._closed_until.get(provider.rank, -math.inf)
        return provider.last_register is not None and is_of_this_link and earlier_writes_ended

    def _claim_count(self) -> int:
        return sum(provider.owner.claim_count for provider in self._providers.values())

    def _review_grants(self, now: float) -> None:
        self._waiting = [waiting for waiting in self._waiting if not self._decide(waiting, now)]

    def _decide(self, waiting: _WaitingGrant, now: float) -> bool:
        """Releases or refuses the grant. Returns false if it has to wait."""
        debtors = [provider for provider, due in waiting.due.items() if provider.owner.paid < due]
        owner_is_gone = any(self._providers.get(provider.rank) is not provider for provider in waiting.due)
        if not debtors and not owner_is_gone:
            self._release(waiting, now)
            return True
        # Only the first saves wait for an owner that has stopped answering.
        since = min([waiting.since, *(debtor.change.sent_at for debtor in debtors if debtor.change)])
        if owner_is_gone or now >= since + GRANT_WAIT_SECONDS:
            self._refuse(waiting)
            return True
        return False

    def _release(self, waiting: _WaitingGrant, now: float) -> None:
        is_layerwise = framing.begins_layerwise_copy(waiting.frame.opcode, waiting.request)
        written_until = now + (LAYERWISE_SECONDS if is_layerwise else COPY_SECONDS)
        for provider in waiting.due:
            provider.written_until = max(provider.written_until, written_until)
        self.outbox.append((waiting.link, Side.CLIENT, waiting.frame.raw))

    def _refuse(self, waiting: _WaitingGrant) -> None:
        self.counters.refused_saves += 1
        opcode, sequence, _ = waiting.frame
        if waiting.link not in self._links:
            return
        if opcode not in framing.WRITE_OPCODES:
            self._links[waiting.link].copies.pop(sequence, None)
            self._reject(waiting.link, waiting.frame)
            return
        if waiting.grant.entries:
            # Or the keys would count as being written until they are evicted, and could not be saved again.
            failure = key_lists.failed_write_request(sequence, waiting.grant)
            self.outbox.append((waiting.link, Side.SERVER, failure))
        key_count = framing.key_count(opcode, waiting.request)
        self.outbox.append((waiting.link, Side.CLIENT, framing.error_answer(opcode, sequence, key_count)))

    def _writes_ended(self, update: Frame) -> None:
        try:
            writes = key_lists.completed_writes(update.raw)
        except FramingError:
            return  # their keys get into no list
        for rank, key, operation in writes:
            self._complete_write(rank, key, operation)

    def _copy_ended(self, link: Hashable, answer: Frame) -> None:
        grant = self._links[link].copies.pop(answer.sequence, None)
        if grant is None or not key_lists.has_copied(answer.raw, len(grant.entries)):
            return
        for entry in grant.entries:
            _, _, rank, _ = PLACE.unpack_from(entry)
            self._complete_write(rank, key_lists.key_of(entry), grant.operation)

    def _complete_write(self, rank: int, key: bytes, operation: int) -> None:
        if provider := self._providers.get(rank):
            provider.owner.complete_write(key, operation)
