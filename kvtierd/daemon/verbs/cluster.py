"""The cluster verbs: peers, switchover, promote and pause."""

import asyncio

from kvtierd.base.clock import boottime_seconds, monotonic_seconds
from kvtierd.cluster.coordinators.lease import LeaseCoordinator
from kvtierd.cluster.events import ClusterEvents
from kvtierd.cluster.leadership import ClusterView
from kvtierd.cluster.membership import CONTACT_SECONDS, Membership
from kvtierd.cluster.peers.facts import describe_mismatches
from kvtierd.cluster.peers.heartbeat import SMALL_CLUSTER
from kvtierd.control.handlers import shielded, verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.verbs.maintenance import mark_message
from kvtierd.errors import ClusterError
from kvtierd.node.state import Node
from kvtierd.plan.memcache.limits import why_meta_restart_empties
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.failover.switchover import Switchover, SwitchoverSteps
from kvtierd.pool.joining import JoinWait
from kvtierd.pool.link import PoolLink
from kvtierd.settings.cluster import PeerSettings

POLL_SECONDS = 0.01
MIN_WAIT_SECONDS = 1.0  # for the new master, even if the handover has used up the time
EVENTS_SECONDS = 3.0  # for the new master's events
PREPARE_SECONDS = 40.0  # for the start of the target's MetaService
# Within the limit in ``cluster.peers.limits``, or the target refuses the request.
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
        """Returns the cluster's nodes, master and problems as this node sees them, without asking any peer."""
        node = self._node
        cluster = self._node.membership.cluster
        reply = pb.PeersReply(cluster=cluster.name, mode=cluster.mode, paused=self._node.paused is not None)
        if not self._node.membership.is_clustered:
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
        for problem in filter(None, (node.membership.silent_master, node.membership.pending_change)):
            reply.problems.append(problem.text)
        local_facts = network.facts()
        for peer in network.settings.peers:
            reply.peers.append(self._peer_message(peer))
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
                mismatches = describe_mismatches(local_facts, link.facts)
                shown.differences.extend(mismatches)
                shown.differing_facts.extend(mismatches.values())
            if node.membership.is_excused(peer.name):
                continue
            reply.problems.extend(f"{peer.name}: {text}" for text in shown.differences)
            if shown.problem:
                reply.problems.append(f"{peer.name}: {shown.problem}")
        if node.plan is None and not node.witness:
            reply.problems.append("this node has no plan, so it cannot become the master")
        return reply

    def _peer_message(self, peer: PeerSettings) -> pb.Peer:
        """Returns a node's entry with its last reported facts and, for another node, the state of the link."""
        network = self._node.membership.network
        name = peer.name
        shown = pb.Peer(name=name, address=peer.address, voter=peer.voter, witness=peer.witness)
        shown.this_node = name == network.node
        if mark := self._node.membership.hosts_out.get(name):
            shown.maintenance.CopyFrom(mark_message(mark))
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
            shown.stopped = network.links[name].is_stopped
            # In a larger cluster the peers are called in turn, so only a failed call tells.
            called_often = len(network.links) <= SMALL_CLUSTER
            if called_often and not shown.problem and (contact.last_contact_seconds or 0.0) > CONTACT_SECONDS:
                shown.problem = f"not heard of for {contact.last_contact_seconds:.0f} s"
        return shown

    def events(self) -> ClusterEvents:
        """Returns a reader of all nodes' events, and fetches none yet. Raises ``ClusterError`` outside a cluster."""
        membership = self._require_membership()
        return ClusterEvents(membership.network, self._node.events)

    # -- switchover, promote

    @verb("Switchover")
    @shielded
    async def switchover(
        self, node: str, wait_seconds: float, max_wait_seconds: float = 0.0, user: str = ""
    ) -> pb.SwitchoverReply:
        """Gives mastership to ``node``, and returns when that node serves. Raises ``ClusterError``.

        ``ForwardingVerbs`` brings the call to the master, and records the ``user``.

        The wait ends after ``wait_seconds`` without progress, or after the longer of the two times in all.
        """
        # Shielded, so that an operator who disconnects does not leave the handover half done.
        return await self._hand_over(node, max(wait_seconds, max_wait_seconds), stall_seconds=wait_seconds)

    async def _hand_over(self, to: str, wait_seconds: float, stall_seconds: float) -> pb.SwitchoverReply:
        """Gives mastership to another node gracefully, and returns when that node serves.

        Up to half of ``wait_seconds`` goes to ranks that are still joining. The wait for the new master also ends after
        ``stall_seconds`` without progress.

        Raises:
            ClusterError: this is not the master, or the other is not fit for it; nothing has changed then.
                After the handover: ``cluster.no-successor``, ``cluster.other-master`` or ``cluster.not-serving``.
        """
        membership = self._require_membership()
        await self._check_target(to)
        began = monotonic_seconds()
        node = self._node
        # The other half of the time is for the switchover itself.
        if await JoinWait(node, self._pool).wait_before_switchover(wait_seconds / 2):
            await self._check_target(to)  # much may have changed meanwhile
        old_epoch = membership.leadership.epoch
        # Its MetaService first: starting one takes seconds, in which nobody would have hits.
        await membership.network.link(to).prepare(old_epoch, PERMIT_SECONDS, PREPARE_SECONDS)
        if isinstance(membership.coordinator, LeaseCoordinator):
            # Until the target is electable, the MetaService here must keep running.
            await membership.coordinator.wait_for_successor(to)
        await Switchover(node, self._pool, self._mastership, self._steps, to).run()
        ends_at = max(began + wait_seconds, monotonic_seconds() + MIN_WAIT_SECONDS)
        view = await self._wait_until_served(old_epoch, ends_at, max(stall_seconds, MIN_WAIT_SECONDS))
        seconds = monotonic_seconds() - began
        note = await self._fetch_lost_blocks_note(view.master) if view is not None else ""
        if view is None or view.master != to or not view.served_life:
            error = _switchover_error(to, view, note)
            node.events.add("warning", "cluster.switchover", error.message_with_reason())
            raise error
        outcome = f"mastership was given to {to}"
        node.events.add("info", "cluster.switchover", f"{outcome}; {note}" if note else outcome)
        return pb.SwitchoverReply(epoch=view.epoch, seconds=seconds, note=note)

    async def _wait_until_served(
        self, old_epoch: int, ends_at: float, stall_seconds: float
    ) -> ClusterView | None:
        """Waits until any master of a later epoch serves, progress stalls, or ``ends_at`` has come.

        Returns the new master's last view, even if that master does not serve yet; ``None`` if no new master is known.
        """
        progress = ""
        progress_at = monotonic_seconds()
        while True:
            now = monotonic_seconds()
            view = self._node.membership.view
            if view is not None and view.epoch <= old_epoch:
                view = None
            if view is not None:
                if view.served_life:
                    return view
                if view.tier_progress != progress:
                    progress = view.tier_progress
                    progress_at = now
            if now >= min(ends_at, progress_at + stall_seconds):
                return view
            await asyncio.sleep(POLL_SECONDS)

    async def _fetch_lost_blocks_note(self, master: str) -> str:
        """Returns a note if the pool has lost its blocks under the new master or that is unknown, else "".

        Asks the master for its events, which tell of a purge in every release.
        """
        network = self._node.membership.network
        if why := why_meta_restart_empties(network.facts().memcache_version, is_purged=False):
            return f"the cached blocks are lost: {why}"
        if master == network.node:  # it was elected again
            events = self._node.events.last()
        else:
            try:
                events = await network.link(master).fetch_events(0, 0, EVENTS_SECONDS)
            except ClusterError as error:
                return f"whether the cached blocks were kept is not known: {error.message}"
        for event in reversed(events):
            if event.kind == "cluster.master":
                break  # what came before belongs to an earlier term
            if event.kind == "tier.purged":
                return f"the cached blocks are lost: {event.message}"
        return ""

    async def _check_target(self, to: str) -> None:
        """Raises ``ClusterError`` unless this is the master, and the target is fit and answers a heartbeat.

        A fit target is another node, no witness, a voter in mode lease, and has no mismatch with this node's facts.
        """
        membership = self._require_membership()
        peers = {p.name: p for p in membership.network.settings.peers}
        if not membership.is_master:
            raise ClusterError(
                f"this node is not the master; {membership.master or 'nobody that is known'} is",
                hint="try again when kvtierctl peers shows a master; if it is lost (mode static): kvtierctl promote --force",
                code="cluster.not-master",
            )
        if to not in peers or peers[to].witness or to == membership.network.node:
            fit = [n for n, p in peers.items() if not p.witness and n != membership.network.node]
            raise ClusterError(
                f"{to} is the master already"
                if to == membership.network.node
                else f"{to!r} cannot become the master",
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
            describe_mismatches(membership.network.facts(), facts, in_version=False)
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
        """Makes this node the master on an operator's word.

        Raises ``ClusterError`` without ``force``, or outside a cluster.
        """
        membership = self._require_membership()
        if not force:
            raise ClusterError("promote needs --force", code="cluster.needs-force")
        await membership.coordinator.promote()
        self._node.events.add("warning", "cluster.promoted", "an operator made this node the master")
        return self.peers()

    # -- pause

    @verb("Pause")
    def pause(self, *, on: bool, reason: str) -> pb.PeersReply:
        """Pauses or resumes this node, with an event, and returns the peers.

        A paused node does not become the master. The pause persists across daemon restarts.

        Raises:
            StateError: the pause file cannot be written.
        """
        self._node.set_paused(reason if on else None)
        self._mastership.update_eligibility()
        if on:
            because = f": {reason}" if reason else ""
            self._node.events.add("info", "node.paused", f"paused by an operator{because}")
        else:
            self._node.events.add("info", "node.resumed", "resumed by an operator")
        return self.peers()

    def _require_membership(self) -> Membership:
        """Returns the node's membership. Raises ``ClusterError`` if the node takes part in no cluster."""
        if not self._node.membership.is_clustered:
            standalone = self._node.settings.cluster.mode == "standalone"
            raise ClusterError(
                "there is no cluster: mode is standalone"
                if standalone
                else "this node does not take part yet",
                hint="[cluster] in the settings" if standalone else "kvtierctl status says why",
                code="cluster.none",
            )
        return self._node.membership


def _switchover_error(to: str, view: ClusterView | None, note_on_blocks: str) -> ClusterError:
    """Describes a handover after which ``to`` does not serve. ``view`` is that of the new master, if there is one."""
    if view is None:
        return ClusterError(
            f"this node has stepped down for {to}, but no new master is known yet",
            hint="kvtierctl peers shows who is elected, or what the election lacks",
            code="cluster.no-successor",
        )
    blocks = f"; {note_on_blocks}" if note_on_blocks else ""
    if view.master != to:
        return ClusterError(
            f"the switchover to {to} failed: {view.master} is the master, epoch {view.epoch}{blocks}",
            why=f"{to} did not take the role in time, or lost it again",
            hint=f"see kvtierctl events --cluster; to try again, run kvtierctl switchover {to}",
            code="cluster.other-master",
        )
    return ClusterError(
        f"{to} has taken over in epoch {view.epoch}, but does not serve yet{blocks}",
        why=view.tier_progress,
        hint=f"kvtierctl status --node {to} says what it waits for",
        code="cluster.not-serving",
    )
