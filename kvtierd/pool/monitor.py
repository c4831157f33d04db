"""Samples the MetaService, the endpoint and the peers' facts, and passes them to the tier keeper."""

from __future__ import annotations

import asyncio

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import next_tick
from kvtierd.base.wording import state_sentence
from kvtierd.memcache.health import PoolState, ranks_with_orphaned_keys, segments_without_provider
from kvtierd.node.state import Node
from kvtierd.plan.units import META_ID
from kvtierd.pool.client_recovery import DEADLINE_SECONDS
from kvtierd.pool.endpoint_status import GateStatus
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.link import PoolLink
from kvtierd.pool.machine import SURVIVORS_SECONDS, TierInputs
from kvtierd.pool.rank_release import RankWatch
from kvtierd.units.unit_state import UnitState

STEADY_SECONDS = 2.0  # between two samples in steady state
BUSY_SECONDS = 5.0  # longer than the time until the next sample


class TierMonitor:
    """Drives the tier keeper on the master; on other nodes it only refreshes the endpoint's status."""

    def __init__(self, node: Node, pool: PoolLink, mastership: Mastership) -> None:
        self._node = node
        self._pool = pool
        self._mastership = mastership
        self._meta_instance: str | None = None
        self._next_seconds = 0.0
        self._ranks = RankWatch(node, pool)

    @property
    def healthy(self) -> bool:
        """The pool accepts clients, and so does the local endpoint."""
        return not self._pool.is_unready and self.endpoint_is_open

    @property
    def endpoint_is_open(self) -> bool:
        """In a cluster: the local endpoint admits all clients and requests. No answer counts as open."""
        return not self._node.membership.clustered or self._pool.status is None or self._pool.status.is_open

    async def round(self, *, steady: bool) -> None:
        """Takes a sample: in every round, or less often in steady state."""
        if steady and monotonic_seconds() < self._next_seconds:
            return
        self._next_seconds = next_tick(monotonic_seconds(), STEADY_SECONDS)
        await self._sample()

    def _clients_may_be_alive(self) -> bool:
        if self._pool.endpoint is None or self._node.membership.clustered:
            return True  # there may be clients on other nodes, which only the MetaService knows
        return any(view.kind in {"pool", "engine"} and view.pid for view in self._node.supervisor.views())

    def _joined_ranks(self) -> frozenset[int]:
        """The ranks with a link to the MetaService through any node's endpoint, and those of the peers' started units."""
        ranks = set(self._pool.status.linked_ranks if self._pool.status is not None else ())
        for facts in self._node.membership.peer_facts(self._node.settings.policy.stale).values():
            ranks.update(facts.linked_ranks)
            ranks.update(own.rank for own in facts.ranks)
        return frozenset(ranks)

    def _why_purge(self) -> str | None:
        """Why the blocks cannot be kept after a crash; ``None`` if the reuse gate vouches for them."""
        if why := self._pool.why_crash_purges() or self._mastership.remote_clients.why_crash_purges():
            return why
        status = self._pool.status
        if status is None or status.gate is None:
            return "the endpoint does not answer"
        return None if status.gate.on else "the endpoint's reuse gate is off"

    def _follow_lost_segments(
        self, pool: PoolState | None, gate: GateStatus | None, *, is_serving: bool
    ) -> None:
        # Only a gate that is on sees every provider's link.
        if not is_serving or gate is None or not gate.on or gate.ranks is None:
            self._pool.stuck_segments.update((), monotonic_seconds())
        elif pool is not None:
            self._pool.stuck_segments.update(segments_without_provider(pool, gate.ranks), monotonic_seconds())

    async def _sample(self) -> None:
        node = self._node
        link = self._pool
        keeper = self._pool.keeper
        if keeper is None:
            return
        membership = node.membership
        mastership = self._mastership
        if membership.clustered and not membership.is_master:
            link.stuck_segments.update((), monotonic_seconds())
            await link.refresh()
            view = membership.view
            if view is not None and view.master != membership.name and view.served_life:
                keeper.forget_doubt()  # the heartbeats have told that master of it, which has purged
            return  # only the master manages the tier
        meta = node.view(META_ID)
        instance = meta.instance if meta is not None and meta.pid is not None else None
        # Without a MetaService, ``sleep(0)`` stands in for the query and makes ``pool`` None.
        pool, _ = await asyncio.gather(
            keeper.fetch_pool() if instance is not None else asyncio.sleep(0), link.refresh()
        )
        if keeper is not link.keeper:
            return  # a reload replaced it
        clean = link.clean_stop_instance is not None and link.clean_stop_instance == self._meta_instance
        status = link.status
        gate = status.gate if status is not None else None
        remote = mastership.remote_clients
        direct = membership.clustered and mastership.clients.plan is not None
        if pool is not None and node.plan is not None:
            recovering = keeper.view.phase == "recovering" or instance != self._meta_instance
            self._ranks.sample(node.plan, pool, recovering=recovering)
        meta_problem = "this node has no MetaService"
        if meta is not None:
            meta_problem = state_sentence("the MetaService", meta.state, meta.reason)
        await keeper.step(
            TierInputs(
                now_seconds=monotonic_seconds(),
                instance=instance,
                meta_up=meta is not None and meta.state is UnitState.READY,
                meta_problem=meta_problem,
                pool=pool,
                endpoint_mode=status.mode if status else None,
                endpoint_admission=status.admission if status else None,
                has_quiesced=keeper.has_quiesced,
                clean_stop=clean,
                handed_over=remote.handed_over,
                first_start=remote.first_start,
                many_nodes=direct or (membership.clustered and link.endpoint is not None),
                survivors_missing=mastership.survivors_missing + remote.survivors_missing(),
                joined_ranks=self._joined_ranks(),
                inherited=direct and remote.inherited,
                survivors_seconds=DEADLINE_SECONDS if direct else SURVIVORS_SECONDS,
                clients_alive=self._clients_may_be_alive(),
                endpoint_is_due=link.endpoint is not None and (status is None or not status.reachable),
                passes_outdated_lists=status is not None and gate is None,
                doubt=gate.doubt if gate is not None else "",
                replaying=gate.replaying if gate is not None else 0,
                replayed_keys=gate.replayed_keys if gate is not None else 0,
                orphaned_ranks=_orphaned_ranks(pool, gate),
                why_purge=self._why_purge(),
                keys_to_purge=keeper.removal.keys_left,
            )
        )
        if pool is not None and gate is not None and gate.on:
            keeper.drop_orphaned_segments(pool)
        self._follow_lost_segments(pool, gate, is_serving=keeper.view.phase == "serving")
        if keeper.is_busy:
            node.supervisor.excuse_probes(META_ID, BUSY_SECONDS)
        if direct or not self.endpoint_is_open:
            if keeper.view.phase == "recovering":
                membership.send_heartbeats()
            elif not direct:  # it may just have opened, which the peers are waiting for
                await link.refresh()
                if self.endpoint_is_open:
                    node.supervisor.wake()
        # Set last, and kept while no MetaService runs: ``clean`` and ``recovering`` above need the previous instance.
        if instance is not None:
            self._meta_instance = instance


def _orphaned_ranks(pool: PoolState | None, gate: GateStatus | None) -> tuple[int, ...]:
    if pool is None or gate is None or gate.ranks is None:
        return ()
    # A gate that is off may not understand the registrations of this MemCache.
    return tuple(ranks_with_orphaned_keys(pool, gate.ranks, sees_all_links=gate.on))
