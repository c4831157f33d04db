"""The lease of a copy, and the file that tells it to an engine. See ``EnginePatch.times_copies``."""

import json
from typing import Final, NamedTuple

from kvtierd.mmc_conf.lookup import find_key_spec
from kvtierd.mmc_conf.render import LEASE_TTL
from kvtierd.mmc_conf.versions import resolve_version
from kvtierd.settings import Settings

LEASE_FILE_NAME: Final = "lease.json"
_UNSET_LEASE_SECONDS: Final = 10.0


class LeaseTerms(NamedTuple):
    """The file's content."""

    lease_seconds: float
    since_unix_seconds: float | None
    earlier_lease_seconds: float

    def format(self) -> str:
        return json.dumps(self._asdict())


def planned_lease_seconds(settings: Settings, memcache_version: str) -> float:
    """Returns ``[meta] lease_ttl``. With a MemCache that has no such key, it can only shorten the usual lease."""
    key = find_key_spec("meta", LEASE_TTL)
    is_ignored = bool(memcache_version) and not (key and key.is_known_in(resolve_version(memcache_version)))
    return min(settings.meta.lease_ttl, _UNSET_LEASE_SECONDS) if is_ignored else settings.meta.lease_ttl
