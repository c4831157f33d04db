"""This node's place in its cluster: who the master is, and the network to the other nodes.

Every node begins as a cluster of one, in which it is the master. A standalone node stays so.
"""

import dataclasses
from collections.abc import Callable

from kvtierd.base.clock import UNCONFIRMED_SECONDS, boottime_seconds, monotonic_seconds
from kvtierd.base.events import EventLog
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job
from kvtierd.cluster.coordination import Coordination, make_standalone_coordination
from kvtierd.cluster.coordinators.standalone import StandaloneCoordinator
from kvtierd.cluster.leadership import ClusterView, Coordinator, LeadershipState, NodeRole
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.marks import MaintenanceMark
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.cluster.peers.server import MAX_ADDED_PEERS
from kvtierd.cluster.peers.transport import SILENCE_SECONDS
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

NOT_LISTENING = ProblemKind("cluster.listen", "This node cannot listen for its peers.")
CERTIFICATE_UNREADABLE = ProblemKind("certs.unreadable", "The node's certificate files cannot be used.")
CERTIFICATE_OUT_OF_DATE = ProblemKind(
    "certs.dates", "The node's certificate or CA has expired, or is not valid yet."
)
NO_MASTER = ProblemKind("cluster.no-master", "No master is known.")
MASTER_SILENT = ProblemKind(
    "cluster.master-silent", "The master has not been heard of.", is_cluster_wide=True
)
VOTER_UNREACHABLE = ProblemKind("cluster.voter-unreachable", "The master cannot reach a voter.")
CHANGE_PENDING = ProblemKind(
    "cluster.change-pending", "A change of `[cluster]` waits for a restart of kvtierd."
)
PEER_DIFFERS = ProblemKind("cluster.peer-differs", "A peer differs in what must be equal on all nodes.")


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
    node: str = ""
    hosts_out: tuple[MaintenanceMark, ...] = ()


