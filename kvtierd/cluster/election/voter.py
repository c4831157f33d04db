"""The voter side of the election: grants and rejects votes. Pure.

A vote is a promise to grant no other node a lease until a given time. A master needs promises from a majority, any
two majorities share a voter, and that voter makes the second promise only after the first has ended. All voter-side
safety rules are in this module; the others are in ``candidate``.
"""

import dataclasses

from kvtierd.cluster.election.config import MAX_LEASE_SECONDS, ElectorConfig
from kvtierd.cluster.election.messages import (
    EpochAnswer,
    EpochQuery,
    EpochState,
    Grant,
    LeaseRefusal,
    LeaseRequest,
    PreVoteGranted,
    Probe,
    Release,
    VoteRefusalReason,
)


class Voter:
    """One voter's promises.

    The promise is always to ``state.granted_to``: a later one replaces it only when it has ended.

    Attributes:
        state: What is (about to be) in the epoch file; ``None`` while the file is missing and not made up for.
        promise_until_seconds: Until then nobody but ``state.granted_to`` is granted anything.
        idle_since_seconds: By this voter's promises nobody can have held a lease between then and the present term.
    """

    def __init__(self, config: ElectorConfig, state: EpochState | None, booted_at_seconds: float) -> None:
        self.config = config
        self.state = state
        # The end of the last promise is not persisted. It was made before now, after all earlier ones had ended, so
        # it is safe to assume that it was made just now: for one promise length only its holder gets a vote.
        longest = max(config.promise_seconds, state.promise_seconds if state else 0.0)
        self.promise_until_seconds = booted_at_seconds + longest
        self.idle_since_seconds = booted_at_seconds
        # The holder has given up ``state.epoch``. If it named a successor, only that node gets a vote for a while.
        self.released = False
        self.reserved_for = ""
        self.reserved_until_seconds = booted_at_seconds
        self._promise_is_assumed = True  # the promise is assumed, not known
        # The running promises of this epoch: for each length, when the last one of that length ends.
        self._promise_ends = {state.promise_seconds: self.promise_until_seconds} if state else {}

    # -- queries

    def refusal(self, message: Probe | LeaseRequest, now_seconds: float) -> LeaseRefusal | None:
        """Returns the refusal of a request, or ``None`` if it can be granted.

        Reasons are a missing epoch file, a sender that is no voter, a lease out of range, a vote promised to or
        reserved for another node and, except for a probe, a used epoch. The caller has compared cluster and digest.
        """
        state = self.state
        sender = message.sender
        if state is None:
            return self._make_refusal(
                message,
                VoteRefusalReason.NO_MEMORY,
                remaining=max(0.0, self.promise_until_seconds - now_seconds),
            )
        if sender not in self.config.voters:
            return self._make_refusal(message, VoteRefusalReason.NOT_A_VOTER)
        if not 0.0 < message.lease_seconds <= MAX_LEASE_SECONDS:
            return self._make_refusal(message, VoteRefusalReason.LEASE)
        is_holder = sender == state.granted_to and message.incarnation == state.granted_incarnation
        if now_seconds < self.promise_until_seconds and not is_holder:
            reason = (
                VoteRefusalReason.SILENT_AFTER_BOOT
                if self._promise_is_assumed
                else VoteRefusalReason.PROMISED
            )
            return self._make_refusal(
                message, reason, state.granted_to, self.promise_until_seconds - now_seconds
            )
        if now_seconds < self.reserved_until_seconds and sender != self.reserved_for:
            return self._make_refusal(
                message,
                VoteRefusalReason.RESERVED,
                self.reserved_for,
                self.reserved_until_seconds - now_seconds,
            )
        # An epoch is granted to one node only, and never again after its release.
        may_renew = is_holder and not self.released
        epoch_is_used = message.epoch < state.epoch or (message.epoch == state.epoch and not may_renew)
        if type(message) is LeaseRequest and epoch_is_used:
            return self._make_refusal(message, VoteRefusalReason.STALE_EPOCH, state.granted_to)
        return None

    def free_at_seconds(self) -> float:
        """Returns the earliest time at which this node may vote for itself.

        A promise to itself does not block that, unless it predates the restart: its lease may still be in use, and
        releasing a failed campaign must not end the promise that protects it.
        """
        state = self.state
        node = self.config.node
        promised_to_itself = state is not None and (state.granted_to, state.granted_incarnation) == (
            node,
            state.incarnation,
        )
        free = 0.0 if promised_to_itself and not self._promise_is_assumed else self.promise_until_seconds
        return free if self.reserved_for == node else max(free, self.reserved_until_seconds)

    def current_promise(self, now_seconds: float) -> tuple[str, float]:
        """Returns the node that has this voter's promise and the seconds left; ("", 0) if none is known."""
        remaining = self.promise_until_seconds - now_seconds
        if self.state is None or remaining <= 0 or (self._promise_is_assumed and not self.state.granted_to):
            return "", 0.0
        return self.state.granted_to, remaining

    # -- answers

    def grant(self, request: LeaseRequest, now_seconds: float) -> tuple[Grant, EpochState | None]:
        """Promises the vote for a request that ``refusal`` passed, and returns the reply and the changed state.

        The state is ``None`` if unchanged; otherwise it must be persisted before the reply is sent.
        """
        state = self.state
        config = self.config
        assert state is not None
        # The master counts its lease from before this moment, and its clock may be slow while this one is fast.
        promise_seconds = request.lease_seconds * config.stretch
        changed: EpochState | None = None
        if request.epoch != state.epoch:
            # This reads the previous term's ``released`` and promise, so it must precede their updates below.
            if not self.released:
                self.idle_since_seconds = self.promise_until_seconds
            changed = EpochState(
                request.epoch, request.sender, request.incarnation, promise_seconds, state.incarnation
            )
            self.released = False
            self._promise_ends.clear()
        longest_seconds = self._record_promise(promise_seconds, now_seconds)
        if changed is None and longest_seconds != state.promise_seconds:
            changed = dataclasses.replace(state, promise_seconds=longest_seconds)
        if changed is not None:
            self.state = changed
        self.promise_until_seconds = max(self.promise_until_seconds, now_seconds + promise_seconds)
        self.reserved_until_seconds = now_seconds
        self._promise_is_assumed = False
        idle_seconds = max(0.0, now_seconds - self.idle_since_seconds)
        return (
            Grant(config.cluster, config.digest, config.node, request.epoch, request.number, idle_seconds),
            changed,
        )

    def _record_promise(self, promise_seconds: float, now_seconds: float) -> float:
        """Records a promise, forgets expired promises and returns the length of the longest that still runs.

        A promise that has ended need not keep a restarted voter silent.
        """
        self._promise_ends = {length: end for length, end in self._promise_ends.items() if end > now_seconds}
        self._promise_ends[promise_seconds] = now_seconds + promise_seconds
        return max(self._promise_ends)

    def make_pre_vote(self, probe: Probe) -> PreVoteGranted:
        """Returns the answer to a probe that is not refused."""
        # ``refusal`` refuses every probe while there is no state.
        assert self.state is not None
        config = self.config
        return PreVoteGranted(config.cluster, config.digest, config.node, self.state.epoch, probe.number)

    def answer_epoch_query(self, query: EpochQuery) -> EpochAnswer:
        """Returns this voter's highest epoch and promise length as an answer, also during the start-up wait."""
        config = self.config
        state = self.state
        remembers = state is not None
        reported_state = state or EpochState()
        return EpochAnswer(
            config.cluster,
            config.digest,
            config.node,
            reported_state.epoch,
            query.number,
            remembers,
            reported_state.promise_seconds,
        )

    # -- ending promises

    def release(self, message: Release, now_seconds: float) -> bool:
        """Ends the promise that the sender releases, and briefly reserves the vote for a named successor.

        Returns false if the promise is released already, or if sender, epoch or incarnation do not match.

        Nothing runs under a released epoch, so the idle time still counts from before it.
        """
        state = self.state
        if (
            state is None
            or self.released
            or message.epoch != state.epoch
            or message.sender != state.granted_to
            or message.incarnation != state.granted_incarnation
        ):
            return False
        self.released = True
        self._promise_is_assumed = False
        self.promise_until_seconds = now_seconds
        self.reserved_for = message.successor
        self.reserved_until_seconds = now_seconds + (
            self.config.head_start_seconds if message.successor else 0.0
        )
        return True

    def on_own_lease_ended(self, ended_at_seconds: float) -> None:
        """Ends this node's promise to itself at the lease's expiry, so that the next master still waits for the guard."""
        self.promise_until_seconds = ended_at_seconds

    def adopt_epoch(self, epoch: int, incarnation: int, now_seconds: float) -> EpochState:
        """Adopts a recovered epoch and returns the state to persist. Earlier promises expired during the wait."""
        self.state = EpochState(epoch, "", 0, self.config.promise_seconds, incarnation)
        self.promise_until_seconds = self.idle_since_seconds = now_seconds
        self._promise_is_assumed = False
        return self.state

    def _make_refusal(
        self,
        message: Probe | LeaseRequest,
        reason: VoteRefusalReason,
        holder: str = "",
        remaining: float = 0.0,
    ) -> LeaseRefusal:
        config = self.config
        epoch = self.state.epoch if self.state is not None else 0
        return LeaseRefusal(
            config.cluster, config.digest, config.node, epoch, message.number, reason, holder, remaining
        )
