"""Without an endpoint, a provider starts only after all clients have unmapped the ranks that it may be given."""

from __future__ import annotations

import asyncio
import urllib.parse
from collections.abc import Mapping

from kvtierd.errors import KvtierError, UnitError
from kvtierd.http_get import TlsFiles, tls_context
from kvtierd.memcache.release_ranks import release_free_ranks
from kvtierd.mmc_conf.keyspec import V1_3
from kvtierd.mmc_conf.versions import resolve_version
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.units.views import UnitView

RETRY_SECONDS = 1.0


class RankRelease:
    """A start condition. One release serves the units that were down when it began, until the pool changes."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._task: asyncio.Task[None] | None = None
        self._pool: object = None
        self._runs: set[tuple[str, str | None]] = set()
        self._error = ""

    def why_wait(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        """Why the unit may not start yet; begins a release if one is due."""
        node, plan = self._node, self._node.plan
        if plan is None or not _needs_release(node, plan, spec):
            return None
        if not (ranks := node.mastership.meta_service().ranks):
            return None
        if self._task is None or self._task.done():
            pool = node.recovery.generation, {rank.rank for rank in ranks.values() if rank.memory_bytes}
            run = spec.id, views[spec.id].instance
            if pool == self._pool and run in self._runs and not self._error:
                return None
            self._pool, self._runs = pool, {run, *((v.id, v.instance) for v in views.values() if not v.pid)}
            self._task = asyncio.create_task(self._release(plan))
        return f"waits until the pool's clients have released unused ranks{self._error}"

    async def _release(self, plan: NodePlan) -> None:
        error = await _try_release(plan)
        self._error = error and f" ({error})"
        if error:
            await asyncio.sleep(RETRY_SECONDS)


async def release_before_attach(node: Node, spec: UnitSpec) -> None:
    """Releases unused ranks before a running engine joins the pool again. Raises ``UnitError``."""
    plan = node.plan
    if plan is not None and _needs_release(node, plan, spec) and (error := await _try_release(plan)):
        raise UnitError(
            f"the pool's clients could not be told to release the former memory of {spec.id}",
            why=error,
            hint="try again when kvtierctl status shows the MetaService as ready",
            code="engine.l3-busy",
        )


def _needs_release(node: Node, plan: NodePlan, spec: UnitSpec) -> bool:
    provider = spec.kind == "pool" or (spec.uses_pool and plan.pool.placement == "engine")
    # Before 1.3 the config store has another protocol, and no message that releases a rank.
    known_store = resolve_version(plan.memcache_version, assume=str(V1_3)) >= V1_3
    return provider and known_store and node.endpoint is None and plan.meta is not None


async def _try_release(plan: NodePlan) -> str:
    """Has the pool's clients unmap all unused ranks. Returns why that failed, or an empty string."""
    assert plan.meta is not None
    url = plan.meta.client_config_store_url
    address, files = urllib.parse.urlsplit(url), plan.tls
    host = plan.direct.addresses[plan.direct.master] if plan.direct else address.hostname
    try:
        tls = tls_context(url, TlsFiles(files.ca, files.cert, files.key, "")) if files else None
        if tls is not None:
            tls.check_hostname = False  # any node of the cluster's CA may be the master
        await release_free_ranks(host or "", address.port or 0, plan.pool.world_size, tls)
    except (OSError, KvtierError) as error:
        return f"the config store at {host}: {str(error) or 'no answer'}"
    return ""
