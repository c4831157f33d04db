"""The coordinator of a cluster of one: the node is its own master, without epoch or lease."""

import asyncio
from collections.abc import Callable

from kvtierd.cluster.leadership import LeadershipState, NodeRole
from kvtierd.errors import ClusterError
from kvtierd.settings import ClusterSettings


class StandaloneCoordinator:
    """The coordinator with which every node starts.

    While the settings name a cluster that the node has not joined, there is no master.
    """

    mode = "standalone"

    def __init__(self, settings: Callable[[], ClusterSettings]) -> None:
        self._settings = settings

    @property
    def leadership(self) -> LeadershipState:
        """Role master if the settings say standalone, else role unknown."""
        return LeadershipState(NodeRole.MASTER if self._settings().mode == self.mode else NodeRole.UNKNOWN)

    async def run(self, changed: Callable[[LeadershipState], None]) -> None:
        """Waits until cancelled, and never calls ``changed``."""
        await asyncio.Event().wait()

    def set_eligible(self, eligible: bool, why: str = "") -> None:
        """Does nothing: there is no other candidate."""

    async def hand_over(self, to: str) -> None:
        """Raises ``cluster.no-such-node``."""
        raise ClusterError(f"{to} is not a peer of this node", code="cluster.no-such-node")

    async def promote(self) -> None:
        """Raises ``cluster.none``."""
        raise ClusterError("this node has not joined a cluster", code="cluster.none")

    async def close(self) -> None:
        """Does nothing: there are no connections to close."""
