"""Stands in for a known model that has no engine, so that clients get status 503 and retry.

A gateway answers 404 for a model without workers, which clients take as final. It registers only a worker that passes a
health check, so each placeholder is a small server on loopback that does, and refuses every request.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Sequence, Set

from aiohttp import web

from kvtierd.base.tasks import suppressed
from kvtierd.plan.addresses import LOOPBACK
from kvtierd.plan.gateway import Worker

MAX_MODELS = 64
RETRY_AFTER_SECONDS = 5
_SILENT = logging.Logger(__name__, logging.CRITICAL)  # any local user can send a malformed request


class Placeholders:
    """One server for each model that has been without an engine. It stays open, so that nobody else gets its port.

    A placeholder stays listed until the gateway routes to an engine of its model, or there would be a 404 between the two.
    """

    def __init__(self) -> None:
        self._servers: dict[str, asyncio.Server] = {}
        self._workers: dict[str, Worker] = {}  # by served name
        # ``_listed`` holds the served names whose placeholder is in the list that kvtierd writes. ``_routable`` holds the
        # ids of the workers that the gateway last reported as ready, which lags behind that list.
        self._listed: set[str] = set()
        self._engines: Sequence[Worker] = ()
        self._routable: Set[str] = frozenset()
        self._closed = False

    async def beside(
        self, engines: Sequence[Worker], known: Set[str], *, disaggregated: bool
    ) -> list[Worker]:
        """The placeholders to list with these engines, for the served names in ``known``."""
        # Calls must not overlap, or a name could get two servers. ``LocalGateway`` calls this under its write lock.
        self._engines = engines
        without_engine = known - {engine.served_name for engine in engines}
        not_taken_over = (known & self._listed) - self._served()
        wanted = without_engine | not_taken_over
        # An engine whose name is not known may have any, and must not share it with a placeholder.
        if self._closed or not all(engine.served_name for engine in engines):
            wanted = set()
        for name in sorted(wanted - self._workers.keys())[: MAX_MODELS - len(self._workers)]:
            # If no port or descriptor is left, the engines must still be listed.
            with suppressed(f"open a placeholder for {name}", OSError):
                await self._open(name)
        self._listed = set(wanted & self._workers.keys())
        role = {"role": "decode" if disaggregated else "both"}
        return [self._workers[name].model_copy(update=role) for name in sorted(self._listed)]

    def observe(self, routable: Set[str]) -> set[str]:
        """Notes the workers that the gateway routes to. Returns the engines that have taken over from their placeholder."""
        self._routable = routable
        standing = {name for name, worker in self._workers.items() if worker.id in routable}
        # An engine does not count as routed while the gateway may still send its model's requests to the placeholder.
        hidden = {e.id for e in self._engines if e.served_name in standing}
        return set(routable) - hidden - {worker.id for worker in self._workers.values()}

    @property
    def routed(self) -> int:
        """How many of the gateway's healthy workers are placeholders."""
        return sum(worker.id in self._routable for worker in self._workers.values())

    @property
    def outdated(self) -> bool:
        """Whether one is listed although an engine has taken over."""
        return bool(self._listed & self._served())

    def close(self) -> None:
        """Closes the servers; none is listed from now on."""
        self._closed = True
        for server in self._servers.values():
            server.close()

    def _served(self) -> set[str]:
        return {engine.served_name for engine in self._engines if engine.id in self._routable}

    async def _open(self, name: str) -> None:
        handler = web.Server(functools.partial(_answer, name), access_log=None, logger=_SILENT)
        server = self._servers[name] = await asyncio.get_running_loop().create_server(handler, LOOPBACK, 0)
        port = server.sockets[0].getsockname()[1]
        self._workers[name] = Worker(
            id=f"no-engine-{port}", url=f"http://{LOOPBACK}:{port}", served_name=name
        )


async def _answer(name: str, request: web.BaseRequest) -> web.Response:
    if request.method == "GET" and request.path == "/v1/models":
        return web.json_response(
            {"object": "list", "data": [{"id": name, "object": "model", "owned_by": "vllm"}]}
        )
    if request.method == "GET":
        return web.Response(status=200 if request.path == "/health" else 404)
    error = {
        "message": f"no engine serves {name} now",
        "type": "service_unavailable",
        "code": "no_available_workers",
    }
    return web.json_response({"error": error}, status=503, headers={"Retry-After": str(RETRY_AFTER_SECONDS)})
