"""A provider during one link: whether its list is trusted, and the changes of that list, one at a time. Pure."""

from __future__ import annotations

import collections
import math
from collections.abc import Hashable, Sequence
from typing import NamedTuple

from kvtierd.endpoint.gate.history import ListHistory, notice
from kvtierd.endpoint.gate.outbox import FrameOutbox
from kvtierd.endpoint.gate.owner import Owner
from kvtierd.memcache import framing, key_lists
from kvtierd.memcache.framing import Frame, Opcode
from kvtierd.memcache.key_lists import REMOVE, Entry

# The MetaService tells no provider anything while it waits for one, and hangs if it drops that one meanwhile.
CHANGE_WAIT_SECONDS = 3.0
RETRY_SECONDS = 0.5  # after a removal that the provider has not confirmed


class _Change(NamedTuple):
    """A REPLICATE request that a provider has not answered yet."""

    sequence: int
    size: int
    sent_at: float
    server_waits: bool
    left_out: Sequence[tuple[int, int]] = ()  # positions in the MetaService's request, with their results

    def answer(self, results_of_provider: Sequence[int]) -> bytes:
        """Returns the answer for the MetaService, which expects a result for each change of its request."""
        results = list(results_of_provider)
        for position, result in self.left_out:
            results.insert(position, result)
        return key_lists.replicate_answer(self.sequence, results)


