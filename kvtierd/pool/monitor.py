"""Samples the MetaService, the endpoint and the peers' facts, and passes them to the pool controller."""

import asyncio

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.problems import Problem
from kvtierd.base.tasks import next_tick
from kvtierd.base.wording import state_sentence
from kvtierd.memcache.health import PoolState, ranks_with_orphaned_keys, ranks_without_provider
from kvtierd.node.state import Node
from kvtierd.plan.changes.upgrade import upgrade_notes
from kvtierd.plan.pool.resize import pending_notes
from kvtierd.plan.units import META_ID
from kvtierd.pool.client_recovery import RECONNECT_DEADLINE_SECONDS
from kvtierd.pool.endpoint_status import GateStatus
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.link import PoolLink
from kvtierd.pool.rank_release import RankWatch
from kvtierd.pool.state_machine import SURVIVORS_SECONDS, PoolInputs
from kvtierd.units.unit_state import UnitState

STEADY_SECONDS = 2.0  # between two samples in steady state
BUSY_SECONDS = 5.0  # longer than the time until the next sample


class PoolMonitor:
    """Drives the pool controller on the master; on other nodes it only refreshes the endpoint's status."""

    def __init__(self, node: Node, pool: PoolLink, mastership: Mastership) -> None:
        self._node = node
        self._pool = pool
        self._mastership = mastership
        self._meta_instance: str | None = None
        self._next_seconds = 0.0
        self._rank_watch = RankWatch(node, pool)

    @property
    def is_healthy(self) -> bool:
        """Whether the pool, if any, and the local endpoint accept clients."""
        return not self._pool.is_unready and self.is_endpoint_open

    @property
    def is_endpoint_open(self) -> bool:
        """Whether the local endpoint admits all clients and requests; true outside a cluster or without an answer."""
        return (
            not self._node.membership.is_clustered or self._pool.status is None or self._pool.status.is_open
        )

    async def run_round(self, *, steady: bool) -> None:
        """Samples the pool and steps its controller; with ``steady``, only every ``STEADY_SECONDS``.

        A round can open or close the endpoint, start a purge, release vacant ranks, unmount lost segments or queue a
        restart of the MetaService. A follower refreshes the endpoint's status instead.
        """
        if steady and monotonic_seconds() < self._next_seconds:
            return
        self._next_seconds = next_tick(monotonic_seconds(), STEADY_SECONDS)
        await self._sample_and_step()

    def problems(self) -> list[Problem]:
        return self._pool.problems(self._node.supervisor.views())

    def notes(self) -> list[str]:
        """Describes what is pending of a resize or an upgrade, and adds the pool's own notes."""
        if (plan := self._node.plan) is None:
            return []
        return [
            *pending_notes(plan.pool),
            *upgrade_notes(plan, self._node.supervisor.running_digests()),
            *self._pool.notes(),
        ]

    def cancel(self) -> None:
        self._pool.drains.cancel()

    async def close(self) -> None:
        await self._pool.close()

    def _may_have_live_clients(self) -> bool:
        """Returns whether a local pool holder or engine is running now; always true in a cluster or without an
        endpoint.
        """
        if self._pool.endpoint is None or self._node.membership.is_clustered:
            return True  # there may be clients on other nodes, which only the MetaService knows
        return any(view.kind in {"pool", "engine"} and view.pid for view in self._node.supervisor.views())

    def _joined_ranks(self) -> frozenset[int]:
        """Returns the ranks that are linked through any node's endpoint, and the ranks of the peers' started units."""
        ranks = set(self._pool.status.linked_ranks if self._pool.status is not None else ())
        for facts in self._node.membership.peer_facts(self._node.settings.policy.stale).values():
            ranks.update(facts.linked_ranks)
            ranks.update(own.rank for own in facts.ranks)
        return frozenset(ranks)

    def _why_crash_purges(self) -> str | None:
        """Returns why the blocks cannot be kept after a crash; ``None`` if the reuse gate vouches for them."""
        if why := self._pool.why_crash_purges() or self._mastership.remote_clients.why_crash_purges():
            return why
        status = self._pool.status
        if status is None:
            return "the endpoint does not answer"
        return None if status.gate.on else "the endpoint's reuse gate is off"

    def _update_stuck_segments(
        self, pool: PoolState | None, gate: GateStatus | None, *, is_serving: bool
    ) -> None:
        """Tells ``StuckSegments`` which segments have no provider, which may queue a restart of the MetaService.

        None count unless the pool is serving and the gate is on.
        """
        # Only a gate that is on sees every provider's link.
        if not is_serving or gate is None or not gate.on:
            self._pool.stuck_segments.update((), monotonic_seconds())
        elif pool is not None:
            self._pool.stuck_segments.update(ranks_without_provider(pool, gate.ranks), monotonic_seconds())

    async def _sample_and_step(self) -> None:
        """Queries the MetaService and the endpoint, and steps the controller, if there is one.

        Also releases vacant ranks, unmounts lost segments, may queue a restart of the MetaService, excuses a busy
        MetaService from probes, and sends heartbeats during a recovery.

        A follower only refreshes the endpoint's status, and forgets its doubt once the master has opened the pool.
        """
        node = self._node
        link = self._pool
        controller = self._pool.controller
        if controller is None:
            return
        membership = node.membership
        mastership = self._mastership
        if membership.is_clustered and not membership.is_master:
            link.stuck_segments.update((), monotonic_seconds())
            await link.refresh()
            view = membership.view
            if view is not None and view.master != membership.name and view.served_life:
                controller.forget_doubt()  # the heartbeats have told that master of it, which has purged
            return  # only the master manages the pool
        meta = node.view(META_ID)
        instance = meta.instance if meta is not None and meta.pid is not None else None
        # Without a MetaService, ``sleep(0)`` stands in for the query and makes ``pool`` None.
        pool, _ = await asyncio.gather(
            controller.fetch_pool() if instance is not None else asyncio.sleep(0), link.refresh()
        )
        if controller is not link.controller:
            return  # a reload replaced it
        clean = link.clean_stop_instance is not None and link.clean_stop_instance == self._meta_instance
        status = link.status
        gate = status.gate if status is not None else None
        remote = mastership.remote_clients
        direct = membership.is_clustered and mastership.clients.plan is not None
        if pool is not None and node.plan is not None:
            recovering = controller.view.phase == "recovering" or instance != self._meta_instance
            self._rank_watch.update(node.plan, pool, recovering=recovering)
        meta_problem = "this node has no MetaService"
        if meta is not None:
            meta_problem = state_sentence("the MetaService", meta.state, meta.reason)
        await controller.step(
            PoolInputs(
                now_seconds=monotonic_seconds(),
                instance=instance,
                meta_up=meta is not None and meta.state is UnitState.READY,
                meta_problem=meta_problem,
                pool=pool,
                endpoint_mode=status.mode if status else None,
                endpoint_admission=status.admission if status else None,
                has_quiesced=controller.has_quiesced,
                clean_stop=clean,
                handed_over=remote.was_clean_switchover,
                first_start=remote.is_first_start,
                many_nodes=direct or (membership.is_clustered and link.endpoint is not None),
                survivors_missing=mastership.survivors_missing + remote.count_missing_survivors(),
                joined_ranks=self._joined_ranks(),
                inherited=direct and remote.may_have_earlier_master,
                survivors_seconds=RECONNECT_DEADLINE_SECONDS if direct else SURVIVORS_SECONDS,
                clients_alive=self._may_have_live_clients(),
                endpoint_is_due=link.endpoint is not None and (status is None or not status.reachable),
                doubt=gate.doubt_reason if gate is not None else "",
                replaying=gate.replaying if gate is not None else 0,
                replayed_keys=gate.replayed_keys if gate is not None else 0,
                orphaned_ranks=_orphaned_ranks(pool, gate),
                why_purge=self._why_crash_purges(),
                keys_to_purge=controller.removal.keys_left,
            )
        )
        if pool is not None and gate is not None and gate.on:
            controller.drop_orphaned_segments(pool)
        self._update_stuck_segments(pool, gate, is_serving=controller.view.phase == "serving")
        if controller.is_busy:
            node.supervisor.excuse_probes(META_ID, BUSY_SECONDS)
        if direct or not self.is_endpoint_open:
            if controller.view.phase == "recovering":
                membership.send_heartbeats()
            elif not direct:  # it may just have opened, which the peers are waiting for
                await link.refresh()
                if self.is_endpoint_open:
                    node.supervisor.wake()
        # Set last, and kept while no MetaService runs: ``clean`` and ``recovering`` above need the previous instance.
        if instance is not None:
            self._meta_instance = instance


def _orphaned_ranks(pool: PoolState | None, gate: GateStatus | None) -> tuple[int, ...]:
    """Returns the ranks that have no provider but may have keys in the MetaService; empty if unknown."""
    if pool is None or gate is None:
        return ()
    # A gate that is off may not understand the registrations of this MemCache.
    return tuple(ranks_with_orphaned_keys(pool, gate.ranks, sees_all_links=gate.on))
