"""The cluster verbs: peers, switchover, promote and pause."""

from __future__ import annotations

import asyncio
import math
import time

from kvtierd.base.clock import boottime_seconds
from kvtierd.cluster.events import ClusterEvents
from kvtierd.cluster.membership import CONTACT_SECONDS, Membership
from kvtierd.cluster.peers.facts import differences
from kvtierd.cluster.peers.heartbeat import SMALL_CLUSTER
from kvtierd.control.handlers import shielded, verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import ClusterError
from kvtierd.node.state import Node
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.failover.switchover import Switchover, SwitchoverSteps
from kvtierd.pool.link import PoolLink

POLL_SECONDS = 0.01
PREPARE_SECONDS = 40.0  # for the start of the target's MetaService
# At most ``cluster.peers.wire.MAX_PERMIT_SECONDS``, or the target refuses the request.
PERMIT_SECONDS = 60.0  # how long the target of a switchover may run its MetaService before it is the master


class ClusterVerbs:
    """The cluster's verbs over a running node."""

    def __init__(self, node: Node, pool: PoolLink, mastership: Mastership, steps: SwitchoverSteps) -> None:
        self._node = node
        self._pool = pool
        self._mastership = mastership
        self._steps = steps

    # -- peers

    @verb("Peers")
    def peers(self) -> pb.PeersReply:
        """The nodes of the cluster as this one sees them."""
        node = self._node
        cluster = self._node.settings.cluster
        reply = pb.PeersReply(cluster=cluster.name, mode=cluster.mode, paused=self._node.paused is not None)
        if not self._node.membership.clustered:
            if cluster.mode != "standalone":
                reply.problems.append("this node does not take part in its cluster yet")
            return reply
        network = self._node.membership.network
        # ``leadership`` is this node's own role and lease; ``view`` is the newest record of who the master is.
        leadership = self._node.membership.leadership
        leader_cache = network.leader_cache
        view = network.leader_cache.newest
        state = node.membership.state()
        reply.role = state.role
        reply.master = state.master
        reply.epoch = state.epoch
        reply.why = state.why
        if view is not None and view.master == reply.master and view.since_unix_seconds:
            reply.since = view.since_unix_seconds
            reply.view_age_seconds = leader_cache.age_seconds()
        if leadership.role == "master" and leadership.until_seconds != float("inf"):
            reply.lease_left_seconds = max(0.0, leadership.until_seconds - boottime_seconds())
        if network.problem:
            reply.problems.append(f"other nodes cannot reach this one: {network.problem}")
        if not reply.master:
            reply.problems.append(": ".join(filter(None, ("no master is known", leadership.why))))
        reply.problems.extend(filter(None, (node.membership.silent_master, node.membership.outdated)))
        local_facts = network.facts()
        for peer in network.settings.peers:
            reply.peers.append(self._peer(peer.name, peer.address, voter=peer.voter, witness=peer.witness))
            shown = reply.peers[-1]
            if shown.this_node:
                continue
            # What a node last said of itself may be older than the last election.
            if peer.name == reply.master:
                shown.role = "master"
                shown.epoch = reply.epoch
            elif shown.role == "master":
                shown.role = "unknown"
            # The network has a link for every peer of its settings except this node.
            link = network.links[peer.name]
            if link.facts is not None:
                shown.differences.extend(differences(local_facts, link.facts))
            reply.problems.extend(f"{peer.name}: {text}" for text in shown.differences)
            if shown.problem:
                reply.problems.append(f"{peer.name}: {shown.problem}")
        if node.plan is None and not node.witness:
            reply.problems.append("this node has no plan, so it cannot become the master")
        return reply

    def _peer(self, name: str, address: str, *, voter: bool, witness: bool) -> pb.Peer:
        network = self._node.membership.network
        shown = pb.Peer(
            name=name, address=address, voter=voter, witness=witness, this_node=name == network.node
        )
        facts = network.facts() if shown.this_node else network.links[name].facts
        if facts is not None:
            shown.role = facts.role
            shown.epoch = facts.epoch
            shown.version = facts.version
            shown.memcache_version = facts.memcache_version
            shown.settings_digest = facts.settings_digest
            shown.uptime_seconds = facts.uptime_seconds
        if not shown.this_node:
            contact = network.contact(name)
            if contact.last_contact_seconds is not None:
                shown.last_contact_seconds = contact.last_contact_seconds
            offset = network.links[name].clock.seconds
            if offset is not None:
                shown.clock_offset_seconds = offset
            shown.problem = contact.problem
            # In a larger cluster the peers are called in turn, so only a failed call tells.
            called_often = len(network.links) <= SMALL_CLUSTER
            if called_often and not shown.problem and (contact.last_contact_seconds or 0.0) > CONTACT_SECONDS:
                shown.problem = f"not heard of for {contact.last_contact_seconds:.0f} s"
        return shown

    def events(self) -> ClusterEvents:
        """Returns the latest events of all nodes. Raises ``ClusterError`` if this node is in no cluster."""
        membership = self._taking_part()
        return ClusterEvents(membership.network, self._node.events)

    # -- switchover, promote

    @verb("Switchover")
    @shielded
    async def switchover(
        self, node: str, wait_seconds: float, stall_seconds: float = 0.0
    ) -> pb.SwitchoverReply:
        # Shielded, so that an operator who disconnects does not leave the handover half done.
        return await self._hand_over(node, wait_seconds, stall_seconds if stall_seconds > 0 else math.inf)

    async def _hand_over(self, to: str, wait_seconds: float, stall_seconds: float) -> pb.SwitchoverReply:
        """Gives mastership to another node gracefully.

        Raises:
            ClusterError: this is not the master, or the other is not fit for it; nothing has changed then.
        """
        membership = self._taking_part()
        await self._check_target(to)
        began = time.monotonic()
        node = self._node
        # Its MetaService first: starting one takes seconds, in which nobody would have hits.
        await membership.network.prepare(to, membership.leadership.epoch, PERMIT_SECONDS, PREPARE_SECONDS)
        await Switchover(node, self._pool, self._mastership, self._steps, to).run()
        node.events.add("info", "cluster.switchover", f"mastership was given to {to}")
        ends_at = max(began + wait_seconds, time.monotonic() + 1.0)
        served = await self._wait_until_served(to, ends_at, stall_seconds)
        view = membership.view
        return pb.SwitchoverReply(
            epoch=view.epoch if view is not None else 0,
            seconds=time.monotonic() - began,
            note="" if served else f"{to} does not serve yet; kvtierctl status there says why",
        )

    async def _wait_until_served(self, master: str, ends_at: float, stall_seconds: float) -> bool:
        progress = ""
        progress_at = time.monotonic()
        while True:
            now = time.monotonic()
            view = self._node.membership.view
            if view is not None and view.master == master:
                if view.served_life:
                    return True
                if view.tier_progress != progress:
                    progress = view.tier_progress
                    progress_at = now
            if now >= min(ends_at, progress_at + stall_seconds):
                return False
            await asyncio.sleep(POLL_SECONDS)

    async def _check_target(self, to: str) -> None:
        membership = self._taking_part()
        peers = {p.name: p for p in membership.network.settings.peers}
        if not membership.is_master:
            raise ClusterError(
                f"this node is not the master; {membership.master or 'nobody that is known'} is",
                hint="run kvtierctl switchover there; if that node is lost: kvtierctl promote --force (mode static)",
                code="cluster.not-master",
            )
        if to not in peers or peers[to].witness or to == membership.network.node:
            fit = [n for n, p in peers.items() if not p.witness and n != membership.network.node]
            raise ClusterError(
                f"{to!r} cannot become the master",
                hint=f"choose one of: {', '.join(fit)}",
                code="cluster.no-such-node",
            )
        if membership.coordinator.mode == "lease" and not peers[to].voter:
            raise ClusterError(
                f"{to} is no voter, so it cannot become the master",
                code="cluster.not-fit",
                hint="the voters are: " + ", ".join(membership.network.settings.voters),
            )
        if to not in await membership.network.send_heartbeats([to]):
            raise ClusterError(
                f"{to} does not answer: {membership.network.contact(to).problem}", code="cluster.unreachable"
            )
        facts = membership.network.links[to].facts
        mismatches = (
            differences(membership.network.facts(), facts, in_version=False)
            if facts is not None
            else ("it says nothing of itself",)
        )
        if mismatches:
            raise ClusterError(
                f"{to} is not fit to become the master: {'; '.join(mismatches)}", code="cluster.not-fit"
            )

    @verb("Promote")
    @shielded
    async def promote(self, *, force: bool) -> pb.PeersReply:
        """Makes this node the master because an operator says so."""
        membership = self._taking_part()
        if not force:
            raise ClusterError("promote needs --force", code="cluster.needs-force")
        await membership.coordinator.promote()
        self._node.events.add("warning", "cluster.promoted", "an operator made this node the master")
        return self.peers()

    # -- pause

    @verb("Pause")
    def pause(self, *, on: bool, reason: str) -> pb.PeersReply:
        """Keeps this node from becoming the master. Persists across daemon restarts.

        Raises:
            StateError: the pause file cannot be written.
        """
        self._node.set_paused(reason if on else None)
        self._mastership.update_fitness()
        if on:
            because = f": {reason}" if reason else ""
            self._node.events.add("info", "node.paused", f"paused by an operator{because}")
        else:
            self._node.events.add("info", "node.resumed", "resumed by an operator")
        return self.peers()

    def _taking_part(self) -> Membership:
        if not self._node.membership.clustered:
            standalone = self._node.settings.cluster.mode == "standalone"
            raise ClusterError(
                "there is no cluster: mode is standalone"
                if standalone
                else "this node does not take part yet",
                hint="[cluster] in the settings" if standalone else "kvtierctl status says why",
                code="cluster.none",
            )
        return self._node.membership
