"""Without an endpoint: has clients unmap a rank before a new provider gets it, and reports those that were away."""

from __future__ import annotations

import asyncio
import urllib.parse
from collections.abc import Collection, Mapping

from kvtierd.base.http import TlsFiles, tls_context
from kvtierd.base.tasks import Background, Job
from kvtierd.errors import KvtierError, UnitError
from kvtierd.memcache.answers import ACTIVE, PROXY
from kvtierd.memcache.health import PoolState, unknown_roles
from kvtierd.memcache.release_ranks import release_free_ranks
from kvtierd.mmc_conf.keyspec import V1_3
from kvtierd.mmc_conf.versions import resolve_version
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.keeper import TierKeeper
from kvtierd.pool.link import PoolLink
from kvtierd.units.views import UnitView

RETRY_SECONDS = 1.0
# Must be at least ``STEADY_SECONDS`` of ``pool.monitor``.
VACANT_SECONDS = 2.0  # between two samples of the master
STALE = (
    "the client with rank {} was cut off while a process that brings memory joined the pool, and may read and write wrong"
    " bytes: restart that process (a pool holder, usually) or the engines that were cut off, then run kvtierctl purge"
)


class RankRelease:
    """Holds back the start of a provider until the pool's clients have released the unused ranks.

    All units that are down when a release begins may start after it. Another release is needed once the pool's providers
    have changed.
    """

    def __init__(self, node: Node, pool: PoolLink, mastership: Mastership) -> None:
        self._node = node
        self._pool = pool
        self._mastership = mastership
        self._job = Job("release ranks")
        self._released_for: object = None
        self._runs: set[tuple[str, str | None]] = set()
        self._error = ""

    def why_wait(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        """Returns why the unit may not start yet, and starts to release unused ranks if that is due."""
        plan = self._node.plan
        if plan is None or not _needs_release(self._pool, plan, spec):
            return None
        if not (ranks := self._mastership.meta_service().ranks):
            return None
        if not self._job.busy:
            pool = self._pool.recovery.generation, {rank.rank for rank in ranks.values() if rank.memory_bytes}
            run = spec.id, views[spec.id].instance
            if pool == self._released_for and run in self._runs and not self._error:
                return None
            self._released_for = pool
            self._runs = {run, *((v.id, v.instance) for v in views.values() if not v.pid)}
            self._job.start(self._release, plan)
        return f"waits until the pool's clients have released unused ranks{self._error}"

    async def _release(self, plan: NodePlan) -> None:
        # The master's RankWatch must see a rank vacant, or it would not notice that its provider is a new one.
        error, _ = await asyncio.gather(_try_release(plan), asyncio.sleep(VACANT_SECONDS))
        self._error = f" ({error})" if error else ""
        if error:
            await asyncio.sleep(RETRY_SECONDS)


class RankWatch:
    """Follows the ranks on the master, for what the start condition cannot reach: foreign providers and absent clients."""

    def __init__(self, node: Node, pool: PoolLink) -> None:
        self._node = node
        self._pool = pool
        self._present: set[int] = set()
        self._unknown: set[int] = set()
        self._ever_present: set[int] = set()
        self._providers: set[int] = set()  # all that were seen
        self._missed_a_provider: set[int] = set()
        self._unconnected_links = 0
        self._released_for: set[int] | None = None  # the ranks that were present
        self._job = Job("release vacant ranks")
        self._purges = Background()

    def sample(self, plan: NodePlan, pool: PoolState, *, recovering: bool) -> None:
        """Records the state of the pool.

        ``recovering`` means that a MetaService's survivors are reconnecting, during which no new client is started.
        """
        if not _is_direct(self._pool, plan):
            return
        cluster = pool.cluster
        providers = {s.rank for s in pool.segments if s.rank is not None and s.total_bytes}
        active = [rank for rank in cluster.ranks if rank.state == ACTIVE]
        present = {rank.rank for rank in active if rank.role == PROXY or rank.rank in providers}
        # Only a rank that comes back can lose its role report; one that is being released lacks it for a moment.
        unknown = set(unknown_roles(cluster))
        lost_role = unknown & self._unknown  # in two samples in a row
        self._unknown = unknown
        present |= lost_role
        arrived = present - self._present
        new_providers = arrived & providers
        if new_providers and not recovering:
            # Ranks that were away when a provider joined may still map the memory of its rank's last owner.
            absent = self._ever_present - self._present
            self._missed_a_provider |= absent - new_providers
        # The store connects a newcomer with all providers at once, but not a rank that comes back.
        came_back = recovering or cluster.unconnected_links - self._unconnected_links > len(providers)
        stale = self._missed_a_provider & (arrived if came_back else lost_role)
        self._missed_a_provider -= arrived
        self._present = present
        self._unconnected_links = cluster.unconnected_links
        self._ever_present |= present
        self._providers |= providers
        if stale and (keeper := self._pool.keeper) is not None:
            self._node.events.add("error", "tier.stale-ranks", STALE.format(", ".join(map(str, stale))))
            self._purges.start("purge after stale ranks", self._purge(keeper))
        vacant = self._providers - {rank.rank for rank in cluster.ranks}
        if recovering:
            self._released_for = None
        elif vacant and present != self._released_for:
            # Does nothing while a release runs; a later sample then asks again.
            self._job.start(self._release, plan, vacant, present)

    async def _release(self, plan: NodePlan, vacant: set[int], present: set[int]) -> None:
        self._released_for = None if await _try_release(plan, vacant) else present

    async def _purge(self, keeper: TierKeeper) -> None:
        try:
            await keeper.purge()
            self._node.events.add("warning", "tier.purged", "the pool was emptied of possibly wrong bytes")
        except KvtierError as error:
            self._node.events.add("error", "tier.purge-failed", str(error))


async def release_before_attach(pool: PoolLink, plan: NodePlan, spec: UnitSpec) -> None:
    """Releases unused ranks before a running engine joins the pool again. Raises ``UnitError``."""
    if _needs_release(pool, plan, spec) and (error := await _try_release(plan)):
        raise UnitError(
            f"the pool's clients could not be told to release the former memory of {spec.id}",
            why=error,
            hint="try again when kvtierctl status shows the MetaService as ready",
            code="engine.l3-busy",
        )


def _needs_release(pool: PoolLink, plan: NodePlan, spec: UnitSpec) -> bool:
    return plan.pool.is_provider(spec) and _is_direct(pool, plan)


def _is_direct(pool: PoolLink, plan: NodePlan) -> bool:
    # Before 1.3 the config store has another protocol, and no message that releases a rank.
    known_store = resolve_version(plan.memcache_version, assume=str(V1_3)) >= V1_3
    return known_store and pool.endpoint is None and plan.meta is not None


async def _try_release(plan: NodePlan, only: Collection[int] = ()) -> str:
    """Has the pool's clients unmap all unused ranks. Returns why that failed, or an empty string."""
    # Every path to this function has passed ``_is_direct``, which checks it.
    assert plan.meta is not None
    url = plan.meta.client_config_store_url
    address = urllib.parse.urlsplit(url)
    files = plan.tls
    host = plan.direct.addresses[plan.direct.master] if plan.direct else address.hostname
    try:
        tls = tls_context(url, TlsFiles(files.ca, files.cert, files.key, "")) if files else None
        if tls is not None:
            tls.check_hostname = False  # any node of the cluster's CA may be the master
        await release_free_ranks(host or "", address.port or 0, plan.pool.world_size, tls, only)
    except (OSError, KvtierError) as error:
        return f"the config store at {host}: {str(error) or 'no answer'}"
    return ""
