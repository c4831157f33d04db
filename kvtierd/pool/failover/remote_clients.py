"""The recovery state of the other nodes' clients, from their heartbeats.

A survivor is a client process that was connected to the previous MetaService and is expected to reconnect.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from kvtierd.cluster.coordination import Coordination
from kvtierd.pool.failover.direct import DirectClients
from kvtierd.plan.units import META_ID

if TYPE_CHECKING:
    from kvtierd.node.state import Node

# The minimum interval between extra heartbeats: a base, plus a share per peer.
HEARTBEAT_SECONDS = 0.1
HEARTBEAT_PER_PEER_SECONDS = 0.005
FRESH_SECONDS = 3.0  # the survivors of a peer that has been silent for longer are not waited for


class RemoteClients:
    """What the tier keeper must know of other nodes before it allows reads.

    Args:
        node: The running node.
        coordination: Its coordinator and its network.
        clients: This node's clients, where they have no endpoint.

    Attributes:
        previous_epoch: The last epoch of another master; 0 when none was heard of.
        prepared_instance: The MetaService that this node started for a switchover from that master.
    """

    def __init__(self, node: Node, coordination: Coordination, clients: DirectClients) -> None:
        self._node, self._coordination, self._clients = node, coordination, clients
        self.previous_epoch = 0
        self.prepared_instance: str | None = None
        self._next_heartbeat_seconds = 0.0
        self._heartbeat: asyncio.Task[set[str]] | None = None

    @property
    def handed_over(self) -> bool:
        """The previous master ended its epoch with nothing in flight, and no MetaService has ended here since."""
        meta = self._node.view(META_ID)
        if not self.previous_epoch or meta is None or meta.instance != self.prepared_instance:
            return False
        links = self._coordination.network.links.values()
        return any(k.facts is not None and k.facts.clean_epoch == self.previous_epoch for k in links)

    @property
    def first_start(self) -> bool:
        """This is the cluster's first MetaService: the epoch is 1 and no node reports survivors."""
        if self._coordination.coordinator.leadership.epoch != 1 or missing_survivors(
            self._node.endpoint_status
        ):
            return False
        links = self._coordination.network.links.values()
        return all(link.facts is None or not link.facts.survivors_missing for link in links)

    @property
    def inherited(self) -> bool:
        """There may have been earlier masters, and there is no endpoint to report them."""
        return self._clients.plan is not None and self._coordination.coordinator.leadership.epoch != 1

    def survivors_missing(self) -> int:
        """How many survivors on reachable nodes have not reconnected.

        A node whose endpoint has not reached this MetaService yet counts as one.
        """
        status = self._node.endpoint_status
        instance = str(status["backend"]["life"] or "") if status is not None else ""
        if self._clients.plan is not None:
            instance = f"epoch {self._coordination.coordinator.leadership.epoch}"
        missing = 0
        for name, link in self._coordination.network.links.items():
            facts, ago = link.facts, self._coordination.network.contact(name).last_contact_seconds
            if facts is None or ago is None or ago > FRESH_SECONDS or not facts.world_size:
                continue
            missing += facts.survivors_missing if facts.endpoint_life == instance else 1
        return missing

    def send_heartbeats(self) -> None:
        """Sends an extra heartbeat to all peers; rate-limited, and never two at once."""
        now = time.monotonic()
        if now < self._next_heartbeat_seconds or (self._heartbeat is not None and not self._heartbeat.done()):
            return
        names = list(self._coordination.network.links)
        self._next_heartbeat_seconds = now + HEARTBEAT_SECONDS + HEARTBEAT_PER_PEER_SECONDS * len(names)
        self._heartbeat = asyncio.create_task(self._coordination.network.send_heartbeats(names))


def missing_survivors(endpoint: Mapping[str, Any] | None) -> int:
    """How many of this node's survivors have not reconnected to the current MetaService."""
    if endpoint is None:
        return 0
    return max(0, int(endpoint["survivors"]["expected"]) - int(endpoint["survivors"]["back"]))
