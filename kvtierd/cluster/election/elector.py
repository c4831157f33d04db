"""One voter's election state machine: messages in, effects out. No I/O, clock or random source of its own.

A candidate asks every voter for a promise. With a majority it is the master for one lease, counted from when it
*sent* the request, and renews well before expiry (``candidate``). A promise outlasts the lease by the possible
clock drift (``voter``). When the lease expires, a guard process kills the MetaService within the kill margin; a new
master starts its own only after that margin.

The driver calls ``step`` for every message and ``tick`` at ``next_wake_seconds``, and executes the effects in order
before the next call. Times are seconds of ``CLOCK_BOOTTIME``.
"""

import math
from collections.abc import Iterator

from kvtierd.cluster.election.candidate import Candidate
from kvtierd.cluster.election.config import ElectorConfig
from kvtierd.cluster.election.messages import (
    AnyMessage,
    Effect,
    EpochAnswer,
    EpochQuery,
    EpochState,
    Grant,
    HeldLease,
    LeaseLost,
    LeaseRefusal,
    LeaseRequest,
    Persist,
    PreVoteGranted,
    Probe,
    Release,
    Send,
    VoteRefusalReason,
)
from kvtierd.cluster.election.view import ElectionRole, ElectorView, describe_refusal
from kvtierd.cluster.election.voter import Voter
from kvtierd.errors import ClusterError

QUERY_SECONDS = 1.0  # a voter without an epoch file asks the others this often


