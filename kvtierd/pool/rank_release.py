"""Without an endpoint: has clients unmap a rank before a new provider gets it, and reports those that were away."""

import asyncio
import urllib.parse
from collections.abc import Collection, Mapping

from kvtierd.base.http import TlsFiles, tls_context
from kvtierd.base.tasks import BackgroundTasks, Job
from kvtierd.errors import KvtierError, UnitError
from kvtierd.memcache.health import PoolState, ranks_with_unknown_role
from kvtierd.memcache.release_ranks import release_free_ranks
from kvtierd.memcache.rest_replies import ACTIVE, PROXY
from kvtierd.mmc_conf.keyspec import V1_3
from kvtierd.mmc_conf.versions import resolve_version
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.pool.controller import PoolController
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.link import PoolLink
from kvtierd.units.views import UnitView

RETRY_SECONDS = 1.0
# Must be at least ``STEADY_SECONDS`` of ``pool.monitor``.
VACANT_SECONDS = 2.0  # between two samples of the master
STALE_RANK_MESSAGE = (
    "the client with rank {} was cut off while a process that brings memory joined the pool, and may read and write wrong"
    " bytes: restart that process (a pool holder, usually) or the engines that were cut off, then run kvtierctl purge"
)


class RankRelease:
    """Defers the start of a provider until the pool's clients have released the unused ranks.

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

    def release_before_start(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        """Starts to release unused ranks if that is due, and returns why the unit may not start yet, or ``None``.

        Only a provider without an endpoint waits, and only if the pool has known ranks.
        """
        plan = self._node.plan
        if plan is None or not _needs_release(self._pool, plan, spec):
            return None
        if not (ranks := self._mastership.meta_service_state().ranks):
            return None
        if not self._job.busy:
            pool = self._pool.recovery.generation, {rank.rank for rank in ranks.values() if rank.memory_bytes}
            run = spec.id, views[spec.id].instance
            if pool == self._released_for and run in self._runs and not self._error:
                return None
            self._released_for = pool
            self._runs = {run, *((v.id, v.instance) for v in views.values() if not v.pid)}
            self._job.start(self._release_unused_ranks, plan)
        return f"waits until the pool's clients have released unused ranks{self._error}"

    async def _release_unused_ranks(self, plan: NodePlan) -> None:
        """Has the clients unmap all unused ranks, and records any error. Takes at least ``VACANT_SECONDS``."""
        # The master's RankWatch must see a rank vacant, or it would not notice that its provider is a new one.
        error, _ = await asyncio.gather(_try_release(plan), asyncio.sleep(VACANT_SECONDS))
        self._error = f" ({error})" if error else ""
        if error:
            await asyncio.sleep(RETRY_SECONDS)


class RankWatch:
    """Follows the ranks on the master, for what ``RankRelease`` cannot reach: foreign providers and absent clients."""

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
        self._purges = BackgroundTasks()

    def update(self, plan: NodePlan, pool: PoolState, *, recovering: bool) -> None:
        """Records the ranks of a pool without an endpoint, releases vacant ranks, and purges if a stale client is back.

        ``recovering`` means that a MetaService's survivors are reconnecting, during which no new client is started.
        """
        if not _uses_direct_release(self._pool, plan):
            return
        cluster = pool.cluster
        providers = {s.rank for s in pool.segments if s.rank is not None and s.total_bytes}
        active = [rank for rank in cluster.ranks if rank.state == ACTIVE]
        present = {rank.rank for rank in active if rank.role == PROXY or rank.rank in providers}
        # Only a rank that comes back can lose its role report; one that is being released lacks it for a moment.
        unknown = set(ranks_with_unknown_role(cluster))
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
        if stale and (controller := self._pool.controller) is not None:
            self._node.events.add(
                "error", "tier.stale-ranks", STALE_RANK_MESSAGE.format(", ".join(map(str, stale)))
            )
            self._purges.start("purge after stale ranks", self._purge_and_report(controller))
        vacant = self._providers - {rank.rank for rank in cluster.ranks}
        if recovering:
            self._released_for = None
        elif vacant and present != self._released_for:
            # Does nothing while a release runs; a later sample then asks again.
            self._job.start(self._release_vacant_ranks, plan, vacant, present)

    async def _release_vacant_ranks(self, plan: NodePlan, vacant: set[int], present: set[int]) -> None:
        """Has the clients unmap the ``vacant`` ranks, and on success records which ranks were ``present``."""
        self._released_for = None if await _try_release(plan, vacant) else present

    async def _purge_and_report(self, controller: PoolController) -> None:
        """Purges the pool, and adds an event for the success or the failure."""
        try:
            await controller.purge()
            self._node.events.add("warning", "tier.purged", "the pool was emptied of possibly wrong bytes")
        except KvtierError as error:
            self._node.events.add("error", "tier.purge-failed", str(error))


async def release_before_attach(pool: PoolLink, plan: NodePlan, spec: UnitSpec) -> None:
    """Releases unused ranks before a running engine joins the pool again. Raises ``UnitError``.

    Does nothing unless the engine provides memory and connects to MemCache 1.3 or later without an endpoint.
    """
    if _needs_release(pool, plan, spec) and (error := await _try_release(plan)):
        raise UnitError(
            f"the pool's clients could not be told to release the former memory of {spec.id}",
            why=error,
            hint="try again when kvtierctl status shows the MetaService as ready",
            code="engine.l3-busy",
        )


def _needs_release(pool: PoolLink, plan: NodePlan, spec: UnitSpec) -> bool:
    """Returns whether unused ranks must be released before this unit joins, as for a provider without an endpoint."""
    return plan.pool.is_provider(spec) and _uses_direct_release(pool, plan)


def _uses_direct_release(pool: PoolLink, plan: NodePlan) -> bool:
    """Returns whether clients connect without an endpoint, to a MemCache that can release ranks (1.3 or later)."""
    # Before 1.3 the config store has another protocol, and no message that releases a rank.
    known_store = resolve_version(plan.memcache_version, assume=str(V1_3)) >= V1_3
    return known_store and pool.endpoint is None and plan.meta is not None


async def _try_release(plan: NodePlan, only: Collection[int] = ()) -> str:
    """Has the pool's clients unmap the unused ranks among ``only``, or all if that is empty.

    Returns why that failed, or "".
    """
    # Every path to this function has passed ``_uses_direct_release``, which checks it.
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
