"""The reuse gate: memory goes to a new writer only after its owner has forgotten the old key. Pure: frames in and out.

Whether on or off, it does this for every replay of a list:

- It has the MetaService drop what that still has of the rank, and discards a list that may be outdated
  (``_can_trust_list``).
- It pauses the grants of that memory while copies from before may use it (see ``lost_leases``).

A client's REMOVE_ALL on a pool with SSDs becomes a demand for a purge, whether the gate is on or off.

While it is *on*, it also keeps the lists true, so that they can be trusted after any fault:

1. A grant of memory is held until the entries in that memory are removed (see ``grants``).
2. An entry is added to a list only if its write is complete and its memory has not been granted again (see ``ledger``).
"""

import collections
import dataclasses
import math
from collections.abc import Hashable
from typing import Any

from kvtierd.endpoint.gate.grants import GateCounters, GrantQueue, PendingGrant
from kvtierd.endpoint.gate.list_status import NOTICE_OPCODE, ListStatus, read_label, with_label
from kvtierd.endpoint.gate.lost_leases import LostLeases
from kvtierd.endpoint.gate.outbox import CLIENT, FrameOutbox, Side
from kvtierd.endpoint.gate.provider import Provider
from kvtierd.endpoint.gate.ranges import RangeBudget
from kvtierd.memcache import framing, key_lists
from kvtierd.memcache.framing import COPY_OPCODES, WRITE_OPCODES, Frame, FramingError, Opcode
from kvtierd.memcache.key_lists import PLACE, MemoryGrant

