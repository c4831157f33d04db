"""Mode lease on a non-voting node: follows the view that its peers report."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvtierd.cluster.coordinators.following import Following
from kvtierd.cluster.leadership import LeadershipState, NodeRole, PeerContact
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.errors import ClusterError


class ObserverCoordinator:
    """Mode lease, for nodes that are no voters.

    Args:
        network: This node's; the caller runs it.
        following: What is followed, and the fence.
    """

    mode = "lease"

    def __init__(self, network: PeerNetwork, following: Following) -> None:
        self._network = network
        self._following = following

    @property
    def leadership(self) -> LeadershipState:
        """Follows the newest view, regardless of its age."""
        view = self._following.view
        problem = self._following.problem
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
        return LeadershipState(
            NodeRole.FOLLOWER, view.epoch, view.master, f"{view.master} is the master: {view.why}"
        )

    async def run(self, changed: Callable[[LeadershipState], None]) -> None:

        def notify() -> None:
            self._network.leadership = self.leadership
            changed(self.leadership)

        notify()
        await self._following.run(notify)

    def set_eligible(self, eligible: bool, why: str = "") -> None:
        """It never becomes the master."""

    def peers(self) -> tuple[PeerContact, ...]:
        voters = self._network.settings.voters
        return tuple(self._network.contact(name) for name in voters if name != self._network.node)

    async def hand_over(self, to: str) -> None:
        """Raises ``cluster.not-master``."""
        raise ClusterError(
            f"{self._network.node} is not the master, so it has nothing to hand over",
            code="cluster.not-master",
        )

    async def promote(self) -> None:
        """Raises ``cluster.elects``."""
        raise cannot_promote_error()

    async def close(self) -> None:
        await asyncio.sleep(0)


def cannot_promote_error() -> ClusterError:
    """Why nobody can be promoted in this mode."""
    return ClusterError(
        "the voters of this cluster elect its master; nobody can be promoted",
        hint="kvtierctl switchover NODE moves mastership; if no master is elected, kvtierctl peers says what is missing",
        code="cluster.elects",
    )
