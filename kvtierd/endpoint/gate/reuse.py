"""The reuse gate: memory goes to a new writer only after its owner has forgotten the old key. Pure: frames in and out.

Whether on or off, it does this for every replay of a list:

- It has the MetaService drop what that still has of the rank, and discards a list that may be outdated (``_trusts``).
- It pauses the grants of that memory while copies from before may use it (see ``lost_leases``).

While it is *on*, it also keeps the lists true, so that they can be trusted after any fault:

1. A grant of memory is held until the entries in that memory are removed (see ``grants``).
2. An entry is added to a list only if its write is complete and its memory has not been granted again (see ``owner``).
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Hashable
from typing import Any

from kvtierd.endpoint.gate.grants import MAX_CLAIMS, GateCounters, Grants, PendingGrant
from kvtierd.endpoint.gate.history import NOTICE, ListHistory, label_of, with_label
from kvtierd.endpoint.gate.lost_leases import LostLeases
from kvtierd.endpoint.gate.outbox import FrameOutbox, Side
from kvtierd.endpoint.gate.provider import Provider
from kvtierd.memcache import framing, key_lists
from kvtierd.memcache.framing import COPY_OPCODES, WRITE_OPCODES, Frame, FramingError, Opcode
from kvtierd.memcache.key_lists import PLACE, MemoryGrant

# The MetaService grants loads from a provider's memory for so long after its link has ended.
UNMOUNT_SECONDS = 0.3


@dataclasses.dataclass(slots=True)
class _GatedLink:
    provider: Provider | None = None
    # Both by sequence number: the client's requests with their times, and the MetaService's.
    allocations: dict[int, tuple[bytes, float]] = dataclasses.field(default_factory=dict)
    copies: dict[int, MemoryGrant] = dataclasses.field(default_factory=dict)


class ReuseGate:
    """Takes the frames that ``tap`` names. After each call, send and remove what is in ``outbox``, in its order.

    Attributes:
        on: Whether new links bring it the frames of saves. Change it only while no link is open.
        off_reason: Why it has stopped keeping the lists true although it was on; empty if it has not.
        doubt_reason: Why the pool may have wrong blocks, and must be purged; empty if there is no doubt.
        broken_replays: How many have ended early, leaving keys in the MetaService that belong to no provider.
    """

    def __init__(self, *, discards: bool = True, max_claims: int = MAX_CLAIMS) -> None:
        self.on = False
        self.off_reason = ""
        self.doubt_reason = ""
        self.broken_replays = 0
        self.outbox = FrameOutbox()
        self.counters = GateCounters()
        self.lost_leases = LostLeases()
        self._discards = discards
        self._links: collections.defaultdict[Hashable, _GatedLink] = collections.defaultdict(_GatedLink)
        self._providers: dict[int, Provider] = {}  # by rank
        self._grants = Grants(self._providers, self.outbox, self.counters, max_claims)
        self._rebuilding = False
        self._rebuilt_ranks: set[int] = set()
        self._present_ranks: set[int] | None = None  # see ``exclude_absent``

    # -- what the endpoint tells and asks

    @property
    def guards(self) -> bool:
        """Whether it keeps the lists true."""
        return self.on and not self.off_reason

    @property
    def in_doubt(self) -> bool:
        return bool(self.doubt_reason)

    @property
    def pauses_saves(self) -> bool:
        """Whether links are to answer saves with misses. A grant that is refused here would lock its memory."""
        if not self.lost_leases.may_be_in_use:
            return False
        # Without a provider too, so that relay processes know of the pause before the first one returns.
        return not self._providers or any(provider.is_paused for provider in self._providers.values())

    def begin_rebuild(self) -> None:
        """Records that the MetaService is a new one. Nobody reads from it until the daemon has decided whether to purge."""
        self._rebuilding = True
        self._rebuilt_ranks.clear()

    def end_rebuild(self) -> None:
        self._rebuilding = False

    def exclude_absent(self) -> None:
        """Distrusts the providers that are not connected now, since they miss a purge or a quiesce."""
        self._present_ranks = set()  # ``_drop`` adds the others

    def forget_ranks(self) -> None:
        """Records that the master has changed. Providers come and go unseen while it is another node."""
        self._present_ranks = None
        self.doubt_reason = ""

    def purge(self, now: float) -> None:
        """Makes sure that no key of the present lists returns. The MetaService must then remove its own."""
        self.doubt_reason = ""
        self._rebuilding = False
        self.exclude_absent()
        for provider in self._providers.values():
            if self.guards or provider.last_register is None:
                provider.distrust()
                provider.send_next_change(now)

    def has_provider(self, rank: int) -> bool:
        """Whether this rank has a link, and has begun to register memory on it."""
        return rank in self._providers

    def review_copies(self, *, copying_since: float, seen_at: float, now: float) -> None:
        """Ends the pause of grants if no copy relies on a lost lease any more; see ``LostLeases.review``."""
        self.lost_leases.review(copying_since=copying_since, seen_at=seen_at, now=now)
        if self.lost_leases.may_be_in_use:
            return
        for provider in self._providers.values():
            provider.is_paused = False
            self._grants.review(provider)

    def tick(self, now: float) -> None:
        """Gives up what has waited for too long, and repeats removals that have failed."""
        for provider in self._providers.values():
            provider.send_next_change(now)
        self._grants.tick(now)

    def as_dict(self) -> dict[str, Any]:
        """Returns the ``gate`` object of ``status``."""
        providers = self._providers.values()
        return {
            "on": self.guards,
            "off_reason": self.off_reason,
            "in_doubt": self.in_doubt,
            "doubt_reason": self.doubt_reason,
            "keys": self._grants.claim_count,
            "ranks": sorted(self._providers),
            "replaying": sum(not provider.is_registered for provider in providers),
            "outdated_lists": sum(provider.outdated_since is not None for provider in providers),
            **dataclasses.asdict(self.counters),
        }

    # -- frames

    def receive(self, link: Hashable, sender: Side, raw: bytes, now: float) -> None:
        _, opcode, _, sequence, _ = framing.HEADER.unpack_from(raw)
        frame = Frame(opcode, sequence, raw)
        handle = self._from_client if sender is Side.CLIENT else self._from_server
        try:
            handle(link, frame, now)
        except FramingError as error:
            # A handler reads its frame before it changes anything, and reads none once the gate is off.
            self._turn_off(f"it cannot read MemCache's frame with opcode {opcode}: {error}")
            handle(link, frame, now)

    def link_closed(self, link: Hashable, now: float) -> None:
        """Forgets the link. Its tap answers what the MetaService still waits for."""
        closed = self._links.pop(link, None)
        if closed is not None and closed.provider is not None:
            self._drop(closed.provider, now)

    def _from_client(self, link: Hashable, frame: Frame, now: float) -> None:
        gated_link = self._links[link]
        provider = gated_link.provider
        if frame.opcode in WRITE_OPCODES:
            gated_link.allocations[frame.sequence] = (frame.raw, now)
        elif frame.opcode == Opcode.BATCH_UPDATE:
            update = self._end_writes(frame.raw, now) if self.guards else frame.raw
            # Only now, or the MetaService's addition of these keys could get here first, through another relay process.
            self.outbox.to_server(link, update)
        elif frame.opcode == Opcode.REPLICATE and provider is not None:
            provider.change_answered(frame, now)
            self._grants.review(provider)
            provider.send_next_change(now)
        elif frame.opcode == Opcode.REPLICATE and not self.guards:
            self.outbox.to_server(link, frame.raw)
        elif frame.opcode == NOTICE and provider is not None:
            provider.notice_confirmed(frame.sequence)
            self._grants.review(provider)
        elif frame.opcode in COPY_OPCODES:
            self._copy_ended(gated_link, frame)
        elif frame.opcode == Opcode.REGISTER:
            self._register(link, frame, now)
        elif frame.opcode == Opcode.REMOVE_ALL:
            self.purge(now)

    def _from_server(self, link: Hashable, frame: Frame, now: float) -> None:
        provider = self._links[link].provider
        if frame.opcode in WRITE_OPCODES:
            self._grant_save(link, frame, now)
        elif frame.opcode == Opcode.REPLICATE:
            self._change_list(link, provider, frame, now)
        elif frame.opcode in COPY_OPCODES:
            self._grant_copy(link, frame, now)
        elif frame.opcode == Opcode.REGISTER:
            self.outbox.to_client(link, frame.raw)
            if provider is not None:
                self._register_answered(provider, frame, now)
        elif frame.opcode == Opcode.UNREGISTER:
            if provider is not None:
                self._begin_replay(provider, now)
        else:
            self._turn_off(f"MemCache has sent the unknown opcode {frame.opcode}, which may grant memory")
            self._hold_unread(PendingGrant(link, frame, None), now)

    def _change_list(self, link: Hashable, provider: Provider | None, request: Frame, now: float) -> None:
        if not self.guards:
            self.outbox.to_client(link, request.raw)
        elif provider is None or provider.last_register is None:
            # It was meant for an earlier link. If it waited, the MetaService would not finish the registration.
            self.outbox.reject(link, request)
        else:
            provider.queue_change(request, now)

    def _turn_off(self, reason: str) -> None:
        if self.off_reason:
            return
        self.off_reason = reason
        self.exclude_absent()
        for provider in self._providers.values():
            provider.stop_guarding()

    def _doubt(self, provider: Provider, reason: str) -> None:
        if self._discards:
            self.doubt_reason = reason
        # At once, since the doubt would be lost with this endpoint, and the list would bring wrong blocks back.
        provider.distrust()

    # -- replays

    def _register(self, link: Hashable, frame: Frame, now: float) -> None:
        registration = framing.parse_registration(frame.raw)
        if registration is None and self.guards:
            raise FramingError("a registration of an unknown layout")
        provider = self._links[link].provider
        if registration is None or not registration.media:
            self.outbox.to_server(link, with_label(frame.raw, ListHistory.UNKNOWN))
        elif provider is None:
            self._connect(link, frame, registration, now)
        else:
            self._replay(provider, frame, registration.entry_count)

    def _connect(self, link: Hashable, first: Frame, registration: framing.Registration, now: float) -> None:
        rank = registration.rank
        if rank in self._providers:
            self._drop(self._providers[rank], now)  # the end of its last link has not been reported yet
        history = label_of(first.raw)
        provider = Provider(link, rank, self.outbox, keeps_history=history is not ListHistory.UNKNOWN)
        provider.is_guarded = self.guards
        provider.first_register = first
        if not registration.entry_count or self._trusts(rank, history):
            provider.trust()
        else:
            provider.distrust()
        self._providers[rank] = self._links[link].provider = provider
        self._rebuilt_ranks.add(rank)
        # The MetaService keeps the keys of a replay that broke off. They would point into this provider's memory.
        self.outbox.to_server(
            link, key_lists.unregister_request(self.outbox.next_sequence(), rank, registration.media)
        )

    def _begin_replay(self, provider: Provider, now: float) -> None:
        """Passes the first request on, now that the MetaService has dropped the rank."""
        first = provider.first_register
        if first is None:
            return
        provider.first_register = None
        provider.mounted_at = now
        has_returned_to_same_server = not self._rebuilding and label_of(first.raw) is not ListHistory.NEW
        if has_returned_to_same_server:
            self.lost_leases.record_loss(now)  # loads from its memory may have been granted until now
        provider.is_paused = self.lost_leases.may_be_in_use
        self.receive(provider.link, Side.CLIENT, first.raw, now)

    def _trusts(self, rank: int, history: ListHistory) -> bool:
        """The one rule for every replay, whatever has caused it."""
        if not self._discards:
            return True
        was_absent = self._present_ranks is not None and rank not in self._present_ranks
        if was_absent or history in (ListHistory.OUTDATED, ListHistory.NEW):
            return False
        if self.guards and history is not ListHistory.UNKNOWN:
            return history is ListHistory.GATED
        # Such a list is true only after a quiesced stop. After any other, the daemon purges what the rebuild has taken.
        return self._rebuilding and rank not in self._rebuilt_ranks

    def _replay(self, provider: Provider, request: Frame, key_count: int) -> None:
        """Passes a part of a list to the MetaService, or discards it."""
        entries = key_lists.replayed_entries(request.raw) if self.guards and key_count else []
        if provider.is_trusted and not provider.owner.take_over(entries):
            # The MetaService may have the other of the two already.
            self._doubt(provider, "a provider has replayed two keys for the same memory")
        if not key_count:
            provider.last_register = request.sequence
        elif provider.is_trusted:
            provider.unanswered_keys = key_count
            provider.has_replayed_keys = True
        else:
            provider.owner.debts.extend(entries)
            self.counters.replayed_keys += key_count
            self.counters.discarded_keys += key_count
            success = framing.error_answer(request.opcode, request.sequence, 0, framing.RESULT_OK)
            self.outbox.to_client(provider.link, success)
            return
        self.outbox.to_server(provider.link, with_label(request.raw, ListHistory.UNKNOWN))

    def _register_answered(self, provider: Provider, answer: Frame, now: float) -> None:
        # Only now, or the repeated attempts at a MetaService that hangs would look like progress.
        self.counters.replayed_keys += provider.unanswered_keys
        provider.unanswered_keys = 0
        if answer.sequence == provider.last_register:
            provider.is_registered = True
            provider.send_next_change(now)

    def _drop(self, provider: Provider, now: float) -> None:
        del self._providers[provider.rank]
        if provider.link in self._links:
            self._links[provider.link].provider = None
            provider.reject_changes()
        if self._present_ranks is not None and provider.is_trusted:
            self._present_ranks.add(provider.rank)
        elif self._present_ranks is not None:
            self._present_ranks.discard(provider.rank)  # the notice could be lost with the link
        if provider.has_replayed_keys and not provider.is_registered:
            self.broken_replays += 1
        self.lost_leases.record_loss(now + UNMOUNT_SECONDS)
        self._grants.provider_lost(provider)

    # -- grants

    def _grant_save(self, link: Hashable, answer: Frame, now: float) -> None:
        allocations = self._links[link].allocations
        request, asked_at = allocations.get(answer.sequence, (b"", now))
        memory = key_lists.allocated(answer.opcode, request, answer.raw) if self.guards else None
        allocations.pop(answer.sequence, None)
        grant = PendingGrant(link, answer, memory, framing.key_count(answer.opcode, request))
        if memory is None:
            self._hold_unread(grant, now)
        else:
            self._grants.add(grant, memory, asked_at, now)

    def _grant_copy(self, link: Hashable, request: Frame, now: float) -> None:
        """Takes a request that has a provider write into the pool, as when it reads blocks from its SSD."""
        if not self.guards:
            self._hold_unread(PendingGrant(link, request, None), now)
            return
        # Negative, so that it differs from the operations of clients.
        memory = MemoryGrant(key_lists.copy_targets(request.opcode, request.raw), -request.sequence)
        self._links[link].copies[request.sequence] = memory
        self._grants.add(PendingGrant(link, request, memory), memory, now, now)

    def _hold_unread(self, grant: PendingGrant, now: float) -> None:
        """Holds a grant that may lie anywhere, until the pause has ended and no list counts as gated any more."""
        self._grants.hold(grant, [p for p in self._providers.values() if p.owner.debts or p.is_paused], now)

    def _end_writes(self, update: bytes, now: float) -> bytes:
        """Records the ends that a client reports, and returns the request for the MetaService."""
        superseded_keys = set()
        for rank, key, operation, is_complete in key_lists.ended_writes(update):
            provider = self._providers.get(rank)
            if provider is None or provider.first_register is not None:
                superseded_keys.add(key)
                continue  # none of this memory can be granted now
            owner = provider.owner
            has_lost_lease = owner.is_from_earlier_link(operation)
            if (has_lost_lease and not provider.is_paused) or owner.was_overtaken(key, operation):
                self._doubt(provider, "a save has outlasted its lease, and may have overwritten other blocks")
                provider.send_next_change(now)
            if has_lost_lease or not owner.end_write(key, operation, is_complete=is_complete):
                superseded_keys.add(key)
        # The MetaService goes by the key alone. If it has dropped a key during the write, and that key is being saved
        # anew, it would make the unfinished block readable.
        return key_lists.without_effect_on(update, superseded_keys) if superseded_keys else update

    def _copy_ended(self, link: _GatedLink, answer: Frame) -> None:
        memory = link.copies.pop(answer.sequence, None)
        if memory is None:
            return
        is_complete = key_lists.has_copied(answer.raw, len(memory.entries))
        for entry in memory.entries:
            _, _, rank, _ = PLACE.unpack_from(entry)
            if provider := self._providers.get(rank):
                provider.owner.end_write(key_lists.key_of(entry), memory.operation, is_complete=is_complete)
