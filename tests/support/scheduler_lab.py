"""The real scheduler of restarts, for a node of ``node_lab``."""

from types import SimpleNamespace

from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.stores.identities import IdentityStore
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.pending_changes import PendingChanges
from kvtierd.rollout.scheduler import RestartScheduler
from kvtierd.rollout.starts import RevisionSelector
from kvtierd.rollout.unapplied_edits import UnappliedEdits


class SchedulerLab:
    """``options`` go to the scheduler. Without ``gateway``, the node has none."""

    def __init__(self, node, gateway=None, is_suspect=lambda *_: False, **options):
        node.plugins = node.plugins or SimpleNamespace(drivers={})
        gateway = gateway or GatewayMembership(node, str)
        identities = IdentityStore(node.state_dir, print)
        self.node = node
        self.attempts = AttemptTracker(node, identities, is_suspect)
        self.changes = PendingChanges(node, self.attempts, identities)
        self.starts = RevisionSelector(node, self.attempts, identities, UnappliedEdits(node, self.attempts))
        self.scheduler = RestartScheduler(node, self.attempts, self.changes, gateway, **options)

    def step(self):
        """Returns the requests that begin."""
        return list(self.scheduler.step())

    def cancel(self):
        for part in (self.attempts, self.changes, self.scheduler):
            part.cancel()
