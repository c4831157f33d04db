"""Mode lease on a non-voting node: follows the view that its peers report."""

import asyncio
from collections.abc import Callable

from kvtierd.cluster.coordinators.master_tracker import MasterTracker
from kvtierd.cluster.leadership import LeadershipState, NodeRole, not_master_error
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.errors import ClusterError


class ObserverCoordinator:
    """The coordinator of a non-voting node in mode lease.

    Args:
        network: This node's peer network; the caller runs it.
        following: Tracks the master and applies the epoch fence.
    """

    mode = "lease"

    def __init__(self, network: PeerNetwork, following: MasterTracker) -> None:
        self._network = network
        self._master_tracker = following

    @property
    def leadership(self) -> LeadershipState:
        """The state of a follower of the newest view, however old; role unknown without a usable view."""
        view = self._master_tracker.view
        problem = self._master_tracker.problem
        if problem:
            return LeadershipState(NodeRole.UNKNOWN, why=problem)
        if view is None:
            return LeadershipState(NodeRole.UNKNOWN, why="no peer has told this node of a master yet")
        if view.master == self._network.node:
            # It was a voter once, or another node of its name is.
            return LeadershipState(
                NodeRole.UNKNOWN,
                view.epoch,
                why="the others take this node for the master, but it has no vote",
            )
        return LeadershipState(NodeRole.FOLLOWER, view.epoch, view.master, view.why)

    async def run(self, changed: Callable[[LeadershipState], None]) -> None:
        """Follows the master until cancelled; calls ``changed`` at the start and after each change."""

        def publish_leadership() -> None:
            self._network.leadership = self.leadership
            changed(self.leadership)

        publish_leadership()
        await self._master_tracker.run(publish_leadership)

    def set_eligible(self, eligible: bool, why: str = "") -> None:
        """Does nothing: a non-voting node never becomes the master."""

    async def hand_over(self, to: str) -> None:
        """Raises ``cluster.not-master``."""
        raise not_master_error(self._network.node)

    async def promote(self) -> None:
        """Raises ``cluster.elects``."""
        raise cannot_promote_error()

    async def close(self) -> None:
        """Does nothing: the network owns the connections."""
        await asyncio.sleep(0)


def cannot_promote_error() -> ClusterError:
    """Returns the ``cluster.elects`` error, with which mode lease refuses a promotion."""
    return ClusterError(
        "the voters of this cluster elect its master; nobody can be promoted",
        hint="kvtierctl switchover NODE moves mastership; if no master is elected, kvtierctl peers says what is missing",
        code="cluster.elects",
    )
