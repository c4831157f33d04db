"""Mode etcd: announces the master to the peers, which the etcd coordinator does not contact itself.

The daemon publishes the full view. This covers the two cases where that would be too late: the start of a term, and
the expiry of a lease in a process that was frozen.
"""

import structlog

from kvtierd.base.clock import unix_seconds
from kvtierd.base.tasks import BackgroundTasks
from kvtierd.cluster.leadership import ClusterView, LeadershipState, NodeRole
from kvtierd.cluster.peers.network import PeerNetwork

_log = structlog.get_logger(__name__)


class MasterAnnouncer:
    """Forwards a coordinator's leadership changes to the peer network."""

    def __init__(self, network: PeerNetwork) -> None:
        self._network = network
        self._announced_epoch = 0
        self._heartbeats = BackgroundTasks()

    def on_leadership(self, leadership: LeadershipState) -> None:
        """Passes the state to the network: a master announces each new epoch, any other node withdraws its view."""
        network = self._network
        network.leadership = leadership
        if leadership.role != NodeRole.MASTER:
            network.leader_cache.withdraw()
            self._announced_epoch = 0
            if leadership.master:
                network.set_master_hint(leadership.master)
            return
        # This node's published view is valid only until the lease ends, even if it is withdrawn late.
        network.leader_cache.own_view_until_seconds = leadership.until_seconds
        if leadership.epoch == self._announced_epoch:
            return
        self._announced_epoch = leadership.epoch
        view = ClusterView(
            leadership.epoch, network.node, since_unix_seconds=unix_seconds(), why=leadership.why
        )
        if not network.leader_cache.publish(view):
            _log.error("etcd.later-epoch-known", view=network.leader_cache.newest)
        self._heartbeats.start("announcing the new master", network.send_heartbeats(network.links))
