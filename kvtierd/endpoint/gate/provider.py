"""A provider during one link: whether its list is trusted, and the changes of that list, one at a time. Pure."""

import collections
import dataclasses
import math
from collections.abc import Hashable, Sequence

from kvtierd.endpoint.gate.ledger import ClaimLedger
from kvtierd.endpoint.gate.list_status import ListStatus, encode_notice
from kvtierd.endpoint.gate.outbox import FrameOutbox
from kvtierd.endpoint.gate.ranges import RangeBudget
from kvtierd.memcache import framing, key_lists
from kvtierd.memcache.framing import Frame, Opcode
from kvtierd.memcache.key_lists import REMOVE, Entry

# The MetaService tells no provider anything while it waits for one, and hangs if it drops that one meanwhile.
CHANGE_WAIT_SECONDS = 3.0
RETRY_SECONDS = 0.5  # after a removal that the provider has not confirmed

_QueuedChange = tuple[int, bytes, list[tuple[int, Entry]]]  # a request's sequence number, frame and changes


@dataclasses.dataclass(slots=True)
class _PendingChange:
    """A REPLICATE request that a provider has not answered yet."""

    sequence: int
    size: int
    sent_at: float
    server_waits: bool
    left_out: Sequence[tuple[int, int]]  # positions in the MetaService's request, with their results

    def build_answer(self, results_of_provider: Sequence[int]) -> bytes:
        """Returns the answer for the MetaService: the provider's results, merged with those of ``left_out``.

        The MetaService expects a result for each change of its request.
        """
        results = list(results_of_provider)
        for position, result in sorted(self.left_out):
            results.insert(position, result)
        return key_lists.replicate_answer(self.sequence, results)


