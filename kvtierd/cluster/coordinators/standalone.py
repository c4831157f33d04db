"""The coordinator of a cluster of one: the node is its own master, without epoch or lease."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvtierd.cluster.leadership import LeadershipState, NodeRole, PeerContact
from kvtierd.errors import ClusterError
from kvtierd.settings import ClusterSettings


class StandaloneCoordinator:
    """Every node starts with this one. While the settings name a cluster that it has not joined, there is no master."""

    mode = "standalone"

    def __init__(self, settings: Callable[[], ClusterSettings]) -> None:
        self._settings = settings

    @property
    def leadership(self) -> LeadershipState:
        return LeadershipState(NodeRole.MASTER if self._settings().mode == self.mode else NodeRole.UNKNOWN)

    async def run(self, changed: Callable[[LeadershipState], None]) -> None:
        await asyncio.Event().wait()

    def set_eligible(self, fit: bool, why: str = "") -> None:
        """Ignored: there is no other candidate."""

    def peers(self) -> tuple[PeerContact, ...]:
        return ()

    async def hand_over(self, to: str) -> None:
        raise ClusterError(f"{to} is not a peer of this node", code="cluster.no-such-node")

    async def promote(self) -> None:
        raise ClusterError("this node has not joined a cluster", code="cluster.none")

    async def close(self) -> None:
        """There are no connections to close."""
