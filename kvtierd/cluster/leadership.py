"""The leadership state, the master's published view and the ``Coordinator`` interface. Pure.

The daemon uses every ``[cluster] mode`` through that interface.
"""

import dataclasses
import enum
from collections.abc import Callable
from typing import Protocol

from kvtierd.errors import ClusterError

FOREVER = float("inf")


class NodeRole(enum.StrEnum):
    """Whether this node is the master, in any mode of the cluster."""

    MASTER = "master"
    FOLLOWER = "follower"
    UNKNOWN = "unknown"


@dataclasses.dataclass(frozen=True, slots=True)
class PoolRank:
    """A member of the pool as the master's MetaService sees it. ``memory_bytes`` is what it contributes."""

    rank: int
    role: str
    active: bool = True
    memory_bytes: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class ClusterView:
    """What a master publishes and every peer follows.

    Attributes:
        epoch: The fencing token: whoever has seen a higher one refuses this view.
        master: Name of the node whose MetaService is the cluster's.
        address: Where that node can be reached by the others.
        meta_service_url: What a client without a local endpoint would write, ``tcp://host:port``.
        config_store_url: The same for the config store.
        since_unix_seconds: When this master began.
        why: How it became the master, in words.
        tier_state: What the master says of the pool: "down", "meta_up", "pool_ready", "joinable".
        served_life: The instance id of the MetaService that the master has opened to all clients, after the
            reconnects and any purge; "" until then. A node whose endpoint reaches another instance holds its
            clients back until the two ids match. In a cluster without endpoints there are no instance ids,
            and any value but "" means that the MetaService is open.
        pool_ranks: Members of the pool, by rank, as its MetaService sees them.
        tier_progress: How far a replay or a long purge has got, in words; "" if there is none.
        tier_reason: Why the pool accepts no clients; "" if it does.
        endpoint_problems: What keeps the master's endpoint from storing or finding blocks.
        saves_paused: That endpoint answers saves with a miss for some seconds after a broken link.
        lease_seconds: The MetaService's lease of a copy; 0 if the master does not say.
        keeps_unfinished_saves: No living provider's memory was lately taken from an unfinished save.
    """

    epoch: int
    master: str
    address: str = ""
    meta_service_url: str = ""
    config_store_url: str = ""
    since_unix_seconds: float = 0.0
    why: str = ""
    tier_state: str = "down"
    served_life: str = ""
    pool_ranks: tuple[PoolRank, ...] = ()
    tier_progress: str = ""
    tier_reason: str = ""
    endpoint_problems: tuple[str, ...] = ()
    saves_paused: bool = False
    lease_seconds: float = 0.0
    keeps_unfinished_saves: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class LeadershipState:
    """This node's role according to its coordinator. Times are seconds of CLOCK_BOOTTIME.

    Attributes:
        role: "unknown": the coordinator cannot tell at present; what runs goes on, nothing new starts.
        epoch: The number of the master's term; 0 while none is known.
        master: The name of the master's node; "" while none is known.
        why: The reason for this role, for status and events.
        until_seconds: When a master's lease ends and its MetaService is killed. ``FOREVER`` without a lease.
        serve_after_seconds: The earliest time at which a master may start its MetaService. Until then the
            previous master's may still be running.
    """

    role: NodeRole
    epoch: int = 0
    master: str = ""
    why: str = ""
    until_seconds: float = FOREVER
    serve_after_seconds: float = 0.0


@dataclasses.dataclass(frozen=True, slots=True)
class PeerContact:
    """How this node's last calls to and from a peer went."""

    voter: bool
    last_contact_seconds: float | None  # time since it last called or answered; None if it never did
    problem: str = ""
    last_answer_seconds: float | None = None  # since a call to it succeeded; a refusal is only a contact


class Coordinator(Protocol):
    """Determines the master, for one cluster mode. All calls come from one asyncio loop."""

    mode: str

    @property
    def leadership(self) -> LeadershipState:
        """This node's current role, epoch and master."""
        ...

    async def run(self, changed: Callable[[LeadershipState], None]) -> None:
        """Runs until cancelled; ``changed`` is called with every new leadership state, a renewed lease included.

        Losing what it depends on (peers, etcd) is not an error: the leadership state says so.

        Raises:
            KvtierError: it can never work as configured.
        """
        ...

    def set_eligible(self, eligible: bool, why: str = "") -> None:
        """Sets whether this node may become the master. A current master keeps its role.

        A witness, a node without a MetaService and a paused node may not.
        """
        ...

    async def hand_over(self, to: str) -> None:
        """Transfers leadership to ``to``. Call it on the master, after its MetaService *has been stopped*.

        Raises:
            ClusterError: ``cluster.not-master``, ``cluster.no-such-node``, ``cluster.unreachable``.
        """
        ...

    async def promote(self) -> None:
        """Makes this node the master on an operator's request. Only for modes without elections.

        Raises:
            ClusterError: ``cluster.elects``: this mode elects its master itself.
        """
        ...

    async def close(self) -> None:
        """Closes connections without giving up leadership."""
        ...


def not_master_error(node: str) -> ClusterError:
    """Returns the error of ``Coordinator.hand_over`` on a node that is not the master."""
    return ClusterError(
        f"{node} is not the master, so it has nothing to hand over", code="cluster.not-master"
    )
