"""Periodic heartbeats (the ``Hello`` RPC) that exchange node facts, wall clock time and the newest view.

In a small cluster every node contacts every other. In a large one a node contacts the master and a few others in
turn, less often, so the load per node does not grow with the cluster. Views still spread by gossip.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Iterable, Mapping

from kvtierd.base.releases import judge_releases
from kvtierd.base.tasks import suppress_and_log
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.leader_cache import LeaderCache
from kvtierd.cluster.peers.link import HeartbeatReply, PeerLink
from kvtierd.cluster.peers.wire import facts_to_wire, view_to_wire
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.errors import ClusterError

ROUND_SECONDS = 10.0
MAX_HEARTBEATS_PER_SECOND = 10.0  # that a master gets from all others together
HELLO_SECONDS = 2.0  # deadline of one
SMALL_CLUSTER = 8
OTHERS_PER_ROUND = 2
MAX_CONCURRENT = 32


def round_seconds(nodes: int) -> float:
    """Returns the interval between a node's heartbeat rounds, which grows in a large cluster."""
    return max(ROUND_SECONDS, nodes / MAX_HEARTBEATS_PER_SECOND)


class HeartbeatSender:
    """Sends this node's heartbeats.

    Args:
        links: By name, all peers.
        facts: This node's facts.
    """

    def __init__(
        self,
        cluster: str,
        links: Mapping[str, PeerLink],
        leader_cache: LeaderCache,
        facts: Callable[[], NodeFacts],
        *,
        round_seconds: float = ROUND_SECONDS,
    ) -> None:
        self._cluster = cluster
        self._links = links
        self._leader_cache = leader_cache
        self._facts = facts
        self.round_seconds = round_seconds
        # In a large cluster, the peers that have not had their turn yet, in random order.
        self._rotation: list[str] = []

    async def run(self) -> None:
        """Sends a round of heartbeats about every ``round_seconds``, until cancelled."""
        while True:
            await self.send_heartbeats(self._take_next_peers())
            await asyncio.sleep(self.round_seconds * random.uniform(0.75, 1.25))

    async def send_heartbeats(self, names: Iterable[str], timeout_seconds: float = HELLO_SECONDS) -> set[str]:
        """Sends a heartbeat to these peers and caches their views. Returns those that replied."""
        return set(await self._exchange_heartbeats(names, timeout_seconds))

    async def ask_facts(self) -> dict[str, NodeFacts]:
        """Sends a heartbeat to all peers and returns the facts in their replies, by name.

        Each reply was made after that peer had received this node's facts.
        """
        replies = await self._exchange_heartbeats(list(self._links), HELLO_SECONDS)
        return {name: reply.facts for name, reply in self._without_too_old(replies).items()}

    async def ask_summaries(self, total_seconds: float) -> dict[str, pb.NodeSummary]:
        """Asks all peers for their summaries, and returns those that came in time."""
        replies = await self._exchange_heartbeats(
            self._peers_reachable_first(), HELLO_SECONDS, total_seconds, wants_summary=True
        )
        replies = self._without_too_old(replies)
        return {name: reply.summary for name, reply in replies.items() if reply.summary is not None}

    async def send_to_all(self, total_seconds: float) -> None:
        """Sends a heartbeat to as many peers as the time allows."""
        await self._exchange_heartbeats(self._peers_reachable_first(), HELLO_SECONDS, total_seconds)

    @staticmethod
    def _without_too_old(replies: Mapping[str, HeartbeatReply]) -> dict[str, HeartbeatReply]:
        return {
            name: reply for name, reply in replies.items() if not judge_releases({name: reply.facts.version})
        }

    def _peers_reachable_first(self) -> list[str]:
        return sorted(self._links, key=lambda name: bool(self._links[name].problem))

    async def _exchange_heartbeats(
        self,
        names: Iterable[str],
        timeout_seconds: float,
        total_seconds: float | None = None,
        *,
        wants_summary: bool = False,
    ) -> dict[str, HeartbeatReply]:
        """Sends heartbeats concurrently and returns the replies by peer; failed and late calls are left out.

        Each reply also updates the link's facts and the leader cache.
        """
        semaphore = asyncio.Semaphore(MAX_CONCURRENT)
        replies: dict[str, HeartbeatReply] = {}

        async def collect_reply(name: str) -> None:
            """Sends the peer a heartbeat and stores the reply. A removed peer or a failed call is skipped."""
            async with semaphore:
                # A reload changes ``_links`` in place, and may have removed the peer since its name was chosen.
                if name in self._links:
                    # The link says why a heartbeat has failed.
                    with suppress_and_log(f"sending a heartbeat to {name}", ClusterError):
                        replies[name] = await self._send_heartbeat(
                            name, timeout_seconds, wants_summary=wants_summary
                        )

        # The timeout cancels the calls that are still open; the replies so far are kept.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(total_seconds):
                await asyncio.gather(*map(collect_reply, names))
        return replies

    async def _send_heartbeat(
        self, name: str, timeout_seconds: float, *, wants_summary: bool
    ) -> HeartbeatReply:
        """Sends this node's facts and view to the peer, offers the peer's view to the cache and returns the reply."""
        leader_cache = self._leader_cache
        request = pb.HelloRequest(
            cluster=self._cluster,
            facts=facts_to_wire(self._facts().for_peer(name)),
            view=view_to_wire(
                self._cluster, leader_cache.newest, leader_cache.entry.revision, leader_cache.age_seconds()
            ),
            wants_summary=wants_summary,
        )
        heartbeat = await self._links[name].hello(request, timeout_seconds)
        offer = heartbeat.offer
        leader_cache.offer(offer.view, offer.revision, offer.age_seconds, name)
        return heartbeat

    def _take_next_peers(self) -> list[str]:
        """Returns this round's peers: all in a small cluster, else the master and the next few of the rotation."""
        if len(self._links) <= SMALL_CLUSTER:
            return list(self._links)
        if len(self._rotation) < OTHERS_PER_ROUND:
            self._rotation = random.sample(list(self._links), len(self._links))
        chosen = self._rotation[:OTHERS_PER_ROUND]
        self._rotation = self._rotation[OTHERS_PER_ROUND:]
        newest = self._leader_cache.newest
        if newest is not None and newest.master in self._links and newest.master not in chosen:
            chosen.append(newest.master)
        return chosen
