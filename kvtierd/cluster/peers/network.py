"""Assembles this node's peer networking: links, leader cache, server, view stream and heartbeats."""

import asyncio
import dataclasses
import functools
from collections.abc import Callable, Iterable

import grpc
import structlog

from kvtierd.base.clock import boottime_seconds, monotonic_seconds
from kvtierd.base.problems import Problem
from kvtierd.cluster.certificates.tls import PeerTls
from kvtierd.cluster.election.messages import AnyMessage
from kvtierd.cluster.leadership import LeadershipState, NodeRole, PeerContact
from kvtierd.cluster.peers.facts import NodeFacts, ShutdownNotice, describe_mismatches
from kvtierd.cluster.peers.heartbeat import HELLO_SECONDS, HeartbeatSender, round_seconds
from kvtierd.cluster.peers.leader_cache import LeaderCache
from kvtierd.cluster.peers.link import PeerLink, close_links
from kvtierd.cluster.peers.refusals import RefusalCounter
from kvtierd.cluster.peers.server import PeerServer, RpcHandlers
from kvtierd.cluster.peers.transport import KEEPALIVE_SECONDS, LARGE_CLUSTER, LARGE_CLUSTER_KEEPALIVE_SECONDS
from kvtierd.cluster.peers.view_stream import ViewStream
from kvtierd.errors import ClusterError
from kvtierd.settings import ClusterSettings

VOTER_BACKOFF_SECONDS = 1.0
MAX_BACKOFF_SECONDS = 5.0
LISTEN_AGAIN_SECONDS = 2.0
FRESH_FACTS_SECONDS = 0.05
REACH_AGAIN_SECONDS = 0.2
SHUTDOWN_NOTICE_SECONDS = 1.0  # for all peers together; it delays a restart of the daemon

_log = structlog.get_logger(__name__)


