"""This node's place in its cluster: who the master is, and the network to the other nodes.

Every node begins as a cluster of one, in which it is the master. A standalone node stays so.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from kvtierd.base.clock import UNCONFIRMED_SECONDS, boottime_seconds, monotonic_seconds
from kvtierd.base.events import EventLog
from kvtierd.base.tasks import Job
from kvtierd.cluster.coordination import Coordination, make_standalone_coordination
from kvtierd.cluster.coordinators.standalone import StandaloneCoordinator
from kvtierd.cluster.leadership import ClusterView, Coordinator, LeadershipState, NodeRole
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.cluster.peers.server import MAX_ADDED_PEERS
from kvtierd.cluster.peers.wire import SILENCE_SECONDS
from kvtierd.cluster.preflight import peer_listen_address
from kvtierd.quantities import format_duration
from kvtierd.settings import ClusterSettings, Settings

# The minimum interval between extra heartbeats: a base, plus a share per peer.
HEARTBEAT_SECONDS = 0.1
HEARTBEAT_PER_PEER_SECONDS = 0.005
# Keep it above ``heartbeat.ROUND_SECONDS`` plus its jitter of a quarter.
CONTACT_SECONDS = 15.0  # a peer silent for longer counts as unreachable; heartbeats come every 10 s
_LIVE_SETTINGS = frozenset({"peers", "relay_processes"})  # of ``[cluster]``; a running daemon can follow them
# Two nodes that differ in one of these cannot work together.
_MUST_MATCH_SETTINGS = frozenset({"name", "port", "endpoint_port", "insecure", "etcd.prefix"})
_VOTERS = "the voters"


@dataclasses.dataclass(frozen=True, slots=True)
class ClusterState:
    """This node's view of its cluster. ``role`` is "master", "follower", "unknown", or "" on a standalone node."""

    role: str = ""
    epoch: int = 0
    master: str = ""
    why: str = ""
    view_age_seconds: float | None = None
    paused: bool = False
    relay_processes: int = 0
    relay_failures: int = 0
    certificate_ends_unix_seconds: float | None = None


