"""Election parameters, their validation and the timings derived from them. Pure.

Lease, clock drift and kill margin are chosen; the rest is derived. Times use ``CLOCK_BOOTTIME``, which wall clock
steps do not affect.
"""

import dataclasses
import hashlib

from kvtierd.errors import ClusterError

MIN_LEASE_SECONDS = 1.0
MAX_LEASE_SECONDS = 60.0
MAX_DRIFT = 0.2


@dataclasses.dataclass(frozen=True, slots=True)
class ElectorConfig:
    """The election parameters that all voters must agree on, and this voter's name.

    Attributes:
        cluster: Name of the cluster; requests of another one are refused.
        node: This node, one of ``voters``.
        voters: All voters, 3 or 5. The list is fixed: it changes only while every voter is stopped (``voter_change``).
        lease_seconds: How long a master may serve after the request that a majority granted.
        drift: How far a clock's rate may be off, as a fraction. The kernel lets a time service run the clock up to
            10 % fast or slow, and chrony uses 8.3 % of that by default while it takes out an offset.
        kill_margin_seconds: By then after the end of its lease the guard has killed the MetaService.

    Raises:
        ClusterError: ``cluster.voters``, ``cluster.lease`` (also for drift and margin).
    """

    cluster: str
    node: str
    voters: tuple[str, ...]
    lease_seconds: float = 6.0
    drift: float = 0.1
    kill_margin_seconds: float = 1.0
    # Derived values, cached because every message needs them.
    others: tuple[str, ...] = dataclasses.field(init=False)
    quorum: int = dataclasses.field(init=False)
    digest: str = dataclasses.field(init=False)
    # The largest ratio between two clocks' measurements of one interval: one is fast and the other slow.
    stretch: float = dataclasses.field(init=False)
    # How long a vote binds a voter: on the fastest clock it still covers a lease on the slowest.
    promise_seconds: float = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        """Validates the parameters and fills in the derived fields."""
        self.check()
        derived = {
            "others": tuple(voter for voter in self.voters if voter != self.node),
            "quorum": self.majority(),
            "digest": self._compute_digest(),
            "stretch": (1.0 + self.drift) / (1.0 - self.drift),
        }
        derived["promise_seconds"] = self.lease_seconds * derived["stretch"]  # type: ignore[operator]
        for name, value in derived.items():
            object.__setattr__(self, name, value)

    def majority(self) -> int:
        """Returns the quorum size: any two quorums share a voter."""
        return len(self.voters) // 2 + 1

    def check(self) -> None:
        """Raises ``ClusterError`` for voters or times with which an election would be unsafe or impossible."""
        self._check_voters()
        if not MIN_LEASE_SECONDS <= self.lease_seconds <= MAX_LEASE_SECONDS:
            raise ClusterError(
                f"a lease of {self.lease_seconds:g} s is not possible",
                why="a short one is lost to every hiccup, a long one leaves the tier without a master for long",
                hint=f"choose {MIN_LEASE_SECONDS:g} s to {MAX_LEASE_SECONDS:g} s; 6s is the default",
                code="cluster.lease",
            )
        if not 0.0 <= self.drift <= MAX_DRIFT:
            raise ClusterError(
                f"a clock drift of {self.drift:g} is not possible",
                hint=f"it is a part of 1, at most {MAX_DRIFT:g}; 0.1 covers what chrony does by default",
                code="cluster.lease",
            )
        if not 0.0 < self.kill_margin_seconds <= self.lease_seconds:
            raise ClusterError(
                f"a kill margin of {self.kill_margin_seconds:g} s is not possible",
                hint="it must be above zero and at most one lease; 1s is the default",
                code="cluster.lease",
            )

    def _check_voters(self) -> None:
        """Raises ``cluster.voters`` unless there are 3 or 5 distinct voters, including this node."""
        count = len(self.voters)
        listed = ", ".join(self.voters) or "none"
        if len(set(self.voters)) != count:
            raise ClusterError(f"a voter is named twice: {listed}", code="cluster.voters")
        if count < 3:
            number = {0: "no voters", 1: "one voter", 2: "two voters"}[count]
            raise ClusterError(
                f"{number} cannot elect a master safely ({listed})",
                why="when two lose sight of each other neither can know whether the other still serves, so either both "
                "would serve or none; and one cannot be replaced by anybody",
                hint='for two hosts write mode = "static" and promote by hand, or add a witness: a third machine '
                "without NPUs that only votes",
                code="cluster.voters",
            )
        if count % 2 == 0:
            raise ClusterError(
                f"{count} voters are an even number ({listed})",
                why=f"a majority of {count} is {count // 2 + 1}, so they survive no more losses than {count - 1} would",
                hint=f"make one of them voter = false, so that {count - 1} vote; the others follow the master all the same",
                code="cluster.voters",
            )
        if count > 5:
            raise ClusterError(
                f"{count} voters are too many ({listed})",
                why="every renewal of the lease goes to all of them, and 5 survive the loss of two",
                hint="keep 3 or 5, in places that do not fail together, and write voter = false for the others",
                code="cluster.voters",
            )
        if self.node not in self.voters:
            raise ClusterError(
                f"{self.node} is not one of the voters ({listed})",
                hint="a node that does not vote follows the master and takes no part in elections",
                code="cluster.voters",
            )

    def _compute_digest(self) -> str:
        """Returns a hash of the settings that all voters must share. Voter order and lease length may differ."""
        # Epoch files store the digest and every message carries it. With another formula, or another default for
        # drift or kill margin, an upgraded voter would refuse its own file and all older voters.
        agreed = [self.cluster, f"{self.drift:g}", f"{self.kill_margin_seconds:g}", *sorted(self.voters)]
        return hashlib.sha256("\0".join(agreed).encode()).hexdigest()[:16]

    # -- timings that affect liveness, not safety

    @property
    def renew_seconds(self) -> float:
        """The time from sending the last granted request to a master's next renewal."""
        return self.lease_seconds / 3

    @property
    def retry_seconds(self) -> float:
        """The time after which a master repeats a renewal that got no majority."""
        return self.lease_seconds / 6

    @property
    def round_seconds(self) -> float:
        """The time that a candidate waits for answers, including a voter's fsync. Failed attempts multiply it."""
        return self.lease_seconds / 12

    @property
    def spread_seconds(self) -> float:
        """The window over which campaign starts are randomized."""
        return self.lease_seconds / 12

    @property
    def head_start_seconds(self) -> float:
        """The time after a switchover in which only the successor may campaign."""
        return self.lease_seconds / 3