class PeerNetwork:
    """The connections of the coordinator and the daemon to other nodes. All calls come from one asyncio loop.

    Args:
        settings: ``[cluster]``; its peers contain this node.
        facts: This node's facts; role, epoch and master are filled in from ``leadership``.
        handlers: What answers the calls of peers. The coordinator adds its own.
        host: Where to listen; default: this node's address in the settings.
        heartbeat_seconds: Between two heartbeat rounds.

    Attributes:
        leadership: Set by whoever runs the coordinator, for the facts.
        problem: Why this node cannot be reached by the others; "" when it can.
    """

    def __init__(
        self,
        settings: ClusterSettings,
        node: str,
        security: PeerTls,
        *,
        facts: Callable[[], NodeFacts] | None = None,
        handlers: RpcHandlers | None = None,
        host: str | None = None,
        heartbeat_seconds: float | None = None,
        now: Callable[[], float] = boottime_seconds,
        new_server: Callable[..., grpc.aio.Server] = grpc.aio.server,
    ) -> None:
        self.settings = settings
        self.node = node
        self.leadership = LeadershipState(NodeRole.UNKNOWN)
        self.problem = ""
        self.refusals = RefusalCounter(now)
        self._listening = False
        self._shutdown_notice = ""
        self._started_seconds = monotonic_seconds()
        self._facts = facts or (lambda: NodeFacts(node))
        self._now = now
        voters = settings.voters if settings.mode == "lease" else ()
        self._voters = frozenset(voters)
        self._security = security
        # Links to removed or moved peers, still open. The next ``change_peers`` or ``close`` closes them.
        self._retired_links: list[PeerLink] = []
        # Other objects keep these two collections, so they are changed in place and never replaced.
        self.links = {peer.name: self._make_link(peer.name) for peer in settings.peers if peer.name != node}
        self._may_be_master = {peer.name for peer in settings.nodes}
        self.leader_cache = LeaderCache(self._may_be_master, self.refusals, now=now)
        self.handlers = dataclasses.replace(handlers or RpcHandlers(), facts=self.facts)
        self.stream = ViewStream(self.links, self.leader_cache, first=voters, hint=lambda: self.hint, now=now)
        self.hint = ""
        self.heartbeat = HeartbeatSender(
            settings.name,
            self.links,
            self.leader_cache,
            self.facts,
            round_seconds=round_seconds(len(settings.peers))
            if heartbeat_seconds is None
            else heartbeat_seconds,
        )
        self._make_server = functools.partial(
            PeerServer,
            settings.name,
            host or next(peer.address for peer in settings.peers if peer.name == node),
            settings.port,
            handlers=self.handlers,
            leader_cache=self.leader_cache,
            links=self.links,
            security=security,
            refusals=self.refusals,
            now=now,
            new_server=new_server,
        )

    def _make_link(self, name: str) -> PeerLink:
        large = len(self.settings.peers) > LARGE_CLUSTER
        return PeerLink(
            self.node,
            self.settings.name,
            name,
            self._security,
            self.refusals,
            max_backoff_seconds=VOTER_BACKOFF_SECONDS if name in self._voters else MAX_BACKOFF_SECONDS,
            keepalive_seconds=LARGE_CLUSTER_KEEPALIVE_SECONDS if large else KEEPALIVE_SECONDS,
            now=self._now,
        )

    async def change_peers(self, settings: ClusterSettings) -> None:
        """Applies a new list of peers with the same voters. Links to unchanged peers are kept.

        The link to a removed peer is closed at the next change, since a call may still be under way on it.
        """
        earlier = self._retired_links
        self._retired_links = []
        before = {peer.name: peer.address for peer in self.settings.peers}
        wanted = {peer.name: peer.address for peer in settings.peers if peer.name != self.node}
        self.settings = settings
        # ``links`` was built from the previous settings, so each of its names is in ``before``.
        for name in [name for name in self.links if wanted.get(name) != before[name]]:
            self._retired_links.append(self.links.pop(name))
        self.links.update({name: self._make_link(name) for name in wanted if name not in self.links})
        self._may_be_master.clear()
        self._may_be_master.update(peer.name for peer in settings.nodes)
        self.heartbeat.round_seconds = round_seconds(len(settings.peers))
        self.stream.wake()
        # The only await comes last, so that no task sees settings and links that disagree.
        await close_links(earlier)

    def link(self, name: str) -> PeerLink:
        """Returns the link to a peer. Raises ``ClusterError`` if the peer has been removed."""
        if name not in self.links:
            raise ClusterError(f"{name} is not among the peers", code="cluster.no-such-node")
        return self.links[name]

    @functools.cached_property
    def server(self) -> PeerServer:
        """The peer server, created on first use because a standalone node never listens."""
        return self._make_server()

    async def run(self) -> None:
        """Runs the server, the view stream and the heartbeats until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._serve())
            tasks.create_task(self.stream.run())
            tasks.create_task(self.heartbeat.run())

    async def announce_shutdown(self, notice: ShutdownNotice) -> None:
        """Adds the notice to this node's facts and sends them to reachable peers, so that silence is no crash to them."""
        self._shutdown_notice = notice
        await self.heartbeat.send_to_all(SHUTDOWN_NOTICE_SECONDS)

    async def close(self) -> None:
        """Stops listening and disconnects. ``run`` has been cancelled before."""
        if "server" in vars(self):  # or closing would make one
            await self.server.close()
        await close_links([*self.links.values(), *self._retired_links])

    # -- what coordinators use

    async def elect(self, to: str, message: AnyMessage, timeout_seconds: float) -> list[AnyMessage]:
        """Sends an election message to a voter and returns the answers.

        Raises:
            ClusterError: they do not come; the link says why.
        """
        return await self.link(to).elect(message, timeout_seconds)

    async def send_heartbeats(self, names: Iterable[str], timeout_seconds: float = HELLO_SECONDS) -> set[str]:
        """Exchanges facts and views with these peers. Returns those that replied."""
        return await self.heartbeat.send_heartbeats(names, timeout_seconds)

    async def reach(self, name: str, seconds: float) -> bool:
        """Sends heartbeats until the peer answers or the time is up, and returns whether the peer answered.

        A peer that has just come up may need a second attempt.
        """
        end = monotonic_seconds() + seconds
        while name not in await self.send_heartbeats([name], seconds):
            if monotonic_seconds() >= end:
                return False
            await asyncio.sleep(REACH_AGAIN_SECONDS)
        return True

    def has_fresh_facts(self, name: str) -> bool:
        """Returns whether the peer's last heartbeat is so recent that a new one would add nothing."""
        heard_seconds = self.link(name).facts_at_seconds
        return heard_seconds is not None and self._now() - heard_seconds < FRESH_FACTS_SECONDS

    def uptime_seconds(self, name: str) -> float:
        """Returns the uptime of the peer's daemon in its last heartbeat; 0 without a heartbeat."""
        facts = self.link(name).facts
        return facts.uptime_seconds if facts is not None else 0.0

    async def take_over(self, to: str, epoch: int, timeout_seconds: float) -> int:
        """Asks a peer to succeed this node as the master, and returns the new epoch.

        Raises:
            ClusterError: it refuses, or cannot be reached.
        """
        return await self.link(to).take_over(epoch, timeout_seconds)

    def set_master_hint(self, master: str) -> None:
        """Records the likely master before any view names it, and wakes the view stream on a change."""
        if master != self.hint:
            self.hint = master
            self.stream.wake()

    def contact(self, name: str) -> PeerContact:
        """Returns the time since the last contact with a peer, and the problem of its link, release or clock, if any."""
        link = self.link(name)
        contact, answer = (
            None if at_seconds is None else max(0.0, self._now() - at_seconds)
            for at_seconds in (link.last_contact_seconds, link.answered_seconds)
        )
        problem = link.too_old.text if link.too_old else link.problem or link.clock.problem()
        return PeerContact(name in self._voters, contact, problem, answer)

    # -- what the daemon shows

    def facts(self) -> NodeFacts:
        """Returns this node's facts, completed with its name, leadership state, shutdown notice and uptime."""
        leadership = self.leadership
        return dataclasses.replace(
            self._facts(),
            node=self.node,
            role=leadership.role,
            epoch=leadership.epoch,
            master=leadership.master,
            farewell=self._shutdown_notice,
            uptime_seconds=monotonic_seconds() - self._started_seconds,
        )

    def too_old_peers(self) -> list[Problem]:
        """Returns the refusal of each peer that answers and runs too old a release."""
        return [link.too_old for link in self.links.values() if link.too_old]

    def mismatches_by_peer(self) -> dict[str, dict[str, str]]:
        """Returns descriptions of how each peer's facts conflict with this node's; matching peers are left out."""
        mine = self.facts()
        by_peer = {
            name: describe_mismatches(mine, link.facts)
            for name, link in self.links.items()
            if link.facts is not None
        }
        return {name: texts for name, texts in by_peer.items() if texts}

    async def _serve(self) -> None:
        """Starts the server, retrying while it cannot listen, then counts failed handshakes until cancelled.

        The node's address may not be up yet.
        """
        # The server outlives ``run``, which is called again after a failure. Only ``close`` stops it.
        while not self._listening:
            try:
                await self.server.start()
            except ClusterError as error:
                if not self.problem:
                    _log.error(error.message, why=error.why, hint=error.hint)
                self.problem = error.message
                await asyncio.sleep(LISTEN_AGAIN_SECONDS)
            else:
                self.problem = ""
                self._listening = True
        await self.server.handshakes.run()