class Elector:
    """One voter of a cluster; it may become the master if it is eligible."""

    def __init__(
        self,
        config: ElectorConfig,
        persisted: EpochState | None,
        *,
        booted_at_seconds: float,
        random_source: Iterator[float],
        held: HeldLease | None = None,
    ) -> None:
        """Creates the state of a voter that has just started.

        Args:
            config: The same on every voter but for ``node`` and the lease.
            persisted: What the epoch file holds; ``None`` when there is none. A damaged file is no reason for ``None``.
            booted_at_seconds: Now. What the process before this one promised is not known.
            random_source: Endless numbers from 0 to 1 (1 excluded) that differ from process to process.
            held: The lease that the guard of this boot still enforces for a MetaService of this node that runs on.
        """
        self.config = config
        self.voter = Voter(config, persisted, booted_at_seconds)
        self.candidate = Candidate(config, self.voter, random_source, booted_at_seconds)
        self._random_source = random_source
        self._eligible = True
        self._why_ineligible = ""
        self._epoch_recovery = EpochRecovery(config)
        self._answered_at_seconds = math.inf  # when enough voters had first answered an epoch query
        # Epoch queries take their numbers from the candidate's counter. Only answers above this number count.
        self._first_number = self.candidate.number
        self._query_at_seconds = booted_at_seconds
        self._startup_effects: list[Effect] = []
        if held is not None and not self.candidate.resume(held, booted_at_seconds):
            why = (
                "the restarted kvtierd cannot go on with it: it has run out, or the epoch file says otherwise"
            )
            self._startup_effects.append(LeaseLost(held.epoch, why))

    # -- what the driver calls

    def next_wake_seconds(self) -> float:
        """Returns the time at which ``tick`` is next due, unless a message comes first; infinity for never."""
        if self._startup_effects:
            return -math.inf
        if self.candidate.role != ElectionRole.FOLLOWER:
            return self.candidate.next_wake_seconds()
        if self._needs_epoch_query():
            return self._query_at_seconds
        return self.candidate.campaign_at_seconds if self._eligible else math.inf

    def tick(self, now_seconds: float) -> list[Effect]:
        """Does the timed work that is due (expiry, renewal, epoch query or campaign) and returns the effects."""
        effects = self._collect_pending_effects(now_seconds)
        if self.candidate.role != ElectionRole.FOLLOWER:
            self.candidate.tick(now_seconds, effects)
        elif self._needs_epoch_query():
            self._ask_for_epoch(now_seconds, effects)
        elif self._eligible and now_seconds >= self.candidate.campaign_at_seconds:
            self.candidate.campaign(now_seconds, effects)
        return effects

    def step(self, message: AnyMessage, now_seconds: float) -> list[Effect]:
        """Answers a request, counts an answer or takes a release, and returns the effects.

        A lease that has run out ends first. The message may be late or duplicated. A request with another configuration
        is refused, and this node's own messages are ignored.
        """
        effects = self._collect_pending_effects(now_seconds)
        config = self.config
        if message.sender == config.node:
            pass
        elif message.digest != config.digest or message.cluster != config.cluster:
            self._on_config_mismatch(message, effects)
        elif isinstance(message, LeaseRequest):
            self._on_lease_request(message, now_seconds, effects)
        elif isinstance(message, Grant):
            self.candidate.on_grant(message, now_seconds, effects)
        elif isinstance(message, Probe):
            self._on_probe(message, now_seconds, effects)
        elif isinstance(message, PreVoteGranted):
            self.candidate.on_pre_vote_granted(message, now_seconds, effects)
        elif isinstance(message, LeaseRefusal):
            self.candidate.on_refusal(message, now_seconds, effects)
        elif isinstance(message, Release):
            if self.voter.release(message, now_seconds):
                self.candidate.on_release(message.successor, now_seconds)
            else:
                self.candidate.on_rival_gave_up(message.sender, now_seconds)
        elif isinstance(message, EpochQuery):
            effects.append(Send(message.sender, self.voter.answer_epoch_query(message)))
        else:
            self._on_epoch_answer(message, now_seconds, effects)
        return effects

    def resign(self, now_seconds: float, to: str | None = None) -> list[Effect]:
        """Gives the lease up for a planned switchover, to ``to`` if it is named.

        Call it when the MetaService *has been stopped*; until then keep renewing. The voters are told that nothing
        runs any more, so the next master does not wait for a guard.

        Raises:
            ClusterError: ``cluster.not-master``, ``cluster.switchover-target``; nothing was given up.
        """
        config = self.config
        if self.candidate.role != ElectionRole.MASTER or now_seconds >= self.candidate.until_seconds:
            raise ClusterError(
                f"{config.node} is not the master, so it has nothing to hand over", code="cluster.not-master"
            )
        if to is not None and to not in config.others:
            raise ClusterError(
                f"{to} cannot become the master",
                why="it is not another voter",
                hint=f"choose one of {', '.join(config.others)}",
                code="cluster.switchover-target",
            )
        effects = self._collect_pending_effects(now_seconds)
        self.candidate.resign(to or "", now_seconds, effects)
        return effects

    def extend_lease(self, now_seconds: float) -> list[Effect]:
        """Makes a master request the longest lease, and returns the effects.

        Call it before a planned stop, so that the next process has time to start.
        """
        effects = self._collect_pending_effects(now_seconds)
        self.candidate.extend_lease(now_seconds, effects)
        return effects

    def set_eligible(self, eligible: bool, why: str = "") -> None:
        """Sets whether this node may campaign.

        An ineligible node (a witness, a paused cluster) still votes, and keeps a lease that it holds.
        """
        self._eligible = eligible
        self._why_ineligible = why

    def view(self, now_seconds: float) -> ElectorView:
        """Returns a snapshot of the role, epoch, known master and refusals, for status output."""
        candidate = self.candidate
        state = self.voter.state
        if candidate.role == ElectionRole.MASTER and now_seconds < candidate.until_seconds:
            epoch = candidate.epoch
            master = self.config.node
            remaining_seconds = candidate.until_seconds - now_seconds
        else:
            epoch = state.epoch if state is not None else 0
            master, remaining_seconds = self.voter.current_promise(now_seconds)
            if master == self.config.node:  # its own vote does not make it the master
                master = ""
                remaining_seconds = 0.0
        words = {voter: describe_refusal(refusal) for voter, refusal in candidate.refusals.items()}
        return ElectorView(
            candidate.role,
            epoch,
            master,
            remaining_seconds,
            self._why_not_campaigning(now_seconds) or "",
            words,
        )

    # -- internals

    def _collect_pending_effects(self, now_seconds: float) -> list[Effect]:
        """Takes the effects left from start-up, ends a lease that has run out, and returns the effects of both."""
        effects: list[Effect] = []
        if self._startup_effects:
            effects = self._startup_effects
            self._startup_effects = []
        # Every call that returns effects passes here first, so that no input acts on an expired lease.
        self.candidate.expire(now_seconds, effects)
        return effects

    def _on_lease_request(self, request: LeaseRequest, now_seconds: float, effects: list[Effect]) -> None:
        """Appends a refusal, or grants the vote (persisting any change first) and postpones this node's campaign."""
        refusal = self.voter.refusal(request, now_seconds)
        if refusal is not None:
            effects.append(Send(request.sender, refusal))
            return
        grant, changed = self.voter.grant(request, now_seconds)
        if changed is not None:
            # On disk first: a voter that forgets what it answered could give the same epoch to two nodes.
            effects.append(Persist(changed))
        effects.append(Send(request.sender, grant))
        self.candidate.on_vote_granted(new_term=changed is not None)

    def _on_probe(self, probe: Probe, now_seconds: float, effects: list[Effect]) -> None:
        """Appends a refusal, or grants the pre-vote and defers this node's campaign to the sender's."""
        refusal = self.voter.refusal(probe, now_seconds)
        if refusal is not None:
            effects.append(Send(probe.sender, refusal))
            return
        effects.append(Send(probe.sender, self.voter.make_pre_vote(probe)))
        self.candidate.defer_to(probe.sender, now_seconds)

    def _on_config_mismatch(self, message: AnyMessage, effects: list[Effect]) -> None:
        """Refuses a request from a peer with another configuration; records a voter's other messages as refusals.

        Such a peer's majority may not overlap with this node's.
        """
        config = self.config
        reason = (
            VoteRefusalReason.DIGEST_DIFFERS
            if message.cluster == config.cluster
            else VoteRefusalReason.CLUSTER_DIFFERS
        )
        if isinstance(message, Probe | LeaseRequest | EpochQuery):
            refusal = LeaseRefusal(config.cluster, config.digest, config.node, 0, message.number, reason)
            effects.append(Send(message.sender, refusal))
        elif message.sender in config.others:
            refusal = LeaseRefusal(config.cluster, config.digest, message.sender, 0, message.number, reason)
            self.candidate.refusals[message.sender] = refusal

    # -- epoch recovery

    def _needs_epoch_query(self) -> bool:
        """Returns whether the epoch file is missing, or a new cluster still waits for all voters' files."""
        state = self.voter.state
        return state is None or (state.epoch == 0 and not self._epoch_recovery.are_all_files_present())

    def _ask_for_epoch(self, now_seconds: float, effects: list[Effect]) -> None:
        """Appends an ``EpochQuery`` for every other voter if a query is due, and schedules the next."""
        if now_seconds < self._query_at_seconds:
            return
        config = self.config
        self._query_at_seconds = now_seconds + QUERY_SECONDS
        self.candidate.number += 1
        query = EpochQuery(config.cluster, config.digest, config.node, 0, self.candidate.number)
        effects += [Send(voter, query) for voter in config.others]

    def _on_epoch_answer(self, answer: EpochAnswer, now_seconds: float, effects: list[Effect]) -> None:
        """Records the answer. A voter without a file adopts and persists the epoch once that is safely known."""
        # Ignore replies to queries from before the wait, and to those of an earlier process.
        if not self._first_number < answer.number <= self.candidate.number:
            return
        self._epoch_recovery.record_answer(answer)
        if self.voter.state is not None:
            return
        epoch = self._epoch_recovery.epoch()
        # The voter asks twice. The first sufficient answers only start a wait of one promise, in which a vote that it
        # has forgotten could still become a lease. The answers after that wait give the epoch.
        if epoch is None and self._answered_at_seconds == math.inf:
            return
        self._answered_at_seconds = min(self._answered_at_seconds, now_seconds)
        silent_until_seconds = self._answered_at_seconds + self._epoch_recovery.promise_seconds
        if now_seconds < silent_until_seconds:
            self._epoch_recovery.discard_answers()
            self._first_number = self.candidate.number
            self._query_at_seconds = self.voter.promise_until_seconds = silent_until_seconds
            return
        if epoch is None:
            return
        # The new incarnation takes all 53 random bits of a float.
        effects.append(
            Persist(self.voter.adopt_epoch(epoch, int(next(self._random_source) * 2**53), now_seconds))
        )
        self.candidate.on_epoch_recovered(epoch, now_seconds)

    def _why_not_campaigning(self, now_seconds: float) -> str | None:
        """Returns a reason for a missing epoch file, a new cluster's wait for voters, or an ineligible node.

        Returns ``None`` otherwise: also for the master, and for a follower of a working master.
        """
        if self.candidate.role == ElectionRole.MASTER:
            return None
        state = self.voter.state
        missing = ", ".join(self._epoch_recovery.missing_voters())
        if state is None and now_seconds < self.voter.promise_until_seconds:
            return "the epoch file is missing: silent for one promise, then it asks the other voters"
        if state is None:
            return (
                f"the epoch file is missing: waiting to learn the epoch; no answer that helps from {missing}"
            )
        if self._needs_epoch_query():
            return (
                f"a new cluster elects its first master when all voters have been up; not yet seen: {missing}"
            )
        return self._why_ineligible if not self._eligible else None


