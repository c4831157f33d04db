"""Chooses how many changes of a provider's list the MetaService sends at once.

With MemCache's own 8, the lists of a large pool fall behind. But a provider with SSDs writes all added blocks of a request
before it answers, and only the reuse gate keeps their memory from the next writer if that outlasts the MetaService's lease.
"""

from kvtierd.mmc_conf.render import BATCH_LIMIT_KEY
from kvtierd.plan.memcache.crash_purge import why_no_gate
from kvtierd.settings import Settings

BATCH_LIMIT = 1024  # MemCache's maximum


def has_ssds(settings: Settings) -> bool:
    """Returns whether this node's providers may have SSDs, by [pool] ssd or by MemCache's own keys."""
    return bool(settings.pool.ssd) or "ubsio.disk.path" in settings.meta.local_conf


def raises_batch_limit(settings: Settings, *memcache_versions: str) -> bool:
    """Returns whether kvtierd writes ``BATCH_LIMIT``: with the gate, without SSDs, and unless the operator has chosen."""
    has_gate = why_no_gate(settings, *memcache_versions) is None
    return has_gate and not has_ssds(settings) and BATCH_LIMIT_KEY not in settings.meta.conf