class Provider:
    """``keeps_history``: its endpoint understands notices.

    Attributes:
        mounted_at: Since when the MetaService knows this link's memory, and no earlier one's.
        is_paused: Its memory is granted to nobody, since copies from before this link may still use it.
        is_guarded: The gate keeps its list true.
        is_trusted: Its list is true, or will be once its debts are paid.
        outdated_since: When its endpoint was asked to record the list as outdated, for a grant that cannot wait.
        is_known_outdated: Its endpoint has confirmed that record, so no later gate will take the list.
    """

    def __init__(self, link: Hashable, rank: int, outbox: FrameOutbox, *, keeps_history: bool) -> None:
        self.link = link
        self.rank = rank
        self.owner = Owner()
        self.mounted_at = math.inf
        self.is_paused = False
        self.is_guarded = False
        self.is_trusted = False
        self.outdated_since: float | None = None
        self.is_known_outdated = False
        # The replay.
        self.first_register: Frame | None = None  # it waits until the MetaService has dropped the rank
        self.last_register: int | None = None  # the sequence number of the request that ends the replay
        self.unanswered_keys = 0
        self.has_replayed_keys = False  # to the MetaService
        self.is_registered = False  # the last request is answered
        self._outbox = outbox
        self._keeps_history = keeps_history
        self._awaited_notice: int | None = None
        self._queued: collections.deque[tuple[Frame, list[tuple[int, Entry]]]] = collections.deque()
        self._change: _Change | None = None
        self._retry_at = -math.inf

    # -- the history of its list

    def trust(self) -> None:
        self.is_trusted = True
        # Before the notice: from then on a later gate takes the list, so grants must wait for removals again.
        self.is_known_outdated = False
        self.outdated_since = None
        self._awaited_notice = None
        self._notify(ListHistory.GATED if self.is_guarded else ListHistory.UNGATED)

    def distrust(self) -> None:
        """Has its whole list erased. Without a guard that cannot be done, and the list stays outdated."""
        self.is_trusted = False
        self.owner.vacate_all()
        self._notify(ListHistory.OUTDATED)

    def mark_outdated(self, now: float) -> None:
        """Asks its endpoint to confirm that the list counts as outdated. It is trusted again when its debts are paid."""
        self.is_trusted = False
        self.outdated_since = now
        self._awaited_notice = self._outbox.next_sequence()
        self._notify(ListHistory.OUTDATED, self._awaited_notice)

    def notice_confirmed(self, sequence: int) -> None:
        # The confirmation of an earlier notice does not count: the list has been trusted in between.
        if sequence == self._awaited_notice:
            self.is_known_outdated = True

    def stop_guarding(self) -> None:
        """Lets the MetaService change the list as it likes from now on."""
        self.is_guarded = False
        while self._queued:
            request, _ = self._queued.popleft()
            self._outbox.to_client(self.link, request.raw)
        is_empty = self.is_trusted and not self.owner.claim_count and not self.owner.debts
        if is_empty:
            self.trust()
        else:
            self.distrust()  # removals that the gate has left out would never be made up for

    def _notify(self, history: ListHistory, sequence: int = 0) -> None:
        if self._keeps_history:
            self._outbox.to_client(self.link, notice(history, sequence))

    # -- changes of its list

    @property
    def silent_since(self) -> float:
        """When it got the change that it has not answered; infinite if there is none."""
        return math.inf if self._change is None else self._change.sent_at

    def queue_change(self, request: Frame, now: float) -> None:
        """Takes a REPLICATE request of the MetaService. Raises ``FramingError``."""
        self._queued.append((request, key_lists.replicated_changes(request.raw)))
        self.send_next_change(now)

    def send_next_change(self, now: float) -> None:
        """Sends a change of the MetaService, or else the oldest debts, unless a change is under way."""
        if self._change is not None and now >= self._change.sent_at + CHANGE_WAIT_SECONDS:
            self.reject_changes()
        # A provider locks its list until it is registered. Later, its threads could apply two changes in any order.
        if not self.is_guarded or not self.is_registered or self._change is not None:
            return
        owner = self.owner
        if not owner.debts and not self.is_trusted:
            self.trust()
        while self._queued:
            if self._send_queued_change(now):
                return
        if owner.debts and now >= self._retry_at:
            sequence = self._outbox.next_sequence()
            changes = owner.begin_payment()
            self._change = _Change(sequence, len(changes), now, server_waits=False)
            self._outbox.to_client(self.link, key_lists.replicate_request(sequence, changes))

    def _send_queued_change(self, now: float) -> bool:
        """Returns false if nothing of the request is for the provider, so that the gate has answered it."""
        request, changes = self._queued.popleft()
        allowed = []
        left_out = []
        for position, (operation, entry) in enumerate(changes):
            if self.owner.begin_change(operation, entry):
                allowed.append((operation, entry))
            else:
                # The success of an addition would tell the MetaService that the block is on the provider's SSD.
                result = framing.RESULT_OK if operation == REMOVE else framing.RESULT_NOT_FOUND
                left_out.append((position, result))
        change = _Change(request.sequence, len(allowed), now, server_waits=True, left_out=left_out)
        if not allowed:
            self._outbox.to_server(self.link, change.answer(()))
            return False
        raw = key_lists.replicate_request(request.sequence, allowed) if left_out else request.raw
        self._change = change
        self._outbox.to_client(self.link, raw)
        return True

    def reject_changes(self) -> None:
        """Lets the MetaService go on. The change under way stays so, since the provider may still apply it."""
        change = self._change
        if change is not None and change.server_waits:
            self._outbox.reject(self.link, Frame(Opcode.REPLICATE, change.sequence, b""))
            self._change = change._replace(server_waits=False)
        while self._queued:
            request, _ = self._queued.popleft()
            self._outbox.reject(self.link, request)

    def change_answered(self, answer: Frame, now: float) -> None:
        change = self._change
        if change is None or change.sequence != answer.sequence:
            if not self.is_guarded:
                self._outbox.to_server(self.link, answer.raw)
            return
        self._change = None
        results = key_lists.change_results(answer.raw, change.size)
        confirmed = results is not None
        self.owner.answered(confirmed=confirmed)
        if change.server_waits:
            raw = change.answer(results) if results and change.left_out else answer.raw
            self._outbox.to_server(self.link, raw)
        elif not confirmed:
            self._retry_at = now + RETRY_SECONDS
