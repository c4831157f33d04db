"""The I/O around ``kvtierd.pool.leases``: samples the pool, and tells the engines their lease."""

import asyncio
import contextlib
import math
import os
from collections.abc import Callable, Iterable
from pathlib import Path

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.files import is_file_up_to_date, write_even_if_full
from kvtierd.base.tasks import Job, suppress_and_log
from kvtierd.cluster.leadership import PoolRank
from kvtierd.errors import StateError
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.model import NodePlan
from kvtierd.plan.pool.lease import LEASE_FILE_NAME, LeaseTerms, planned_lease_seconds
from kvtierd.plan.units import META_ID
from kvtierd.pool.failover.direct import pool_ranks
from kvtierd.pool.leases import RegrantWatch, ServingPool
from kvtierd.pool.link import PoolLink

_MINUTE_SECONDS = 60
_SILENT_SECONDS = 30.0  # after which the endpoints give up a host that is cut off
_RESERVED_BYTES = 256  # so that later terms fit in place on a full disk


class LeaseWatch:
    """Keeps ``PoolLink.leases`` up to date, and the file of each engine that times its copies.

    Args:
        last_snapshot: On the master, it has the MetaService's figures.
    """

    def __init__(self, node: Node, pool: PoolLink, last_snapshot: Callable[[], Snapshot | None]) -> None:
        self._node = node
        self._pool = pool
        self._last_snapshot = last_snapshot
        self._regrants = RegrantWatch()
        self._touching = Job("confirm the leases")

    def run_round(self, plan: NodePlan) -> None:
        """Samples the pool, writes the files whose terms have changed, and touches the others."""
        node = self._node
        link = self._pool
        now = monotonic_seconds()
        lease_seconds = planned_lease_seconds(node.settings, plan.memcache_version)
        if node.membership.is_clustered and not node.membership.is_master:
            link.keeps_unfinished_saves = False
            pool = self._sample_as_follower(lease_seconds)
        else:
            pool = self._sample_as_master(lease_seconds, now)
        is_cut_off = link.endpoint is not None and (link.status is None or not link.status.reachable)
        if pool is None or is_cut_off:
            pool = None
        else:
            peers = frozenset(node.membership.peer_facts(_SILENT_SECONDS))
            pool = pool._replace(has_lost_leases=link.saves_paused, answering_peers=peers)
        link.leases.update(pool, lease_seconds, now, unix_seconds())
        if link.leases.terms is not None:
            self._tell_engines(plan, link.leases.terms)

    def _sample_as_follower(self, own_lease_seconds: float) -> ServingPool | None:
        membership = self._node.membership
        view = membership.view
        if view is None or view.master != membership.master or not view.served_life:
            return None
        if view.tier_state == "down":
            return None
        return ServingPool(
            instance=f"{view.epoch} {view.served_life}",
            # The master's counts while a change spreads. One of the previous release does not say it.
            lease_seconds=view.lease_seconds or own_lease_seconds,
            providers=_list_providers(view.pool_ranks),
            keeps_unfinished_saves=view.keeps_unfinished_saves,
        )

    def _sample_as_master(self, lease_seconds: float, now: float) -> ServingPool | None:
        """Also decides whether the master vouches for the memory of unfinished saves."""
        link = self._pool
        controller = link.controller
        if controller is None:
            return None
        instance = self._node.supervisor.instance(META_ID)
        is_serving = controller.view.phase == "serving" and controller.view.state != "down"
        pool = None
        if is_serving and instance is not None and controller.pool is not None:
            pool = ServingPool(instance, lease_seconds, _list_providers(pool_ranks(controller.pool)))
        is_purging = bool(controller.doubt) or controller.removal.keys_left is not None
        self._regrants.update(
            pool,
            now,
            has_gate=link.status is not None and link.status.gate.on,
            purged_at=now if is_purging else controller.purged_seconds or -math.inf,
            turnover_per_minute=_estimate_turnover(self._last_snapshot()),
        )
        link.keeps_unfinished_saves = self._regrants.keeps_unfinished_saves(now)
        return pool and pool._replace(keeps_unfinished_saves=link.keeps_unfinished_saves)

    def _tell_engines(self, plan: NodePlan, terms: LeaseTerms) -> None:
        """After a failure, the next round tries again."""
        node = self._node
        content = terms.format().encode().ljust(_RESERVED_BYTES)
        unchanged: list[Path] = []
        for planned in plan.units:
            spec = node.supervisor.running_spec(planned)
            if spec.copy_timer is None and planned.copy_timer is None:
                continue
            node.guards.track(spec)
            path = node.state_dir / "engines" / spec.name / LEASE_FILE_NAME
            if is_file_up_to_date(path, content, mode=0o644):
                unchanged.append(path)
            elif path.parent.is_dir():
                with suppress_and_log(f"tell {spec.id} its lease", StateError):
                    write_even_if_full(path, content, mode=0o644)
        if unchanged:
            # In a thread: a disk that hangs must not hang the daemon's loop.
            self._touching.start(asyncio.to_thread, _touch, unchanged, unix_seconds())


def _touch(paths: Iterable[Path], at_unix_seconds: float) -> None:
    """An engine whose file is not touched falls back to the usual lease."""
    for path in paths:
        with contextlib.suppress(OSError):
            os.utime(path, (at_unix_seconds, at_unix_seconds), follow_symlinks=False)


def _list_providers(ranks: Iterable[PoolRank]) -> frozenset[int]:
    return frozenset(rank.rank for rank in ranks if rank.active and rank.memory_bytes)


def _estimate_turnover(snapshot: Snapshot | None) -> float | None:
    """Returns the share of the pool's memory that saves have asked for in the last minute; ``None`` if unknown."""
    figures = snapshot.pool if snapshot else None
    minute = figures.windows.get(_MINUTE_SECONDS) if figures else None
    if figures is None or minute is None or minute.allocations is None or not figures.capacity_bytes:
        return None
    return minute.allocations * (figures.mean_value_bytes or 0.0) / figures.capacity_bytes
