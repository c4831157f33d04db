"""The MetaService's HTTP interface: read-only, bounded, with a deadline on every call.

Quirks of memcache_hybrid 1.3.0: errors are answered with 200 and ``success: false``, HEAD with 405, and there is no
authentication, so that the service must listen on loopback only. See ``http_request`` for those of the transport.
Older releases answer 404 for routes that they lack; what those would tell is worked out from the segments.
"""

from http import HTTPStatus

from kvtierd.base.http import HttpError, TlsFiles, http_request
from kvtierd.errors import MemcacheError
from kvtierd.memcache.health import PoolState
from kvtierd.memcache.rest_replies import (
    Capacity,
    ClusterStatus,
    MetaHealth,
    Segment,
    capacity_from_segments,
    cluster_status_from_segments,
    parse_all_segments,
    parse_capacity,
    parse_cluster_status,
    parse_health,
    parse_keys,
    parse_segments,
)

_HINTS = {
    "http.url": "write metrics_url as http://HOST:PORT, or https:// with [meta] tls",
    "http.tls": "MemCache reads its certificate at its start only: kvtierctl restart meta after a renewal",
    "http.unreachable": "is it running, and is metrics_url in mmc-meta.conf this address?",
    "http.timeout": "it may be overloaded, stopped by a signal, or still closing",
    "http.answer": "is something else listening on the metrics port?",
}


class MetaClient:
    """A client for one MetaService. It need not be closed.

    Args:
        base_url: ``http://HOST:PORT``, the ``metrics_url`` of mmc-meta.conf.
        timeout_seconds: The limit of one call, from connecting to the last byte.
        tls: For ``https://``: the service asks for a certificate too.

    Every method raises ``MemcacheError``: ``memcache.unreachable`` when nothing listens, ``memcache.timeout``,
    ``memcache.refused`` when it reports an error, ``memcache.answer`` when the response is invalid,
    ``memcache.url`` when the address cannot work.
    """

    def __init__(self, base_url: str, *, timeout_seconds: float = 2.0, tls: TlsFiles | None = None) -> None:
        self._tls = tls
        self.base_url = base_url.rstrip("/")
        self._timeout_seconds = timeout_seconds

    async def health(self) -> MetaHealth:
        """Fetches and parses /health."""
        return parse_health(await self.get("/health"))

    async def capacity(self) -> Capacity:
        """Fetches the pool's size and use by medium, in bytes."""
        body = await self._get_if_offered("/api/v1/capacity/usage")
        return capacity_from_segments(await self.segments()) if body is None else parse_capacity(body)

    async def segments(self) -> tuple[Segment, ...]:
        """Fetches the capacity and usage of each rank's memory."""
        body = await self._get_if_offered("/api/v1/capacity/segment_remaining")
        return (
            parse_all_segments(await self.get("/get_all_segments")) if body is None else parse_segments(body)
        )

    async def cluster_status(self) -> ClusterStatus:
        """Fetches the pool's ranks, roles and pending links; before MemCache 1.3, only the providers."""
        body = await self._get_if_offered("/api/v1/mf/cluster_status?unstable=true")
        return (
            cluster_status_from_segments(await self.segments())
            if body is None
            else parse_cluster_status(body)
        )

    async def pool_state(self) -> PoolState:
        """Fetches capacity, segments and ranks, one after another (the service has no snapshot of all)."""
        return PoolState(
            capacity=await self.capacity(),
            segments=await self.segments(),
            cluster=await self.cluster_status(),
        )

    async def metrics_text(self) -> str:
        """Fetches the metrics in Prometheus text format."""
        return (await self.get("/metrics")).decode(errors="replace")

    async def keys(self) -> tuple[str, ...]:
        """Fetches all keys of the pool, in no order. For tests and small pools: a large pool exceeds the body limit."""
        return parse_keys(await self.get("/get_all_keys"))

    async def get(self, path: str) -> bytes:
        """Sends a GET request and returns the body. Raises ``MemcacheError``."""
        body = await self._get_if_offered(path)
        if body is None:
            raise self._status_error(path, HTTPStatus.NOT_FOUND)
        return body

    async def _get_if_offered(self, path: str) -> bytes | None:
        """Sends a GET request and returns the body, or ``None`` for status 404. Raises ``MemcacheError``."""
        try:
            # On a kept connection, since 1.3.0 never frees 1.1 KiB of each.
            answer = await http_request(
                self.base_url + path, timeout_seconds=self._timeout_seconds, tls=self._tls, keep=True
            )
        except HttpError as error:
            raise MemcacheError(
                f"the MetaService does not answer: {error.message}",
                why=error.why,
                hint=_HINTS.get(error.stable_code, ""),
                code=error.stable_code.replace("http.", "memcache."),
            ) from error
        if answer.status == HTTPStatus.NOT_FOUND:
            return None
        if answer.status != HTTPStatus.OK:
            raise self._status_error(path, answer.status)
        return answer.body

    def _status_error(self, path: str, status: int) -> MemcacheError:
        return MemcacheError(
            f"{self.base_url} answered {path} with status {status}",
            hint=_HINTS["http.answer"],
            code="memcache.answer",
        )