# -- Recovers the epoch of a voter that has no epoch file.
#
# A lost file looks the same as a first start. In both cases the voter neither votes nor campaigns until it has
# learned the epoch from the others. Waiting alone is not enough: it covers lost promises but not lost epochs, and
# an epoch used twice is no fencing token.
#
# The voter asks twice, and waits for the longest promise in between. The wait begins with the first answers, not with
# its own start: a new voter takes the place of a former one, whose promises could become leases for as long as the
# others went by the former list. Only the second answers give the epoch.
#
# Recovery ends in one of two ways:
#
# - A quorum of *other* voters have their files. Every majority that granted an epoch together with this voter
#   includes one of them, which persisted the epoch before replying, so their highest epoch is at least the highest
#   ever used. They answer after the wait, when no earlier request can still become a lease.
# - *All* others have replied and none has ever granted an epoch: the cluster is new. Its first master is elected only
#   when every voter has a file, so that no waiting voter can miss an epoch.
#
# If a majority lost their files, an operator must set the epoch (``kvtierctl voters recover``).


class EpochRecovery:
    """Collects the answers of the other voters."""

    def __init__(self, config: ElectorConfig) -> None:
        self._config = config
        self._epochs: dict[str, int | None] = {}
        self.promise_seconds = config.promise_seconds  # the longest that any voter reported

    def record_answer(self, answer: EpochAnswer) -> None:
        """Records a reply to one of this process's queries, replacing the sender's previous one.

        May increase ``promise_seconds``. A sender that is not another voter is ignored.
        """
        if answer.sender in self._config.others:
            self._epochs[answer.sender] = answer.epoch if answer.remembers else None
            self.promise_seconds = max(self.promise_seconds, answer.promise_seconds)

    def discard_answers(self) -> None:
        """Discards the replies so far, which came too early. ``promise_seconds`` stays."""
        self._epochs.clear()

    def epoch(self) -> int | None:
        """Returns an epoch at least as high as any ever used, or ``None`` while the answers do not suffice."""
        stored_epochs = [epoch for epoch in self._epochs.values() if epoch is not None]
        if len(stored_epochs) >= self._config.quorum:
            return max(stored_epochs)
        if len(self._epochs) == len(self._config.others) and not any(stored_epochs):
            return 0
        return None

    def are_all_files_present(self) -> bool:
        """Returns whether all other voters have answered that they have an epoch file."""
        return len(self._epochs) == len(self._config.others) and None not in self._epochs.values()

    def missing_voters(self) -> tuple[str, ...]:
        """Returns the other voters that have not answered or have no epoch file."""
        return tuple(voter for voter in self._config.others if self._epochs.get(voter) is None)
