"""What the relay tells load balancers and the daemon of its engines."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from aiohttp import web

from kvtierd.gateway.relay.engine import Engine
from kvtierd.gateway.relay.metric_names import ID_LABEL

PROBES: Final = frozenset({"/health", "/liveness", "/readiness"})
WORKERS_ROUTE: Final = "/workers"


def answer_probe(path: str, engines: list[Engine], *, is_disaggregated: bool) -> web.Response:
    """The gateway is ready once it has a healthy engine of each role that a request needs."""
    if path != "/readiness":
        return web.Response(text="OK")
    roles = [engine.listing.role for engine in engines if engine.is_healthy]
    is_ready = ({"prefill", "decode"} if is_disaggregated else {"both"}).issubset(roles)
    content = {
        "status": "ready" if is_ready else "not ready",
        "healthy_workers": len(roles),
        "total_workers": len(engines),
    }
    return web.json_response(content, status=200 if is_ready else 503)


def answer_workers(engines: Iterable[Engine]) -> web.Response:
    """Lists each lane, for ``RelayDriver.read_workers``."""
    return web.json_response({"workers": [row for engine in engines for row in _describe_lanes(engine)]})


def _describe_lanes(engine: Engine) -> Iterator[dict[str, Any]]:
    listing = engine.listing
    for rank, lane in enumerate(engine.lanes):
        yield {
            "id": listing.id,
            "labels": {ID_LABEL: listing.id},
            "url": listing.url,
            "dp_rank": rank if len(engine.lanes) > 1 else None,
            "status": "ready" if engine.is_healthy else "not ready",
            "load": lane.open_requests,
        }