class Provider:
    """The gate's view of a provider during one link. ``takes_notices``: its endpoint understands notices.

    Attributes:
        mounted_at: Since when the MetaService knows this link's memory, and no earlier one's.
        is_paused: Its memory is granted to nobody, since copies from before this link may still use it.
        is_guarded: The gate keeps its list true.
        is_trusted: Its list is true, or will be once its debts are paid.
        outdated_since: When its endpoint was asked to record the list as outdated, for a grant that cannot wait.
        is_known_outdated: Its endpoint has confirmed that record, so no later gate will take the list.
    """

    def __init__(
        self, link: Hashable, rank: int, outbox: FrameOutbox, budget: RangeBudget, *, takes_notices: bool
    ) -> None:
        self.link = link
        self.rank = rank
        self.ledger = ClaimLedger(budget)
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
        self._takes_notices = takes_notices
        self._awaited_notice: int | None = None
        self._queued_changes: collections.deque[_QueuedChange] = collections.deque()
        self._change: _PendingChange | None = None
        self._retry_at = -math.inf

    # -- the status of its list

    def trust_list(self) -> None:
        """Marks the list as trusted, and tells the provider's endpoint that it is ``GATED`` or ``UNGATED``."""
        self.is_trusted = True
        # Before the notice: from then on a later gate takes the list, so grants must wait for removals again.
        self.is_known_outdated = False
        self.outdated_since = None
        self._awaited_notice = None
        self._send_notice(ListStatus.GATED if self.is_guarded else ListStatus.UNGATED)

    def distrust_list(self) -> None:
        """Marks the list as untrusted, turns all claims into debts, and sends the notice ``OUTDATED``.

        Paying the debts erases the whole list. Without a guard that cannot be done, and the list stays outdated.
        """
        self.is_trusted = False
        self.ledger.vacate_all()
        self._send_notice(ListStatus.OUTDATED)

    def mark_outdated(self, now: float) -> None:
        """Marks the list as untrusted, and asks the provider's endpoint to confirm the status ``OUTDATED``.

        The list is trusted again when its debts are paid.
        """
        self.is_trusted = False
        self.outdated_since = now
        self._awaited_notice = self._outbox.next_sequence()
        self._send_notice(ListStatus.OUTDATED, self._awaited_notice)

    def on_notice_confirmed(self, sequence: int) -> None:
        """Sets ``is_known_outdated`` if the confirmation is for the awaited notice."""
        # The confirmation of an earlier notice does not count: the list has been trusted in between.
        if sequence == self._awaited_notice:
            self.is_known_outdated = True
        if self.is_known_outdated and not self.is_guarded:
            self.ledger.write_off_debts()

    def stop_guarding(self, now: float) -> None:
        """Passes the MetaService's queued and later changes unfiltered, and sends a notice of the list's status.

        A trusted, empty list becomes ``UNGATED``. Any other list is outdated, which its endpoint is asked to confirm.
        """
        self.is_guarded = False
        while self._queued_changes:
            _, request, _ = self._queued_changes.popleft()
            self._outbox.queue_for_client(self.link, request)
        is_empty = self.is_trusted and not self.ledger.claim_count and not self.ledger.debts
        if is_empty:
            self.trust_list()
        else:
            self.ledger.vacate_all()
            self.mark_outdated(now)  # removals that the gate has left out would never be made up for

    def _send_notice(self, status: ListStatus, sequence: int = 0) -> None:
        """Queues a notice of the list's status, if the provider's endpoint understands notices."""
        if self._takes_notices:
            self._outbox.queue_for_client(self.link, encode_notice(status, sequence))

    # -- changes of its list

    @property
    def silent_since(self) -> float:
        """When the provider was sent the change that is still unanswered; infinite if there is none."""
        return math.inf if self._change is None else self._change.sent_at

    def queue_change(self, sequence: int, request: bytes, now: float) -> None:
        """Sends or queues a REPLICATE request of the MetaService. Raises ``FramingError``."""
        changes = key_lists.replicated_changes(request)
        is_idle = self._change is None and self.is_registered and self.is_trusted and not self.ledger.debts
        if is_idle:  # as usual; the queue of an idle provider is empty
            self._send_change(sequence, request, changes, now)
        else:
            self._queued_changes.append((sequence, request, changes))
            self.send_next_change(now)

    def send_next_change(self, now: float) -> None:
        """Sends a queued change of the MetaService, or else the oldest debts, unless a change is under way.

        Only a guarded, registered provider gets changes, and its list is trusted again once it has no debts. If the
        change under way is overdue, the MetaService's waiting requests are rejected.
        """
        if self._change is not None and now >= self._change.sent_at + CHANGE_WAIT_SECONDS:
            self.reject_changes()
        # A provider locks its list until it is registered. Later, its threads could apply two changes in any order.
        if not self.is_guarded or not self.is_registered or self._change is not None:
            return
        owner = self.ledger
        if not owner.debts and not self.is_trusted:
            self.trust_list()
        while self._queued_changes:
            if self._send_change(*self._queued_changes.popleft(), now):
                return
        if owner.debts and now >= self._retry_at:
            sequence = self._outbox.next_sequence()
            changes = owner.begin_debt_removal()
            self._change = _PendingChange(sequence, len(changes), now, server_waits=False, left_out=())
            self._outbox.queue_for_client(self.link, key_lists.replicate_request(sequence, changes))

    def _send_change(
        self, sequence: int, request: bytes, changes: list[tuple[int, Entry]], now: float
    ) -> bool:
        """Sends the provider the MetaService's request, without its stale changes, and returns true.

        If no change is left, answers the MetaService directly and returns false.
        """
        left_out = []
        for position in reversed(self.ledger.begin_changes(changes)):
            operation, _ = changes.pop(position)
            # The success of an addition would tell the MetaService that the block is on the provider's SSD.
            result = framing.RESULT_OK if operation == REMOVE else framing.RESULT_NOT_FOUND
            left_out.append((position, result))
        change = _PendingChange(sequence, len(changes), now, True, left_out)
        if not changes:
            self._outbox.queue_for_server(self.link, change.build_answer(()))
            return False
        self._change = change
        if left_out:
            request = key_lists.replicate_request(sequence, changes)
        self._outbox.queue_for_client(self.link, request)
        return True

    def reject_changes(self) -> None:
        """Answers all waiting REPLICATE requests with errors, so that the MetaService can go on.

        The change under way stays so, since the provider may still apply it.
        """
        change = self._change
        if change is not None and change.server_waits:
            self._outbox.reject(self.link, Opcode.REPLICATE, change.sequence)
            change.server_waits = False
        while self._queued_changes:
            sequence, _, _ = self._queued_changes.popleft()
            self._outbox.reject(self.link, Opcode.REPLICATE, sequence)

    def on_change_answered(self, sequence: int, answer: bytes, now: float) -> None:
        """Ends the change under way with the provider's answer, and answers the MetaService if that waits.

        An unconfirmed removal of debts is retried later. An answer to any other request passes only if the list is
        unguarded.
        """
        change = self._change
        if change is None or change.sequence != sequence:
            if not self.is_guarded:
                self._outbox.queue_for_server(self.link, answer)
            return
        self._change = None
        confirmed = key_lists.has_replicated(answer, change.size)
        self.ledger.end_change(confirmed=confirmed)
        if change.server_waits:
            if change.left_out and (results := key_lists.parse_replicate_results(answer, change.size)):
                answer = change.build_answer(results)
            self._outbox.queue_for_server(self.link, answer)
        elif not confirmed:
            self._retry_at = now + RETRY_SECONDS
