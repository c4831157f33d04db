"""The real scheduler of restarts, for a node of ``node_lab``."""

from types import SimpleNamespace

from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.identities import Identities
from kvtierd.rollout.attempts import Attempts
from kvtierd.rollout.earlier_releases import EarlierReleases
from kvtierd.rollout.pending_changes import PendingChanges
from kvtierd.rollout.scheduler import RestartScheduler
from kvtierd.rollout.starts import UnitStarts
from kvtierd.rollout.unapplied_edits import UnappliedEdits


class SchedulerLab:
    """``options`` go to the scheduler. Without ``gateway``, the node has none."""

    def __init__(self, node, gateway=None, is_suspect=lambda *_: False, **options):
        node.plugins = node.plugins or SimpleNamespace(drivers={})
        gateway = gateway or GatewayMembership(node, str)
        identities = Identities(node.state, print)
        self.node = node
        self.attempts = Attempts(node, identities, is_suspect)
        self.changes = PendingChanges(node, self.attempts, identities)
        self.starts = UnitStarts(node, self.attempts, identities, UnappliedEdits(node, self.attempts))
        earlier = EarlierReleases(node, gateway)
        self.scheduler = RestartScheduler(node, self.attempts, self.changes, gateway, earlier, **options)

    def step(self):
        """Returns the requests that begin."""
        return list(self.scheduler.step())

    def cancel(self):
        for part in (self.attempts, self.changes, self.scheduler):
            part.cancel()
