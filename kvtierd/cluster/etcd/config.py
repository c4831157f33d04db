"""Parameters of mode etcd and the timings derived from them, in seconds of ``CLOCK_BOOTTIME``. Pure.

etcd deletes the master's key no earlier than one TTL after it *received* the grant or renewal, by its leader's
clock (later if its leader changes). The master steps down one term after it *sent* that request, by its own clock.
So the key outlives the master if ``term * (1 + drift) <= ttl * (1 - drift)``. TTLs are whole seconds, so the term
is shortened to fit: a lease of 6 s gives a TTL of 7 s and a term of 5.7 s.
"""

import dataclasses
import math

from kvtierd.errors import ClusterError

MIN_TTL_SECONDS = 2  # etcd's minimum with its default election timeout


@dataclasses.dataclass(frozen=True, slots=True)
class EtcdConfig:
    """The parameters of mode etcd that all nodes must agree on, and this node's name.

    Attributes:
        cluster: Name of the cluster.
        node: This node, one of ``nodes``.
        nodes: All that may become the master.
        endpoints: ``host:port`` of etcd's members.
        prefix: The cluster's etcd keys are under ``<prefix>/<cluster>/``.
        lease_seconds: For how long at most a master may be out of touch.
        drift: How far a clock's rate may be off, as a fraction (the same as between voters, mode lease).
        kill_margin_seconds: By then after the end of its term the guard has killed the MetaService.

    Raises:
        ClusterError: ``cluster.no-such-node``: ``node`` is not one of ``nodes``.
    """

    cluster: str
    node: str
    nodes: tuple[str, ...]
    endpoints: tuple[str, ...]
    prefix: str = "/kvtierd"
    lease_seconds: float = 6.0
    drift: float = 0.1
    kill_margin_seconds: float = 1.0

    def __post_init__(self) -> None:
        if self.node not in self.nodes:
            raise ClusterError(
                f"this node ({self.node}) is not among the peers: {', '.join(self.nodes)}",
                hint="add it to [cluster] peers, or write [node] name",
                code="cluster.no-such-node",
            )

    @property
    def stretch(self) -> float:
        """The largest ratio between two clocks' measurements of one interval."""
        return (1.0 + self.drift) / (1.0 - self.drift)

    @property
    def ttl_seconds(self) -> int:
        """The TTL requested for an etcd lease: the configured lease stretched for clock drift, in whole seconds."""
        return max(MIN_TTL_SECONDS, math.floor(self.lease_seconds * self.stretch))

    def term_seconds(self, ttl_seconds: int) -> float:
        """Returns how long a master may serve after sending the request for which etcd granted this TTL."""
        return min(self.lease_seconds, ttl_seconds / self.stretch)

    @property
    def kill_wait_seconds(self) -> float:
        """A new master's wait after its predecessor's etcd key has gone: the kill margin, stretched for clock drift.

        The predecessor's guard kills by its own clock.
        """
        return self.kill_margin_seconds * self.stretch

    @property
    def blind_wait_seconds(self) -> float:
        """A new master's wait if etcd does not know whether there was a predecessor: a lease plus the kill wait."""
        return self.lease_seconds * self.stretch + self.kill_wait_seconds

    # -- timings that affect liveness, not safety

    @property
    def renew_seconds(self) -> float:
        """The master's renewal interval, and the followers' polling interval."""
        return self.term_seconds(self.ttl_seconds) / 3

    @property
    def attempt_seconds(self) -> float:
        """The timeout of one request to one member."""
        return max(0.3, self.lease_seconds / 6)

    @property
    def head_start_seconds(self) -> int:
        """The time after a switchover in which only the successor may become the master."""
        return max(MIN_TTL_SECONDS, math.ceil(self.lease_seconds / 2))

    @property
    def max_pause_seconds(self) -> float:
        """The longest pause between two rounds of all members when none answers."""
        return min(2.0, self.renew_seconds)
