"""Stands in for a known model that has no engine at a plugin's gateway, so that clients get status 503 and retry.

A gateway answers 404 for a model without workers, which clients take as final. It registers only a worker that passes a
health check, so each placeholder is a small server on loopback that does, and refuses every request. Ours needs none.
"""

from collections.abc import Sequence, Set

from kvtierd.base.tasks import suppress_and_log
from kvtierd.gateway.placeholder_servers import MAX_MODELS, PlaceholderServers
from kvtierd.plan.gateway import Worker
from kvtierd.plan.network.addresses import LOOPBACK


class Placeholders:
    """Decides which placeholders are listed, and has their servers opened.

    A placeholder stays listed until the gateway routes to an engine of its model, or there would be a 404 between the two.
    """

    def __init__(self) -> None:
        self._own_servers = PlaceholderServers()
        self._workers: dict[str, Worker] = {}  # by served name
        # ``_listed`` holds the served names whose placeholder is in the list that kvtierd writes. ``_routable`` holds the
        # ids of the workers that the gateway last reported as ready, which lags behind that list.
        self._listed: set[str] = set()
        self._engines: Sequence[Worker] = ()
        self._routable: Set[str] = frozenset()
        self._closed = False

    async def update_listed(
        self, engines: Sequence[Worker], known: Set[str], *, disaggregated: bool
    ) -> list[Worker]:
        """Returns a placeholder worker for each name in ``known`` that no engine serves yet, opening servers as needed.

        Returns no placeholders after ``close``, or if any engine's served name is unknown.

        ``disaggregated`` only gives the placeholders the role "decode".
        """
        # Calls must not overlap, or a name could get two servers. ``LocalGateway`` calls this under its write lock.
        self._engines = engines
        without_engine = known - {engine.served_name for engine in engines}
        not_taken_over = (known & self._listed) - self._names_with_routed_engine()
        wanted = without_engine | not_taken_over
        # An engine whose name is not known may have any, and must not share it with a placeholder.
        if self._closed or not all(engine.served_name for engine in engines):
            wanted = set()
        if missing := sorted(wanted - self._workers.keys())[: MAX_MODELS - len(self._workers)]:
            # The engines must be listed even if this fails.
            with suppress_and_log("open placeholders", OSError, ValueError):
                ports = await self._own_servers.open(missing)
                self._workers |= {
                    name: _placeholder_worker(name, ports[name]) for name in missing if name in ports
                }
        self._listed = set(wanted & self._workers.keys())
        role = {"role": "decode" if disaggregated else "both"}
        return [self._workers[name].model_copy(update=role) for name in sorted(self._listed)]

    def record_routable(self, routable: Set[str]) -> set[str]:
        """Stores the ids that the gateway routes to, and returns those that count as routed engines.

        Placeholders are left out, and so are engines whose model's placeholder is still routed.
        """
        self._routable = routable
        standing = {name for name, worker in self._workers.items() if worker.id in routable}
        # An engine does not count as routed while the gateway may still send its model's requests to the placeholder.
        hidden = {e.id for e in self._engines if e.served_name in standing}
        return set(routable) - hidden - {worker.id for worker in self._workers.values()}

    @property
    def routed_count(self) -> int:
        """How many of the gateway's healthy workers are placeholders."""
        return sum(worker.id in self._routable for worker in self._workers.values())

    @property
    def is_list_outdated(self) -> bool:
        """Whether a placeholder is listed although an engine has taken over."""
        return bool(self._listed & self._names_with_routed_engine())

    def close(self) -> None:
        """Closes the servers; no placeholder is listed from now on."""
        self._closed = True
        self._own_servers.close()

    def _names_with_routed_engine(self) -> set[str]:
        return {engine.served_name for engine in self._engines if engine.id in self._routable}


def _placeholder_worker(name: str, port: int) -> Worker:
    return Worker(id=f"no-engine-{port}", url=f"http://{LOOPBACK}:{port}", served_name=name)