# The MetaService grants loads from a provider's memory for so long after its link has ended.
UNMOUNT_SECONDS = 0.3
MAX_RANGES = 4_000_000  # in all ledgers; further keys are served, but get into no list
SWEEP_SECONDS = 0.5  # between two looks at all providers, for changes that are overdue or to be repeated
_REPLICATE = int(Opcode.REPLICATE)
_BATCH_UPDATE = int(Opcode.BATCH_UPDATE)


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
        was_overloaded: The reason is that it has stepped aside.
        doubt_reason: Why the pool may have wrong blocks, and must be purged; empty if there is no doubt.
        has_seen_ssds: A provider has announced SSDs. It stays true, since that provider may only be reconnecting.
        broken_replays: How many have ended early, leaving keys in the MetaService that belong to no provider.
    """

    def __init__(self, *, max_ranges: int = MAX_RANGES) -> None:
        self.on = False
        self.off_reason = ""
        self.was_overloaded = False
        self.doubt_reason = ""
        self.has_seen_ssds = False
        self.broken_replays = 0
        self.outbox = FrameOutbox()
        self.counters = GateCounters()
        self.lost_leases = LostLeases()
        self._links: collections.defaultdict[Hashable, _GatedLink] = collections.defaultdict(_GatedLink)
        self._providers: dict[int, Provider] = {}  # by rank
        self._grants = GrantQueue(self._providers, self.outbox, self.counters)
        self._budget = RangeBudget(max_ranges)
        self._sweep_at = -math.inf
        self._may_hold_unparsed: list[Provider] = []  # see ``_hold_unparsed_grant``
        self._rebuilding = False
        self._rebuilt_ranks: set[int] = set()
        self._present_ranks: set[int] | None = None  # see ``distrust_absent_providers``

    # -- what the endpoint tells and asks

    @property
    def is_guarding(self) -> bool:
        """Whether the gate is on and has not turned itself off, and so keeps the lists true."""
        return self.on and not self.off_reason

    @property
    def in_doubt(self) -> bool:
        """Whether the pool may have wrong blocks, and must be purged."""
        return bool(self.doubt_reason)

    @property
    def pauses_saves(self) -> bool:
        """Whether links are to answer saves with misses. A grant that is refused here would lock its memory.

        True while lost leases may be in use, if a provider is paused or there is no provider.
        """
        if not self.lost_leases.may_be_in_use:
            return False
        # Without a provider too, so that relay processes know of the pause before the first one returns.
        return not self._providers or any(provider.is_paused for provider in self._providers.values())

    def begin_rebuild(self) -> None:
        """Records that the MetaService is new, so that each rank's first replay can be taken again.

        The caller must keep the pool closed until the daemon has decided whether to purge.
        """
        self._rebuilding = True
        self._rebuilt_ranks.clear()

    def end_rebuild(self) -> None:
        """Records that the new MetaService serves, so that later replays are no part of its rebuild."""
        self._rebuilding = False

    def distrust_absent_providers(self) -> None:
        """Has later replays discarded if their providers are not connected now, and so miss a purge or a quiesce."""
        self._present_ranks = set()  # ``_drop_provider`` adds the others

    def on_master_changed(self) -> None:
        """Forgets which providers were absent, and clears the doubt.

        Providers come and go unseen while the master is another node.
        """
        self._present_ranks = None
        self.doubt_reason = ""

    def purge(self, now: float) -> None:
        """Distrusts the present lists, so that none of their keys returns, and ends any doubt or rebuild.

        A guarding gate has the providers erase their lists. Any other gate distrusts only the lists of absent and
        replaying providers. The MetaService must then remove its own keys.
        """
        self.doubt_reason = ""
        self._rebuilding = False
        self.distrust_absent_providers()
        for provider in self._providers.values():
            if self.is_guarding or provider.last_register is None:
                provider.distrust_list()
                provider.send_next_change(now)

    def step_aside(self, now: float) -> None:
        """Turns the gate off for good, because its thread cannot keep up with the saves."""
        self.was_overloaded = True
        self._turn_off("saves kept its thread on the master full", now)

    def has_provider(self, rank: int) -> bool:
        """Returns whether this rank has a link, and has begun to register memory on that link."""
        return rank in self._providers

    def resume_if_copies_ended(self, *, copying_since: float, seen_at: float, now: float) -> None:
        """Ends the pause of grants if no copy relies on a lost lease any more; see ``LostLeases.clear_if_copies_ended``."""
        self.lost_leases.clear_if_copies_ended(copying_since=copying_since, seen_at=seen_at, now=now)
        if self.lost_leases.may_be_in_use:
            return
        for provider in self._providers.values():
            provider.is_paused = False
            self._grants.release_ready(provider)

    def tick(self, now: float, behind_seconds: float = 0.0) -> None:
        """Times out overdue changes and grants, and repeats removals that have failed.

        ``behind_seconds``: for how long the gate's thread has been full since the last call.
        """
        if now >= self._sweep_at:
            self._sweep_at = now + SWEEP_SECONDS
            for provider in self._providers.values():
                provider.send_next_change(now)
        self._grants.tick(now, behind_seconds)

    def as_dict(self) -> dict[str, Any]:
        """Returns the "gate" object of the endpoint's status."""
        providers = self._providers.values()
        return {
            "on": self.is_guarding,
            "off_reason": self.off_reason,
            "was_overloaded": self.was_overloaded,
            "in_doubt": self.in_doubt,
            "doubt_reason": self.doubt_reason,
            "has_seen_ssds": self.has_seen_ssds,
            "keys": sum(provider.ledger.claim_count for provider in providers),
            "ranks": sorted(self._providers),
            "replaying": sum(not provider.is_registered for provider in providers),
            "outdated_lists": sum(p.is_guarded and p.outdated_since is not None for p in providers),
            **dataclasses.asdict(self.counters),
        }

    # -- frames

    def receive(self, link: Hashable, sender: Side, raw: bytes, now: float) -> None:
        """Takes a frame of the link's client or server, and queues the frames that may now go out in ``outbox``.

        A grant is held until writing is safe. A frame that cannot be parsed turns the gate off, and is then taken
        unguarded.
        """
        _, opcode, _, sequence, _ = framing.HEADER.unpack_from(raw)
        try:
            if opcode != _REPLICATE:
                handle = self._handle_client_frame if sender is CLIENT else self._handle_server_frame
                handle(link, Frame(opcode, sequence, raw), now)
            elif sender is CLIENT:
                self._on_replicate_answered(link, sequence, raw, now)
            else:
                self._handle_replicate(link, sequence, raw, now)
        except FramingError as error:
            # A handler reads its frame before it changes anything, and reads none once the gate is off.
            self._turn_off(f"it cannot read MemCache's frame with opcode {opcode}: {error}", now)
            self.receive(link, sender, raw, now)

    def on_link_closed(self, link: Hashable, now: float) -> None:
        """Forgets the link and drops its provider. The link's tap answers what the MetaService still waits for."""
        closed = self._links.pop(link, None)
        if closed is not None and closed.provider is not None:
            self._drop_provider(closed.provider, now)

    def _handle_client_frame(self, link: Hashable, frame: Frame, now: float) -> None:
        """Records a client's frame, and forwards ends of saves and registrations.

        The confirmation of a notice releases the grants that waited for it. Saves and answers to copies are only
        recorded, since the tap has forwarded them.
        """
        gated_link = self._links[link]
        provider = gated_link.provider
        if frame.opcode in WRITE_OPCODES:
            gated_link.allocations[frame.sequence] = (frame.raw, now)
        elif frame.opcode == _BATCH_UPDATE:
            update = self._end_writes(frame.raw, now) if self.is_guarding else frame.raw
            # Only now, or the MetaService's addition of these keys could get here first, through another relay process.
            self.outbox.queue_for_server(link, update)
        elif frame.opcode == NOTICE_OPCODE and provider is not None:
            provider.on_notice_confirmed(frame.sequence)
            self._grants.release_ready(provider)
        elif frame.opcode in COPY_OPCODES:
            self._on_copy_answered(gated_link, frame)
        elif frame.opcode == Opcode.REGISTER:
            self._handle_register(link, frame, now)
        elif frame.opcode == Opcode.REMOVE_ALL:
            self._handle_remove_all(link, frame, now)

    def _handle_remove_all(self, link: Hashable, request: Frame, now: float) -> None:
        """Passes a client's request to clear the pool on. With SSDs, demands a purge instead and reports success."""
        if self.on or self.has_seen_ssds:
            self.purge(now)
        if not self.has_seen_ssds:
            self.outbox.queue_for_server(link, request.raw)
            return
        # The MetaService must not get it. It would forget a block that is on its way to an SSD, where no purge finds
        # that block any more. The doubt closes the pool before the answer leaves.
        self.doubt_reason = "a pool client has asked to clear the pool, which has SSDs"
        success = framing.error_answer(request.opcode, request.sequence, 0, framing.RESULT_OK)
        self.outbox.queue_for_client(link, success)

    def _handle_server_frame(self, link: Hashable, frame: Frame, now: float) -> None:
        """Passes a frame of the MetaService to the client: a grant only when writing is safe.

        The answer to UNREGISTER is consumed, and begins the provider's replay. An unknown opcode turns the gate off,
        and its frame is held as a grant.
        """
        provider = self._links[link].provider
        if frame.opcode in WRITE_OPCODES:
            self._handle_save_grant(link, frame, now)
        elif frame.opcode in COPY_OPCODES:
            self._handle_copy_grant(link, frame, now)
        elif frame.opcode == Opcode.REGISTER:
            self.outbox.queue_for_client(link, frame.raw)
            if provider is not None:
                self._on_register_answered(provider, frame, now)
        elif frame.opcode == Opcode.UNREGISTER:
            if provider is not None:
                self._begin_replay(provider, now)
        else:
            self._turn_off(
                f"MemCache has sent the unknown opcode {frame.opcode}, which may grant memory", now
            )
            self._hold_unparsed_grant(PendingGrant(link, frame, None), now)

    def _handle_replicate(self, link: Hashable, sequence: int, request: bytes, now: float) -> None:
        """Gives the provider the MetaService's change of its list in turn, or rejects it before the replay has ended.

        A gate that is not guarding passes the request on unchanged.
        """
        provider = self._links[link].provider
        if provider is not None and provider.is_guarded and provider.last_register is not None:
            provider.queue_change(sequence, request, now)
        elif self.is_guarding:
            # It was meant for an earlier link. If it waited, the MetaService would not finish the registration.
            self.outbox.reject(link, _REPLICATE, sequence)
        else:
            self.outbox.queue_for_client(link, request)

    def _on_replicate_answered(self, link: Hashable, sequence: int, answer: bytes, now: float) -> None:
        """Ends the provider's change, releases the grants that waited for it, and sends the next change."""
        provider = self._links[link].provider
        if provider is not None:
            provider.on_change_answered(sequence, answer, now)
            self._grants.release_ready(provider)
            provider.send_next_change(now)
        elif not self.is_guarding:
            self.outbox.queue_for_server(link, answer)

    def _turn_off(self, reason: str, now: float) -> None:
        """Stops guarding all lists for good, records the reason, and distrusts absent providers. Acts only once."""
        if self.off_reason:
            return
        self.off_reason = reason
        self.distrust_absent_providers()
        self._may_hold_unparsed = list(self._providers.values())
        for provider in self._providers.values():
            provider.stop_guarding(now)

    def _record_doubt(self, provider: Provider, reason: str) -> None:
        """Distrusts the provider's list and records why the pool must be purged."""
        self.doubt_reason = reason
        # At once, since the doubt would be lost with this endpoint, and the list would bring wrong blocks back.
        provider.distrust_list()

    # -- replays

    def _handle_register(self, link: Hashable, frame: Frame, now: float) -> None:
        """Handles a REGISTER request: adds the link's provider, or continues that provider's replay.

        A request without memory passes on. Raises ``FramingError`` for an unknown layout while guarding.
        """
        registration = framing.parse_registration(frame.raw)
        if registration is None and self.is_guarding:
            raise FramingError("a registration of an unknown layout")
        self.has_seen_ssds |= framing.announces_ssds(frame.raw)
        provider = self._links[link].provider
        if registration is None or not registration.media:
            self.outbox.queue_for_server(link, with_label(frame.raw, ListStatus.UNKNOWN))
        elif provider is None:
            self._add_provider(link, frame, registration, now)
        else:
            self._handle_replay_part(provider, frame, registration.entry_count)

    def _add_provider(
        self, link: Hashable, first: Frame, registration: framing.Registration, now: float
    ) -> None:
        """Creates the link's provider, decides whether to trust its list, and has the MetaService drop the rank.

        Replaces an earlier provider of the rank. The request ``first`` waits for ``_begin_replay``.
        """
        rank = registration.rank
        if rank in self._providers:
            # The end of its last link has not been reported yet.
            self._drop_provider(self._providers[rank], now)
        status = read_label(first.raw)
        provider = Provider(
            link, rank, self.outbox, self._budget, takes_notices=status is not ListStatus.UNKNOWN
        )
        provider.is_guarded = self.is_guarding
        provider.first_register = first
        if not registration.entry_count or self._can_trust_list(rank, status):
            provider.trust_list()
        else:
            provider.distrust_list()
        self._providers[rank] = self._links[link].provider = provider
        self._rebuilt_ranks.add(rank)
        # The MetaService keeps the keys of a replay that broke off. They would point into this provider's memory.
        self.outbox.queue_for_server(
            link, key_lists.unregister_request(self.outbox.next_sequence(), rank, registration.media)
        )

    def _begin_replay(self, provider: Provider, now: float) -> None:
        """Passes the provider's first REGISTER request on, now that the MetaService has dropped the rank.

        A return to the same MetaService counts as a loss of leases. The provider's grants pause while lost leases may
        be in use.
        """
        first = provider.first_register
        if first is None:
            return
        provider.first_register = None
        self._grants.on_provider_mounted(provider, now)
        has_returned_to_same_server = not self._rebuilding and read_label(first.raw) is not ListStatus.NEW
        if has_returned_to_same_server:
            self.lost_leases.record_loss(now)  # loads from its memory may have been granted until now
        provider.is_paused = self.lost_leases.may_be_in_use
        self.receive(provider.link, Side.CLIENT, first.raw, now)

    def _can_trust_list(self, rank: int, status: ListStatus) -> bool:
        """Returns whether the rank's replayed keys may reach the MetaService, whatever has caused the replay.

        False for ``OUTDATED``, ``NEW`` or a provider that was distrusted in its absence. A guarding gate trusts
        only ``GATED``. Without it, a list is trusted only at the rank's first replay of a rebuild.
        """
        was_absent = self._present_ranks is not None and rank not in self._present_ranks
        if was_absent or status in (ListStatus.OUTDATED, ListStatus.NEW):
            return False
        if self.is_guarding:
            return status is ListStatus.GATED
        # Such a list is true only after a quiesced stop. After any other, the daemon purges what the rebuild has taken.
        return self._rebuilding and rank not in self._rebuilt_ranks

    def _handle_replay_part(self, provider: Provider, request: Frame, key_count: int) -> None:
        """Claims a part of a trusted list and passes it to the MetaService, or discards a part of an untrusted list.

        Discarded keys become debts, and the provider is told of success. Overlapping keys put the pool in doubt. A
        request without keys ends the replay.
        """
        entries = key_lists.replayed_entries(request.raw) if self.is_guarding and key_count else []
        if provider.is_trusted and not provider.ledger.claim_replayed(entries):
            # The MetaService may have the other of the two already.
            self._record_doubt(provider, "a provider has replayed two keys for the same memory")
        if not key_count:
            provider.last_register = request.sequence
        elif provider.is_trusted:
            provider.unanswered_keys = key_count
            provider.has_replayed_keys = True
        else:
            provider.ledger.debts.extend(entries)
            self.counters.replayed_keys += key_count
            self.counters.discarded_keys += key_count
            success = framing.error_answer(request.opcode, request.sequence, 0, framing.RESULT_OK)
            self.outbox.queue_for_client(provider.link, success)
            return
        self.outbox.queue_for_server(provider.link, with_label(request.raw, ListStatus.UNKNOWN))

    def _on_register_answered(self, provider: Provider, answer: Frame, now: float) -> None:
        """Counts the replayed keys. The last answer marks the provider as registered, and starts its changes."""
        # Only now, or the repeated attempts at a MetaService that hangs would look like progress.
        self.counters.replayed_keys += provider.unanswered_keys
        provider.unanswered_keys = 0
        if answer.sequence == provider.last_register:
            provider.is_registered = True
            provider.send_next_change(now)

    def _drop_provider(self, provider: Provider, now: float) -> None:
        """Forgets the provider, records the loss of its leases, and ends the grants' waits for the provider.

        Rejects the MetaService's waiting changes if the link is still open. Also notes whether the list may be trusted
        at the provider's return, and counts an unfinished replay that has delivered keys as broken.
        """
        del self._providers[provider.rank]
        provider.ledger.forget_claims()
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
        self._grants.on_provider_lost(provider, now)

    # -- grants

    def _handle_save_grant(self, link: Hashable, answer: Frame, now: float) -> None:
        """Claims the memory in the MetaService's answer to a save, and holds the answer until writing is safe.

        A gate that is not guarding claims nothing, and holds the answer unparsed.
        """
        allocations = self._links[link].allocations
        request, asked_at = allocations.get(answer.sequence, (b"", now))
        memory = key_lists.parse_grant(answer.opcode, request, answer.raw) if self.is_guarding else None
        allocations.pop(answer.sequence, None)
        grant = PendingGrant(link, answer, memory, framing.key_count(answer.opcode, request), asked_at)
        if memory is None:
            self._hold_unparsed_grant(grant, now)
        else:
            self._grants.add(grant, memory, asked_at, now)

    def _handle_copy_grant(self, link: Hashable, request: Frame, now: float) -> None:
        """Claims the memory that a provider is asked to fill, as from its SSD, and holds the request until safe.

        A gate that is not guarding claims nothing, and holds the request unparsed.
        """
        if not self.is_guarding:
            self._hold_unparsed_grant(PendingGrant(link, request, None), now)
            return
        # Negative, so that it differs from the operations of clients.
        memory = MemoryGrant(key_lists.copy_targets(request.opcode, request.raw), -request.sequence)
        self._links[link].copies[request.sequence] = memory
        self._grants.add(PendingGrant(link, request, memory), memory, now, now)

    def _hold_unparsed_grant(self, grant: PendingGrant, now: float) -> None:
        """Holds a grant that may lie anywhere, while a provider is paused or still depends on the gate.

        It does until its list is known as outdated, and the last change that the gate has let through is answered.
        """
        # The list only shrinks, so that a save soon costs nothing for each provider.
        self._may_hold_unparsed = [
            provider
            for provider in self._may_hold_unparsed
            if (provider.ledger.debts or provider.ledger.adding)
            and self._providers.get(provider.rank) is provider
        ]
        may_be_paused = self.lost_leases.may_be_in_use
        self._grants.hold(grant, self._providers.values() if may_be_paused else self._may_hold_unparsed, now)

    def _end_writes(self, update: bytes, now: float) -> bytes:
        """Records the ends of writes that a client reports, and returns the request to pass to the MetaService.

        That request has no effect on superseded keys. A save that has outlasted its lease puts the pool in doubt.
        """
        superseded_keys = set()
        for rank, key, operation, is_complete in key_lists.ended_writes(update):
            provider = self._providers.get(rank)
            if provider is None or provider.first_register is not None:
                superseded_keys.add(key)
                continue  # none of this memory can be granted now
            owner = provider.ledger
            if owner.end_open_write(key, operation, is_complete=is_complete):
                continue  # as usual: it was granted during this link, and its memory not since
            has_lost_lease = owner.is_from_earlier_link(operation)
            if (has_lost_lease and not provider.is_paused) or owner.was_overtaken(key, operation):
                self._record_doubt(
                    provider, "a save has outlasted its lease, and may have overwritten other blocks"
                )
                provider.send_next_change(now)
            if has_lost_lease or owner.is_being_written(key):
                superseded_keys.add(key)
        # The MetaService goes by the key alone. If it has dropped a key during the write, and that key is being saved
        # anew, it would make the unfinished block readable.
        return key_lists.update_without_effect_on(update, superseded_keys) if superseded_keys else update

    def _on_copy_answered(self, link: _GatedLink, answer: Frame) -> None:
        """Forgets the copy that a provider has answered, and records the end of its writes in the ledgers."""
        memory = link.copies.pop(answer.sequence, None)
        if memory is None:
            return
        is_complete = key_lists.has_copied(answer.raw, len(memory.entries))
        for entry in memory.entries:
            _, _, rank, _ = PLACE.unpack_from(entry)
            if provider := self._providers.get(rank):
                provider.ledger.end_open_write(
                    key_lists.key_of(entry), memory.operation, is_complete=is_complete
                )
