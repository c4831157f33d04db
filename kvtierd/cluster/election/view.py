"""The election's state and refusal reasons, as shown to operators. Pure."""

import dataclasses
import enum

from kvtierd.cluster.election.messages import LeaseRefusal, VoteRefusalReason


class ElectionRole(enum.StrEnum):
    """How far a candidate has come in an election."""

    FOLLOWER = "follower"
    PROBING = "probing"  # it asks whether the voters would grant a lease
    REQUESTING = "requesting"  # it asks for the lease
    MASTER = "master"


@dataclasses.dataclass(frozen=True, slots=True)
class ElectorView:
    """A snapshot of an elector, for status output.

    Attributes:
        epoch: Of the lease that is held, otherwise the highest this voter has granted.
        master: Whom this voter knows as the master; "" when nobody.
        remaining_seconds: For how long its promise to that one runs, or the own lease.
        why: Why this node is not the master and does not try to be; "" when there is no reason.
        refusals: By voter: why it last refused this node, in words. Gone for a voter that has granted since.
    """

    role: ElectionRole
    epoch: int
    master: str
    remaining_seconds: float
    why: str
    refusals: dict[str, str]


def describe_refusal(refusal: LeaseRefusal) -> str:
    """Returns the reason for the refusal, in words for an operator."""
    seconds = f"for {refusal.remaining_seconds:.1f} s"
    return {
        VoteRefusalReason.PROMISED: f"it has promised its vote to {refusal.holder} {seconds}",
        VoteRefusalReason.RESERVED: f"a switchover to {refusal.holder} is under way, {seconds}",
        VoteRefusalReason.SILENT_AFTER_BOOT: f"it has just started and does not vote {seconds}",
        VoteRefusalReason.STALE_EPOCH: f"it has taken part in term {refusal.epoch} already",
        VoteRefusalReason.NO_MEMORY: "its epoch file is missing and it has not learned the epoch from the others yet",
        VoteRefusalReason.DIGEST_DIFFERS: "its list of voters, clock drift or kill margin is not the same as here",
        VoteRefusalReason.CLUSTER_DIFFERS: "it belongs to a cluster of another name",
        VoteRefusalReason.NOT_A_VOTER: "this node is not one of its voters",
        VoteRefusalReason.LEASE: "the length of the lease is out of range",
    }[refusal.reason]
