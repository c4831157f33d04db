"""Election messages, and the effects that an elector returns. Pure.

Every message carries the cluster name, the configuration digest and the sender. Messages may arrive late,
duplicated or out of order; their handlers allow for that.

The election builds these classes with positional arguments, so the order of fields matters.
"""

import dataclasses
import enum


class VoteRefusalReason(enum.StrEnum):
    """Why a voter refuses. The values are sent to other nodes."""

    PROMISED = "promised"  # to the holder, for the remaining seconds
    RESERVED = "reserved"  # for the target of a switchover, for the remaining seconds
    SILENT_AFTER_BOOT = (
        "silent-after-boot"  # it cannot know what it promised before; for the remaining seconds
    )
    STALE_EPOCH = "stale-epoch"  # it has already taken part in a later term
    NO_MEMORY = "no-memory"  # its epoch file is missing and it has not yet learned the epoch from the others
    DIGEST_DIFFERS = "digest-differs"  # its voters, drift or kill margin are others
    CLUSTER_DIFFERS = "cluster-differs"
    NOT_A_VOTER = "not-a-voter"
    LEASE = "lease"  # the length asked for is out of range


@dataclasses.dataclass(frozen=True, slots=True)
class EpochState:
    """A voter's persistent state, synced before the reply that depends on it.

    The field names are the keys of the epoch file, and ``EpochStore`` requires every one of them.

    Attributes:
        epoch: The highest epoch it has granted. 0: it has never granted any.
        granted_to: Who got that epoch; "" when unknown (an epoch learned from other voters) or 0.
        granted_incarnation: Which incarnation of it.
        promise_seconds: The longest promise of that epoch that may be running: a restarted voter is silent for that long
            even if the lease in the settings has become shorter.
        incarnation: This voter's own: a number drawn when the file came into being. A voter that lost its file is
            a new voter to the others, so that its earlier messages are ignored, however late they arrive.
    """

    epoch: int = 0
    granted_to: str = ""
    granted_incarnation: int = 0
    promise_seconds: float = 0.0
    incarnation: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class HeldLease:
    """A lease that the guard of this boot still enforces, for an elector that starts in the middle of it."""

    epoch: int
    until_seconds: float


# -- messages


@dataclasses.dataclass(frozen=True, slots=True)
class Message:
    """The fields common to all messages.

    Attributes:
        epoch: What it means differs by message.
        number: Of the round it belongs to; an answer repeats it. Never used twice, not even after a restart.
    """

    cluster: str
    digest: str
    sender: str
    epoch: int
    number: int


@dataclasses.dataclass(frozen=True, slots=True)
class Probe(Message):
    """A pre-vote request. It changes no state, so a candidate that cannot win disturbs nobody."""

    incarnation: int
    lease_seconds: float


@dataclasses.dataclass(frozen=True, slots=True)
class PreVoteGranted(Message):
    """A granted pre-vote. ``epoch`` is the voter's highest."""


@dataclasses.dataclass(frozen=True, slots=True)
class LeaseRequest(Message):
    """Requests a promise not to vote for another node: a new term, or a renewal if ``epoch`` is the one held."""

    incarnation: int
    lease_seconds: float


@dataclasses.dataclass(frozen=True, slots=True)
class Grant(Message):
    """A granted vote.

    ``idle_seconds`` is the time since the end of the last earlier lease that this voter may have backed. The new
    master subtracts it from its wait for the old MetaService to be killed.
    """

    idle_seconds: float


@dataclasses.dataclass(frozen=True, slots=True)
class LeaseRefusal(Message):
    """A rejected vote. ``epoch`` is the voter's highest; ``remaining_seconds`` is the delay before a retry."""

    reason: VoteRefusalReason
    holder: str = ""
    remaining_seconds: float = 0.0


@dataclasses.dataclass(frozen=True, slots=True)
class Release(Message):
    """Releases an epoch: the sender runs nothing under it and will not use it again.

    ``successor`` gets a head start; with "" any node may campaign.
    """

    incarnation: int
    successor: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class EpochQuery(Message):
    """Asks for the highest epoch that a voter has granted."""


@dataclasses.dataclass(frozen=True, slots=True)
class EpochAnswer(Message):
    """The highest epoch granted and its promise length. ``remembers`` is false if the voter has no epoch file."""

    remembers: bool
    promise_seconds: float


type AnyMessage = (
    Probe | PreVoteGranted | LeaseRequest | Grant | LeaseRefusal | Release | EpochQuery | EpochAnswer
)


# -- effects: carried out in the order of the list


@dataclasses.dataclass(frozen=True, slots=True)
class Send:
    """An effect: send the message to a voter. The message may get lost."""

    to: str
    message: AnyMessage


@dataclasses.dataclass(frozen=True, slots=True)
class Persist:
    """An effect: write and sync the state before any later effect in the list.

    If that fails, nothing that follows may be done and the elector must be discarded: it assumes that the write succeeded.
    """

    state: EpochState


@dataclasses.dataclass(frozen=True, slots=True)
class LeaseGained:
    """An effect: this node has become the master.

    Arm the guard for ``until_seconds`` first; the MetaService may start at ``serve_after_seconds``, when whatever the
    one before ran has certainly been killed.
    """

    epoch: int
    until_seconds: float
    serve_after_seconds: float


@dataclasses.dataclass(frozen=True, slots=True)
class LeaseRenewed:
    """An effect: the guard may be set to this later end. The end is absolute, so a late execution is harmless."""

    epoch: int
    until_seconds: float


@dataclasses.dataclass(frozen=True, slots=True)
class EpochRaised:
    """An effect: the master continues under a later epoch, without a gap. Set the guard as for ``LeaseRenewed``.

    It happens when some voter has a later epoch from a candidate that did not make it: such a voter cannot grant the
    earlier one any more, and its vote may be needed one day.
    """

    epoch: int
    until_seconds: float


@dataclasses.dataclass(frozen=True, slots=True)
class LeaseLost:
    """An effect: the lease has ended, so kill the MetaService now. If this comes late, the guard has done so."""

    epoch: int
    why: str


type Effect = Send | Persist | LeaseGained | LeaseRenewed | EpochRaised | LeaseLost