class Membership:
    """This node's coordinator and peer network, and what they know of the cluster.

    ``join`` replaces ``coordinator`` and ``network``, so callers must not keep them.

    Args:
        settings: Returns the settings that were last accepted.
        planned_name: Returns this node's name in its plan, or "" without a plan.

    Attributes:
        marks: By node, the newest mark of maintenance. The daemon's ``MaintenanceVerbs`` keep it up to date.
    """

    def __init__(self, settings: Callable[[], Settings], planned_name: Callable[[], str]) -> None:
        self.marks: dict[str, MaintenanceMark] = {}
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

    @property
    def hosts_out(self) -> dict[str, MaintenanceMark]:
        """The marks of the hosts that are out for maintenance, by name."""
        return {name: mark for name, mark in self.marks.items() if mark.is_out and self.is_clustered}

    def is_excused(self, name: str) -> bool:
        """Returns whether a host raises no alarm: it is out for maintenance, and not the master, whom all depend on."""
        mark = self.marks.get(name)
        return mark is not None and mark.is_out and self.is_clustered and name != self.state().master

    def comparable_peer_facts(self) -> dict[str, NodeFacts]:
        """Returns, by name, the last facts of the peers that answer and are in service, however old those are."""
        return {
            name: link.facts
            for name, link in self.network.links.items()
            if link.facts is not None and not link.problem and not self.is_excused(name)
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
    def pending_change(self) -> Problem | None:
        """The problem that ``[cluster]`` has a change which waits for a restart of the daemon, if it has."""
        return self.describe_pending_change(self._settings())

    def describe_pending_change(self, settings: Settings) -> Problem | None:
        """Returns which of these settings wait for a restart of the daemon, and how to proceed; ``None`` if none do."""
        changes = self._changes_needing_restart(settings)
        if not changes:
            return None
        what = "its voters" if _VOTERS in changes else f"({', '.join(changes)})"
        hint = f"the old values apply until {self._describe_way_to_apply(changes)}"
        return CHANGE_PENDING(f"[cluster] has changed {what}", hint=hint)

    def _describe_way_to_apply(self, changes: list[str]) -> str:
        if _VOTERS in changes:
            return (
                "you stop kvtierd on every old and new voter, run kvtierctl voters accept on each and start them,"
                " which does not affect running engines"
            )
        if "mode" in changes:
            return (
                "the cluster is set up anew, as docs/cluster.md#change-other-values describes;"
                " do not just restart kvtierd. kvtierctl rollback takes the change back"
            )
        # A node that has never heard a peer is cut off already, and its own restart may be the cure.
        has_heard_a_peer = any(link.facts is not None for link in self.network.links.values())
        if _MUST_MATCH_SETTINGS.intersection(changes) and has_heard_a_peer:
            return (
                "you have applied it on every node, stopped kvtierd on all and started them again, which interrupts"
                " the pool; a node that restarts alone is cut off. kvtierctl rollback takes the change back"
            )
        loses_lease = self.is_master and self._joined_with.mode == "etcd"
        first = "; run kvtierctl switchover first" if loses_lease else ""
        return f"kvtierd is restarted, which may restart the endpoint too{first}"

    @property
    def silent_master(self) -> Problem | None:
        """The problem that no news of the master has come for long, from it or through another node, if so."""
        age_seconds = self.network.leader_cache.age_seconds()
        if self.view is None or self.master in {"", self.name} or age_seconds <= SILENCE_SECONDS:
            return None
        # ``LeaderCache.seed`` gives this age to a view that no master has confirmed.
        never = age_seconds >= UNCONFIRMED_SECONDS
        since = "since this kvtierd started" if never else f"for {format_duration(age_seconds)}"
        message = f"the master {self.master} has not been heard of {since}"
        return MASTER_SILENT(message, hint="check that host, and the network to it", subject=self.master)

    @property
    def why_view_is_unconfirmed(self) -> str:
        """The reason why the master's last report on the pool may be out of date, or ""."""
        if not self.is_clustered or self.is_master:
            return ""
        if self.master == self.name:  # a former master's own view outlasts its term
            return "no master is known"
        if silence := self.silent_master:
            return silence.message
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
            node=self.name,
            hosts_out=tuple(self.hosts_out.values()),
        )

    def problems(self) -> list[Problem]:
        """Returns the problems of the peer network, the certificate, the election and the peers' settings."""
        if not self.is_clustered:
            return []
        problems = self._own_problems()
        has_no_successor = self.leadership.role == NodeRole.FOLLOWER and self.master == self.name
        if self.leadership.role == NodeRole.UNKNOWN or has_no_successor:
            hint = "kvtierctl peers shows which nodes answer"
            problems.append(NO_MASTER("who is the master is not known", cause=self.leadership.why, hint=hint))
        if self.is_master:
            problems += self._unreachable_voter_problems()
        problems += filter(None, (self.silent_master, self.pending_change))
        problems += self.network.too_old_peers()
        for name, mismatches in self.network.mismatches_by_peer().items():
            if self.is_excused(name):
                continue
            hint = "make both nodes equal"
            problems += [PEER_DIFFERS(f"{name}: {text}", hint=hint, subject=name) for text in mismatches]
        return problems

    def notes(self) -> list[str]:
        """Returns warnings that this node's certificate or its CA expires soon."""
        findings = self._coordination.security.validity_problems()
        return [f"{finding.message}; {finding.hint}" for finding in findings if not finding.fatal]

    def _own_problems(self) -> list[Problem]:
        """Returns what keeps peers from reaching or trusting this node."""
        security = self._coordination.security
        problems = []
        if self.network.problem:
            hint = "check that the node has that address, and that [cluster] port is free"
            problems.append(NOT_LISTENING(self.network.problem, hint=hint))
        if security.problem:
            problems.append(
                CERTIFICATE_UNREADABLE(
                    security.problem, hint="correct the files, or run kvtierctl certs install"
                )
            )
        fatal = [finding for finding in security.validity_problems() if finding.fatal]
        return problems + [CERTIFICATE_OUT_OF_DATE(finding.message, hint=finding.hint) for finding in fatal]

    def _unreachable_voter_problems(self) -> list[Problem]:
        """Returns a problem for each voter whose calls fail and that has not answered for ``CONTACT_SECONDS``, or ever.

        That time is longer than a daemon restart takes.
        """
        problems = []
        for name in self.network.links:
            contact = self.network.contact(name)
            silent = contact.last_answer_seconds is None or contact.last_answer_seconds > CONTACT_SECONDS
            if contact.voter and contact.problem and silent and not self.is_excused(name):
                message = f"the voter {name} cannot be reached"
                hint = "check that host, and systemctl status kvtierd there"
                problems.append(VOTER_UNREACHABLE(message, cause=contact.problem, hint=hint, subject=name))
        return problems
