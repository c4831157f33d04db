"""Samples the MetaService, the endpoint and the peers' facts, and passes them to the tier keeper."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any

from kvtierd.pool.clients.recovery import DEADLINE_SECONDS
from kvtierd.endpoint.status import admits_all_clients
from kvtierd.errors import KvtierError
from kvtierd.pool.failover.remote_clients import missing_survivors
from kvtierd.pool.rank_release import RankWatch
from kvtierd.node.state import Node
from kvtierd.plan.units import META_ID
from kvtierd.base.tasks import next_tick
from kvtierd.pool.machine import SURVIVORS_SECONDS, TierInputs

STEADY_SECONDS = 2.0  # between two samples in steady state


class TierMonitor:
    """Drives the tier keeper on the master; on other nodes it only refreshes the endpoint's status."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._meta_instance: str | None = None
        self._next_seconds = 0.0
        self._ranks = RankWatch(node)

    @property
    def healthy(self) -> bool:
        """The pool accepts clients, and so does the local endpoint."""
        node = self._node
        no_tier = node.keeper is None and node.master_tier is None
        return (no_tier or node.tier.state == "joinable") and self.endpoint_is_open

    @property
    def endpoint_is_open(self) -> bool:
        """In a cluster: the local endpoint admits all clients and requests. No answer counts as open."""
        endpoint = self._node.endpoint_status
        return not self._node.mastership.clustered or endpoint is None or admits_all_clients(endpoint)

    async def round(self, *, steady: bool) -> None:
        """Takes a sample: in every round, or less often in steady state."""
        if steady and time.monotonic() < self._next_seconds:
            return
        self._next_seconds = next_tick(time.monotonic(), STEADY_SECONDS)
        await self._sample()

    async def _sample(self) -> None:
        node, keeper = self._node, self._node.keeper
        if keeper is None:
            return
        mastership = node.mastership
        if mastership.clustered and not mastership.is_master:
            node.endpoint_status = await self._endpoint_status()
            return  # only the master manages the tier
        meta = node.view(META_ID)
        instance = meta.instance if meta is not None and meta.pid is not None else None
        pool, node.endpoint_status = await asyncio.gather(
            keeper.fetch_pool() if instance is not None else asyncio.sleep(0), self._endpoint_status()
        )
        if keeper is not node.keeper:
            return  # a reload replaced it
        clean = node.clean_stop_instance is not None and node.clean_stop_instance == self._meta_instance
        status = node.endpoint_status
        remote = mastership.remote_clients
        direct = mastership.clustered and mastership.clients.plan is not None
        if pool is not None and node.plan is not None:
            recovering = keeper.view.phase == "recovering" or instance != self._meta_instance
            self._ranks.sample(node.plan, pool, recovering=recovering)
        await keeper.step(
            TierInputs(
                now_seconds=time.monotonic(),
                instance=instance,
                meta_up=meta is not None and meta.state == "ready",
                meta_problem=f"the MetaService is {meta.state}: {meta.reason}"
                if meta
                else "no MetaService here",
                pool=pool,
                endpoint_mode=str(status["mode"]) if status else None,
                endpoint_admission=str(status["admission"]) if status else None,
                clean_stop=clean,
                handed_over=remote.handed_over,
                first_start=remote.first_start,
                many_nodes=direct or (mastership.clustered and node.endpoint is not None),
                survivors_missing=missing_survivors(status)
                + remote.survivors_missing()
                + mastership.clients.missing,
                inherited=direct and remote.inherited,
                survivors_seconds=DEADLINE_SECONDS if direct else SURVIVORS_SECONDS,
                # Without the endpoint, clients of other nodes may be there that only the MetaService knows.
                clients_alive=node.endpoint is None
                or mastership.clustered
                or any(v.kind in {"pool", "engine"} and v.pid for v in node.supervisor.views()),
            )
        )
        if direct or not self.endpoint_is_open:
            if keeper.view.phase == "recovering":
                remote.send_heartbeats()
            elif not direct:  # it may just have opened, which the peers are waiting for
                node.endpoint_status = await self._endpoint_status()
                if self.endpoint_is_open:
                    node.supervisor.wake()
        if instance is not None:
            self._meta_instance = instance

    async def _endpoint_status(self) -> Mapping[str, Any] | None:
        if self._node.endpoint is None:
            return None
        try:
            return await self._node.endpoint.status()
        except KvtierError:
            return None