class Membership:
    """This node's coordinator and peer network, and what they know of the cluster.

    ``join`` replaces ``coordinator`` and ``network``, so callers must not keep them.

    Args:
        settings: Returns the settings that were last accepted.
        planned_name: Returns this node's name in its plan, or "" without a plan.
    """

    def __init__(self, settings: Callable[[], Settings], planned_name: Callable[[], str]) -> None:
        self._settings = settings
        self._planned_name = planned_name
        self._coordination = make_standalone_coordination(lambda: settings().cluster)
        # The ``[cluster]`` that the network runs with. After a reload the settings may differ from it.
        self._joined_with = settings().cluster
        self._max_peers = 0
        self._heartbeats = Job("extra heartbeats")
        self._next_heartbeat_seconds = 0.0

    def join(self, coordination: Coordination) -> None:
        """Switches this node to a cluster's coordination. No peer is asked: nothing connects before ``start``."""
        self._joined_with = self._settings().cluster
        # The cluster of one that this replaces has opened nothing, so it is not closed.
        self._coordination = coordination
        # The peer server's limit on concurrent calls is fixed when it is made, with room for this many.
        self._max_peers = len(self._joined_with.peers) + MAX_ADDED_PEERS

    async def apply_peer_changes(self) -> str:
        """Applies a changed list of peers and sends heartbeats, unless some change needs a restart.

        Returns a message that names the peers, or "" if nothing was applied.
        """
        old = self._joined_with
        new = self.effective_cluster(self._settings())
        if not self.is_clustered or new.peers == old.peers:
            return ""
        self._joined_with = self._coordination.security.cluster = new
        await self.network.change_peers(new)
        self.send_heartbeats()
        return f"the peers are now {', '.join(peer.name for peer in new.peers)}"

    def effective_cluster(self, settings: Settings) -> ClusterSettings:
        """Returns ``settings.cluster``, or the ``[cluster]`` in use if some change needs a restart."""
        return self._joined_with if self._changes_needing_restart(settings) else settings.cluster

    @property
    def cluster(self) -> ClusterSettings:
        """The ``[cluster]`` that applies now."""
        return self.effective_cluster(self._settings())

    @property
    def listens_at(self) -> tuple[str, int] | None:
        """The address and port of this node's peer server; ``None`` before the node has joined."""
        return peer_listen_address(self._joined_with, self.name) if self.is_clustered else None

    def _changes_needing_restart(self, settings: Settings) -> list[str]:
        """Returns the names of the changes in these settings that a joined daemon cannot apply without a restart."""
        if not self.is_clustered:
            return []
        old = self._joined_with
        new = settings.cluster
        changes = [key for key, value in new if key not in _LIVE_SETTINGS and value != getattr(old, key)]
        if old.etcd.prefix != new.etcd.prefix:
            changes[changes.index("etcd")] = "etcd.prefix"
        if settings.node.name and settings.node.name != self.name:
            changes.append("[node] name")
        if old.peers == new.peers:
            return changes
        old_entry = [peer for peer in old.peers if peer.name == self.name]
        new_entry = [peer for peer in new.peers if peer.name == self.name]
        if old_entry != new_entry:
            changes.append("this node's entry in peers")
        if len(new.peers) > self._max_peers:
            changes.append(f"more than {MAX_ADDED_PEERS} new peers")
        if old.mode == new.mode == "lease" and set(old.voters) != set(new.voters):
            changes.append(_VOTERS)
        return changes

    def start(self, wake: Callable[[], None], events: EventLog) -> None:
        """Opens the peer port and takes part in elections. ``wake`` is called when the master or its view changes."""
        self._coordination.start(wake, events)

    async def close(self) -> None:
        """Closes all connections. A master does not give up its role by that."""
        await self._coordination.close()

    @property
    def coordinator(self) -> Coordinator:
        return self._coordination.coordinator

    @property
    def network(self) -> PeerNetwork:
        return self._coordination.network

    @property
    def leadership(self) -> LeadershipState:
        """This node's role and epoch, as its coordinator has them."""
        return self.coordinator.leadership

    @property
    def view(self) -> ClusterView | None:
        """The newest state that a master has published."""
        return self.network.leader_cache.newest

    @property
    def name(self) -> str:
        """This node's name."""
        return self.network.node or self._planned_name()

    @property
    def is_clustered(self) -> bool:
        """Whether the node has joined a cluster: there are epochs, and the pool may have clients on other nodes."""
        return not isinstance(self.coordinator, StandaloneCoordinator)

    @property
    def is_master(self) -> bool:
        """Whether this node is the master now. A lease that has ended counts as none."""
        return self.leadership.role == NodeRole.MASTER and boottime_seconds() < self.leadership.until_seconds

    @property
    def master(self) -> str:
        """The master's name, as far as this node knows."""
        leadership = self.leadership
        view = self.view
        if leadership.role == NodeRole.MASTER:
            return self.name
        return view.master if view is not None and view.epoch >= leadership.epoch else leadership.master

    def is_known_master(self, name: str, epoch: int) -> bool:
        """Returns whether the newest view names this master in this epoch."""
        return self.view is not None and (self.view.master, self.view.epoch) == (name, epoch)

    def peer_facts(self, max_age_seconds: float) -> dict[str, NodeFacts]:
        """Returns, by name, the facts of the peers whose last heartbeat is at most ``max_age_seconds`` old."""
        oldest = boottime_seconds() - max_age_seconds
        return {
            name: link.facts
            for name, link in self.network.links.items()
            if link.facts is not None and (link.facts_at_seconds or 0.0) >= oldest
        }

    def send_heartbeats(self) -> bool:
        """Starts heartbeats to all peers in the background; returns false if some are under way or were just sent."""
        now = monotonic_seconds()
        names = list(self.network.links)
        if now < self._next_heartbeat_seconds:
            return False
        started = self._heartbeats.start(self.network.send_heartbeats, names)
        if not started:
            return False
        self._next_heartbeat_seconds = now + HEARTBEAT_SECONDS + HEARTBEAT_PER_PEER_SECONDS * len(names)
        return True

    @property
    def pending_change_note(self) -> str:
        """A note if ``[cluster]`` has a change that waits for a restart of the daemon, else ""."""
        return self.describe_pending_change(self._settings())

    def describe_pending_change(self, settings: Settings) -> str:
        """Returns which of these settings wait for a restart of the daemon, and how to proceed; "" if none do."""
        changes = self._changes_needing_restart(settings)
        if not changes:
            return ""
        if _VOTERS in changes:
            return (
                "[cluster] has changed its voters; the old values apply until you stop kvtierd on every old and new"
                " voter, run kvtierctl voters accept on each and start them, which does not affect running engines"
            )
        changed = f"[cluster] has changed ({', '.join(changes)}); the old values apply"
        if "mode" in changes:
            return (
                f"{changed} until the cluster is set up anew, as docs/cluster.md#change-other-values describes;"
                " do not just restart kvtierd. kvtierctl rollback takes the change back"
            )
        # A node that has never heard a peer is cut off already, and its own restart may be the cure.
        has_heard_a_peer = any(link.facts is not None for link in self.network.links.values())
        if _MUST_MATCH_SETTINGS.intersection(changes) and has_heard_a_peer:
            return (
                f"{changed} until you have applied it on every node, stopped kvtierd on all and started them again,"
                " which interrupts the pool; a node that restarts alone is cut off. kvtierctl rollback takes the change back"
            )
        loses_lease = self.is_master and self._joined_with.mode == "etcd"
        first = "; run kvtierctl switchover first" if loses_lease else ""
        return f"{changed} until kvtierd is restarted, which may restart the endpoint too{first}"

    @property
    def silent_master_problem(self) -> str:
        """A problem if no news of the master has come for long, from it or through another node, else ""."""
        age_seconds = self.network.leader_cache.age_seconds()
        if self.view is None or self.master in {"", self.name} or age_seconds <= SILENCE_SECONDS:
            return ""
        # ``LeaderCache.seed`` gives this age to a view that no master has confirmed.
        never = age_seconds >= UNCONFIRMED_SECONDS
        since = "since this kvtierd started" if never else f"for {format_duration(age_seconds)}"
        return f"the master {self.master} has not been heard of {since}"

    @property
    def why_view_is_unconfirmed(self) -> str:
        """The reason why the master's last report on the pool may be out of date, or ""."""
        if not self.is_clustered or self.is_master:
            return ""
        if self.master == self.name:  # a former master's own view outlasts its term
            return "no master is known"
        if self.silent_master_problem:
            return self.silent_master_problem
        link = self.network.links.get(self.master)
        if link is not None and link.problem:
            return f"the master {self.master} cannot be reached: {link.problem}"
        return ""

    def state(self) -> ClusterState:
        """Returns the role, master, epoch, view age and certificate expiry for the status; defaults if standalone."""
        if not self.is_clustered:
            return ClusterState()
        leadership = self.leadership
        view = self.view
        certificate = self._coordination.security.own_certificate
        return ClusterState(
            role=leadership.role,
            epoch=max(leadership.epoch, view.epoch if view is not None else 0),
            # A former master's own view outlasts its term.
            master="" if self.master == self.name and leadership.role != NodeRole.MASTER else self.master,
            why=leadership.why,
            view_age_seconds=None if view is None else self.network.leader_cache.age_seconds(),
            certificate_ends_unix_seconds=None if certificate is None else certificate.ends_unix_seconds,
        )

    def problems(self) -> list[str]:
        """Returns the problems of the peer network, the certificate, the election and the peers' settings."""
        if not self.is_clustered:
            return []
        problems = [self.network.problem, self._coordination.security.problem]
        problems += self._certificate_date_messages(fatal=True)
        has_no_successor = self.leadership.role == NodeRole.FOLLOWER and self.master == self.name
        if self.leadership.role == NodeRole.UNKNOWN or has_no_successor:
            problems.append(": ".join(filter(None, ("who is the master is not known", self.leadership.why))))
        if self.is_master:
            problems += self._unreachable_voter_problems()
        problems += [self.silent_master_problem, self.pending_change_note]
        problems += [
            f"{name}: {text}" for name, texts in self.network.mismatches_by_peer().items() for text in texts
        ]
        return [text for text in problems if text]

    def notes(self) -> list[str]:
        """Returns warnings that this node's certificate or its CA expires soon."""
        return self._certificate_date_messages(fatal=False)

    def _certificate_date_messages(self, *, fatal: bool) -> list[str]:
        """Returns "message; hint" for each problem with the certificate's dates whose ``fatal`` matches."""
        problems = self._coordination.security.validity_problems()
        return [f"{problem.message}; {problem.hint}" for problem in problems if problem.fatal == fatal]

    def _unreachable_voter_problems(self) -> list[str]:
        """Returns a problem for each voter whose calls fail and that has not answered for ``CONTACT_SECONDS``, or ever.

        That time is longer than a daemon restart takes.
        """
        problems = []
        for name in self.network.links:
            contact = self.network.contact(name)
            silent = contact.last_answer_seconds is None or contact.last_answer_seconds > CONTACT_SECONDS
            if contact.voter and contact.problem and silent:
                problems.append(f"the voter {contact.name} cannot be reached: {contact.problem}")
        return problems
