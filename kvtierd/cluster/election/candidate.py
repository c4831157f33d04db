"""The candidate side of the election: acquires, renews and releases the lease. Pure.

Safety rests on three rules: the lease counts from when the request was *sent*, a reply counts only for the request
whose number it carries, and no reply revives an expired lease. The pre-vote (``Probe``) and the back-off affect
only speed.
"""

import math
from collections.abc import Iterator

from kvtierd.cluster.election.config import MAX_LEASE_SECONDS, ElectorConfig
from kvtierd.cluster.election.messages import (
    AnyMessage,
    Effect,
    EpochRaised,
    Grant,
    HeldLease,
    LeaseGained,
    LeaseLost,
    LeaseRefusal,
    LeaseRenewed,
    LeaseRequest,
    Persist,
    PreVoteGranted,
    Probe,
    Release,
    Send,
    VoteRefusalReason,
)
from kvtierd.cluster.election.view import ElectionRole, describe_refusal
from kvtierd.cluster.election.voter import Voter

MAX_ROUNDS = 8  # pending renewal rounds that a master tracks
MAX_BACKOFF_STEPS = 4  # failed attempts after which the back-off stops growing
PROBING = -1  # the epoch of a pre-vote round


class VoteRound:
    """One request to all voters, and their replies."""

    __slots__ = ("epoch", "idle_seconds", "lease_seconds", "no", "sent_at_seconds", "yes")

    def __init__(
        self, epoch: int, sent_at_seconds: float, node: str, idle_seconds: float, lease_seconds: float
    ) -> None:
        self.lease_seconds = lease_seconds
        self.epoch = epoch
        self.sent_at_seconds = sent_at_seconds
        self.yes = {node}
        self.no: dict[str, LeaseRefusal] = {}
        self.idle_seconds = idle_seconds


