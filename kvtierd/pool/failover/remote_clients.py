"""The recovery state of the other nodes' clients, from their heartbeats.

A survivor is a client process that was connected to the previous MetaService and is expected to reconnect.
"""

from kvtierd.node.state import Node
from kvtierd.plan.units import META_ID
from kvtierd.pool.failover.direct import DirectClients
from kvtierd.pool.failover.switchover_state import SwitchoverState
from kvtierd.pool.link import PoolLink

FRESH_SECONDS = 3.0  # the survivors of a peer that has been silent for longer are not waited for


class RemoteClients:
    """Tells the master's pool controller what it must know of the other nodes before it allows reads."""

    def __init__(
        self, node: Node, pool: PoolLink, clients: DirectClients, switchover_state: SwitchoverState
    ) -> None:
        self._node = node
        self._pool = pool
        self._clients = clients
        self._switchover_state = switchover_state
        self._membership = node.membership

    @property
    def was_clean_switchover(self) -> bool:
        """Whether the previous master ended its epoch with no call in flight, and no MetaService has ended here since."""
        meta = self._node.view(META_ID)
        if (
            not self._switchover_state.previous_epoch
            or meta is None
            or meta.instance != self._switchover_state.prepared_instance
        ):
            return False
        links = self._membership.network.links.values()
        return any(
            link.facts is not None and link.facts.clean_epoch == self._switchover_state.previous_epoch
            for link in links
        )

    @property
    def is_first_start(self) -> bool:
        """Whether this is the cluster's first MetaService: the epoch is 1 and no node reports survivors."""
        status = self._pool.status
        if self._membership.leadership.epoch != 1 or (status is not None and status.survivors_missing):
            return False
        links = self._membership.network.links.values()
        return all(link.facts is None or not link.facts.survivors_missing for link in links)

    @property
    def may_have_earlier_master(self) -> bool:
        """Whether there may have been earlier masters while there is no endpoint to report them."""
        return self._clients.plan is not None and self._membership.leadership.epoch != 1

    def why_crash_purges(self) -> str | None:
        """Returns why another node keeps the pool's blocks from outliving a crash, or ``None``.

        A node that was never heard from is a reason. A lost node's last word counts.
        """
        if not self._membership.is_clustered:
            return None
        for peer in self._node.membership.cluster.nodes:
            link = self._membership.network.links.get(peer.name)
            if link is None:
                continue  # this node
            if link.facts is None:
                return f"{peer.name} has not been heard from"
            if link.facts.why_crash_purges:
                return f"on {peer.name}, {link.facts.why_crash_purges}"
        return None

    def count_missing_survivors(self) -> int:
        """Returns how many survivors on reachable nodes have not reconnected.

        A node whose endpoint has not reached this MetaService yet counts as one.
        """
        status = self._pool.status
        instance = status.meta_instance or "" if status is not None else ""
        if self._clients.plan is not None:
            instance = f"epoch {self._membership.leadership.epoch}"
        missing = 0
        for name, link in self._membership.network.links.items():
            facts = link.facts
            silent_seconds = self._membership.network.contact(name).last_contact_seconds
            if (
                facts is None
                or silent_seconds is None
                or silent_seconds > FRESH_SECONDS
                or not facts.world_size
            ):
                continue
            missing += facts.survivors_missing if facts.endpoint_life == instance else 1
        return missing