class Candidate:
    """This node's state as follower, candidate or master.

    Attributes:
        epoch: The term of the lease that is held or asked for; 0 when neither.
        number: The number of the latest request.
        campaign_at_seconds: A follower begins to campaign then.
        refusals: By voter, the last refusal.
    """

    def __init__(
        self, config: ElectorConfig, voter: Voter, random_source: Iterator[float], booted_at_seconds: float
    ) -> None:
        self.config = config
        self.voter = voter
        self.role = ElectionRole.FOLLOWER
        self.epoch = 0
        # Request numbers start at random: a reply to an earlier process, mistaken for a current one, would start
        # the lease too late.
        # The lower 32 bits count requests, and the 31 random bits above them leave room in the wire's uint64.
        self.number = int(next(random_source) * 2**31) << 32
        self.until_seconds = 0.0
        self.refusals: dict[str, LeaseRefusal] = {}
        self._random_source = random_source
        # The epoch in the next request. It exceeds ``epoch`` only while a master moves to a later one.
        self._requested_epoch = 0
        self._extending = False
        self._highest_epoch = 0  # the highest epoch reported by any voter
        # Something may run, or may still have to be killed, under epochs up to this one: they are never released.
        self._max_used_epoch = voter.state.epoch if voter.state is not None else 0
        # By request number, oldest first. A campaign has exactly one round; only a master has several.
        self._rounds: dict[int, VoteRound] = {}
        self._due_at_seconds = 0.0  # the next renewal, or when a candidate stops waiting
        self._attempts = 0
        self._jitter = next(random_source)
        self.campaign_at_seconds = booted_at_seconds + self._jitter * config.spread_seconds
        # Until then this node is the target of a switchover, and retries without back-off.
        self._chosen_until_seconds = booted_at_seconds
        self._deferred = False
        self._blocking_rivals: set[str] = set()  # holders of the promises that blocked the last attempt

    def resume(self, held: HeldLease, now_seconds: float) -> bool:
        """Resumes the previous process's lease, so that a daemon restart causes no failover.

        Returns false, and changes nothing, if the lease has expired or does not match the epoch file.

        Resuming is safe because the file shows that this node was granted that epoch, and no node a later one.
        """
        state = self.voter.state
        if state is None or now_seconds >= held.until_seconds:
            return False
        granted = (state.epoch, state.granted_to, state.granted_incarnation)
        if granted != (held.epoch, self.config.node, state.incarnation):
            return False
        self.role = ElectionRole.MASTER
        self.epoch = self._requested_epoch = held.epoch
        self.until_seconds = held.until_seconds
        self._due_at_seconds = now_seconds
        return True

    # -- time

    def next_wake_seconds(self) -> float:
        """Returns the time of the next ``tick``. The elector schedules a follower's campaign."""
        return (
            min(self.until_seconds, self._due_at_seconds)
            if self.role == ElectionRole.MASTER
            else self._due_at_seconds
        )

    def expire(self, now_seconds: float, effects: list[Effect]) -> None:
        """Steps down, appends ``LeaseLost`` and schedules a campaign if this master's lease has run out.

        Runs before any input: a frozen process may wake to replies for an expired lease.
        """
        if self.role != ElectionRole.MASTER or now_seconds < self.until_seconds:
            return
        effects.append(LeaseLost(self.epoch, self._explain_lease_loss(now_seconds)))
        self._max_used_epoch = max(self._max_used_epoch, self._requested_epoch)
        self.become_follower()
        self.voter.on_own_lease_ended(self.until_seconds)
        self._schedule_campaign(now_seconds)

    def tick(self, now_seconds: float, effects: list[Effect]) -> None:
        """Requests a master's renewal when it is due, or abandons a campaign whose round has timed out."""
        if now_seconds < self._due_at_seconds:
            return
        if self.role == ElectionRole.MASTER:
            self._ask_for_lease(now_seconds, effects)
            while len(self._rounds) > MAX_ROUNDS:
                del self._rounds[next(iter(self._rounds))]
            self._due_at_seconds = now_seconds + self.config.retry_seconds
        else:
            self._abandon_campaign(now_seconds, effects)

    def extend_lease(self, now_seconds: float, effects: list[Effect]) -> None:
        """Makes a master renew now, and from then on, for the longest lease that voters accept."""
        if self.role == ElectionRole.MASTER:
            self._extending = True
            self._due_at_seconds = now_seconds
            self.tick(now_seconds, effects)

    # -- what others do

    def on_vote_granted(self, *, new_term: bool) -> None:
        """Postpones this node's campaign after it voted for another node. A new term also makes it a follower."""
        if new_term:
            self.become_follower()
            self._jitter = next(self._random_source)
            self._attempts = 0
            self._deferred = False
            self.refusals.clear()
        self.campaign_at_seconds = (
            self.voter.promise_until_seconds + self._jitter * self.config.spread_seconds
        )

    def defer_to(self, sender: str, now_seconds: float) -> None:
        """Defers to another candidate's pre-vote, but only once, so that one that cannot win does not block this node.

        Of two simultaneous candidates the one whose name sorts first continues; with the third voter down they
        would otherwise split the vote.
        """
        if self._deferred or self.role not in {ElectionRole.FOLLOWER, ElectionRole.PROBING}:
            return
        if self.role == ElectionRole.PROBING:
            if sender > self.config.node:
                return
            self.become_follower()
        self._deferred = True
        # The other candidate needs two rounds: its pre-vote and its request.
        first_seconds = now_seconds + 2 * self.config.round_seconds
        self.campaign_at_seconds = max(self.campaign_at_seconds, first_seconds)

    def on_release(self, successor: str, now_seconds: float) -> None:
        """Schedules a campaign after this node's voter was released from its promise, and ends a pre-vote.

        The named successor campaigns at once, and other nodes later. Does nothing while this node requests or holds the
        lease.
        """
        if self.role == ElectionRole.PROBING:
            self.become_follower()
        if self.role != ElectionRole.FOLLOWER:
            return
        self._schedule_campaign(now_seconds)
        if successor == self.config.node:
            self.campaign_at_seconds = now_seconds
            self._chosen_until_seconds = now_seconds + self.config.head_start_seconds
        elif successor:
            self.campaign_at_seconds += self.config.head_start_seconds

    def on_rival_gave_up(self, rival: str, now_seconds: float) -> None:
        """Schedules an early campaign if the rival that has released its votes blocked the last attempt."""
        if self.role == ElectionRole.FOLLOWER and rival in self._blocking_rivals:
            self._schedule_campaign(now_seconds)

    # -- becoming the master

    def campaign(self, now_seconds: float, effects: list[Effect]) -> None:
        """Starts a pre-vote, or postpones the campaign while this node may not vote for itself.

        The pre-vote keeps a candidate that cannot win from raising the epoch.
        """
        config = self.config
        state = self.voter.state
        # ``Elector.tick`` starts no campaign without a state, and a voter never loses its state again.
        assert state is not None
        free_at_seconds = self.voter.free_at_seconds()
        if now_seconds < free_at_seconds:
            self.campaign_at_seconds = free_at_seconds + self._jitter * config.spread_seconds
            return
        self.role = ElectionRole.PROBING
        self._highest_epoch = state.epoch
        self._start_round(PROBING, now_seconds, math.inf, 0.0)
        self._send_to_other_voters(
            Probe(
                config.cluster,
                config.digest,
                config.node,
                state.epoch + 1,
                self.number,
                state.incarnation,
                config.lease_seconds,
            ),
            effects,
        )

    def on_pre_vote_granted(self, answer: PreVoteGranted, now_seconds: float, effects: list[Effect]) -> None:
        """Counts a pre-vote; with a majority, requests the lease."""
        vote_round = self._rounds.get(answer.number)
        if self.role != ElectionRole.PROBING or vote_round is None or answer.sender not in self.config.others:
            return
        vote_round.yes.add(answer.sender)
        self._highest_epoch = max(self._highest_epoch, answer.epoch)
        if len(vote_round.yes) < self.config.quorum:
            return
        state = self.voter.state
        assert state is not None
        self.role = ElectionRole.REQUESTING
        self.epoch = self._requested_epoch = max(self._highest_epoch, state.epoch) + 1
        self._rounds.clear()
        self._ask_for_lease(now_seconds, effects)

    def _ask_for_lease(self, now_seconds: float, effects: list[Effect]) -> None:
        """Requests a new term or a renewal. The node's own vote comes first and is persisted like any other."""
        config = self.config
        state = self.voter.state
        assert state is not None
        request = LeaseRequest(
            config.cluster,
            config.digest,
            config.node,
            self._requested_epoch,
            # The number that ``_start_round`` gives this round below.
            self.number + 1,
            state.incarnation,
            self._lease_to_request_seconds(),
        )
        own_vote, changed = self.voter.grant(request, now_seconds)
        if changed is not None:
            effects.append(Persist(changed))
        self._start_round(self._requested_epoch, now_seconds, own_vote.idle_seconds, request.lease_seconds)
        self._send_to_other_voters(request, effects)

    def _lease_to_request_seconds(self) -> float:
        """Returns the configured lease length, or a longer one while an extension is requested or may still run."""
        config = self.config
        state = self.voter.state
        assert state is not None
        if self._extending:
            return MAX_LEASE_SECONDS
        if self._requested_epoch > self.epoch and state.promise_seconds > config.promise_seconds:
            # A later epoch replaces the promise length in a voter's file. While a longer lease may be running it must
            # not get shorter, or the voter would vote too early after a restart.
            return min(MAX_LEASE_SECONDS, state.promise_seconds / config.stretch)
        return config.lease_seconds

    def _start_round(self, epoch: int, now_seconds: float, idle_seconds: float, lease_seconds: float) -> None:
        """Registers a round under the next request number, with a timeout that grows with failed attempts.

        Sends nothing. ``idle_seconds`` comes from this node's own vote, which the round counts from the start.
        """
        self.number += 1
        self._rounds[self.number] = VoteRound(
            epoch, now_seconds, self.config.node, idle_seconds, lease_seconds
        )
        timeout_factor = 1 + min(self._attempts, MAX_BACKOFF_STEPS)
        self._due_at_seconds = now_seconds + self.config.round_seconds * timeout_factor

    def on_grant(self, grant: Grant, now_seconds: float, effects: list[Effect]) -> None:
        """Counts a vote for the round that it answers; a majority acquires or renews the lease.

        A late vote for an abandoned campaign is answered with a release.
        """
        config = self.config
        vote_round = self._rounds.get(grant.number)
        if vote_round is None or vote_round.epoch != grant.epoch:
            if grant.epoch > self._max_used_epoch and grant.epoch not in {self.epoch, self._requested_epoch}:
                # A late vote for an abandoned campaign: release it.
                effects += self._make_release_sends((grant.sender,), grant.epoch, "")
            return
        if grant.sender not in config.others:
            return
        self.refusals.pop(grant.sender, None)
        vote_round.yes.add(grant.sender)
        vote_round.idle_seconds = min(vote_round.idle_seconds, grant.idle_seconds)
        # Votes beyond the majority change nothing.
        if len(vote_round.yes) != config.quorum:
            return
        until_seconds = vote_round.sent_at_seconds + vote_round.lease_seconds
        if self.role == ElectionRole.MASTER:
            self._apply_renewal(grant.number, vote_round, until_seconds, effects)
        elif now_seconds < until_seconds:
            self._start_term(vote_round, until_seconds, now_seconds, effects)

    def _start_term(
        self, vote_round: VoteRound, until_seconds: float, now_seconds: float, effects: list[Effect]
    ) -> None:
        """Becomes the master and appends ``LeaseGained``, with the time at which the MetaService may start.

        Every earlier lease has ended, but its MetaService may live for the kill margin.

        The margin runs on the old master's clock, which may be slower than this one. At least one voter of this
        majority also backed the old master, and reports how long ago that promise ended.
        """
        config = self.config
        self.role = ElectionRole.MASTER
        self._attempts = 0
        self._max_used_epoch = self.epoch
        self.until_seconds = until_seconds
        self._due_at_seconds = vote_round.sent_at_seconds + config.renew_seconds
        wait_seconds = max(0.0, config.kill_margin_seconds * config.stretch - vote_round.idle_seconds)
        effects.append(LeaseGained(self.epoch, until_seconds, now_seconds + wait_seconds))

    def on_refusal(self, refusal: LeaseRefusal, now_seconds: float, effects: list[Effect]) -> None:
        """Records the refusal, and abandons a campaign that can no longer win a majority.

        A master that is refused for a stale epoch requests a higher epoch at its next renewal.
        """
        vote_round = self._rounds.get(refusal.number)
        if vote_round is None or refusal.sender not in self.config.others:
            return
        self.refusals[refusal.sender] = refusal
        self._highest_epoch = max(self._highest_epoch, refusal.epoch)
        vote_round.no[refusal.sender] = refusal
        if self.role != ElectionRole.MASTER:
            if len(vote_round.no) > len(self.config.voters) - self.config.quorum:
                self._abandon_campaign(now_seconds, effects)
        elif refusal.reason == VoteRefusalReason.STALE_EPOCH and refusal.epoch >= self._requested_epoch:
            # The voter took part in a failed campaign. Only a higher epoch can get its vote again.
            self._requested_epoch = refusal.epoch + 1

    def _abandon_campaign(self, now_seconds: float, effects: list[Effect]) -> None:
        """Ends a failed campaign: releases the votes and backs off until a majority is possible."""
        config = self.config
        epoch = self.epoch
        role = self.role
        # A campaign has one round: ``become_follower`` and ``on_pre_vote_granted`` clear the earlier ones.
        (vote_round,) = self._rounds.values()
        self.become_follower()
        if role == ElectionRole.REQUESTING:
            self._release_votes(epoch, "", now_seconds, effects)
        self._attempts += 1
        if now_seconds < self._chosen_until_seconds:
            # The target of a switchover: the others may just not have heard of it yet.
            self.campaign_at_seconds = now_seconds + next(self._random_source) * config.spread_seconds / 4
            return
        self._blocking_rivals = {refusal.holder for refusal in vote_round.no.values()}
        retry_delays = sorted(refusal.remaining_seconds for refusal in vote_round.no.values())
        missing = config.quorum - len(vote_round.yes)
        wait_seconds = 0.0
        # Wait until as many of the refusing voters are free as votes were missing.
        if 0 < missing <= len(retry_delays):
            wait_seconds = min(max(0.0, retry_delays[missing - 1]), config.promise_seconds)
        spread_seconds = config.spread_seconds * (1 + min(self._attempts, MAX_BACKOFF_STEPS))
        self.campaign_at_seconds = now_seconds + wait_seconds + next(self._random_source) * spread_seconds

    # -- being the master, and no longer

    def _apply_renewal(
        self, number: int, vote_round: VoteRound, until_seconds: float, effects: list[Effect]
    ) -> None:
        """Extends the lease and appends ``LeaseRenewed``, or ``EpochRaised`` if the round used a higher epoch.

        The move to a higher epoch leaves no gap.
        """
        for earlier in [n for n in self._rounds if n < number]:
            del self._rounds[earlier]
        self.until_seconds = max(self.until_seconds, until_seconds)
        if number == self.number:
            self._due_at_seconds = vote_round.sent_at_seconds + self.config.renew_seconds
        if vote_round.epoch > self.epoch:
            self.epoch = self._max_used_epoch = vote_round.epoch
            effects.append(EpochRaised(self.epoch, self.until_seconds))
        else:
            effects.append(LeaseRenewed(self.epoch, self.until_seconds))

    def resign(self, successor: str, now_seconds: float, effects: list[Effect]) -> None:
        """Releases the lease, and delays this node's next campaign so that the others go first."""
        epoch = self.epoch
        asking_epoch = self._requested_epoch
        self.become_follower()
        effects.append(LeaseLost(epoch, f"handed over to {successor}" if successor else "given up"))
        for released in sorted({epoch, asking_epoch}):  # a voter may already have the later one
            self._release_votes(released, successor, now_seconds, effects)
        self.campaign_at_seconds = now_seconds + self.config.head_start_seconds + self.config.lease_seconds

    def become_follower(self) -> None:
        """Steps down and discards all pending rounds. Releases no votes and reports no lost lease."""
        self.role = ElectionRole.FOLLOWER
        self.epoch = self._requested_epoch = 0
        self._extending = False
        self._rounds.clear()

    def on_epoch_recovered(self, epoch: int, now_seconds: float) -> None:
        """Marks the recovered epoch as possibly used, and schedules a campaign."""
        self._max_used_epoch = max(self._max_used_epoch, epoch)
        self._schedule_campaign(now_seconds)

    def _schedule_campaign(self, now_seconds: float) -> None:
        """Schedules a campaign after a short random delay, and forgets the rivals that blocked the last attempt."""
        self._blocking_rivals.clear()
        self.campaign_at_seconds = now_seconds + next(self._random_source) * self.config.spread_seconds

    def _release_votes(self, epoch: int, successor: str, now_seconds: float, effects: list[Effect]) -> None:
        """Releases the epoch at this node's own voter, and appends a ``Release`` for every other voter."""
        sends = self._make_release_sends(self.config.others, epoch, successor)
        # All sends carry the same message, which this node's own voter needs once too.
        for send in sends[:1]:
            assert isinstance(send.message, Release)
            self.voter.release(send.message, now_seconds)
        effects += sends

    def _make_release_sends(self, voters: tuple[str, ...], epoch: int, successor: str) -> list[Send]:
        """Returns a ``Send`` of the epoch's ``Release`` for each voter; none while this node has no epoch file."""
        config = self.config
        state = self.voter.state
        if state is None:
            return []
        release = Release(
            config.cluster, config.digest, config.node, epoch, self.number, state.incarnation, successor
        )
        return [Send(voter, release) for voter in voters]

    def _send_to_other_voters(self, message: AnyMessage, effects: list[Effect]) -> None:
        effects += [Send(voter, message) for voter in self.config.others]

    def _explain_lease_loss(self, now_seconds: float) -> str:
        """Returns why the lease ran out: this process was stalled, or certain voters refused or did not answer."""
        newest = self._rounds[max(self._rounds)] if self._rounds else None
        late_seconds = now_seconds - self.until_seconds
        if (
            newest is None
            or len(newest.yes) >= self.config.quorum
            or late_seconds > self.config.retry_seconds
        ):
            return f"kvtierd on this node was held up and came back {late_seconds:.1f} s after the end of the lease"
        parts = []
        for voter in self.config.others:
            if voter in newest.no:
                parts.append(f"{voter} refuses: {describe_refusal(newest.no[voter])}")
            elif voter not in newest.yes:
                parts.append(f"{voter} does not answer")
        return f"no majority of the {len(self.config.voters)} voters renewed it: " + "; ".join(parts)
