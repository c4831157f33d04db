"""Translates between engines and the data-parallel ranks that a gateway sees as workers of their own. Pure.

A rank's id is that of its engine with a suffix. kvtierd lists an engine that has a port for each rank in this way, and a
gateway that finds the ranks behind one port by itself reports them so.
"""

from collections.abc import Iterable, Mapping

from kvtierd.plan.gateway import Worker, WorkerState

_SEPARATOR = "@"


def rank_id(engine_id: str, rank: int) -> str:
    return f"{engine_id}{_SEPARATOR}{rank}"


def list_rank_urls(engine: Worker) -> list[str]:
    """Returns the address of each rank's server; empty unless each has its own."""
    scheme_and_host, _, _ = engine.url.rpartition(":")
    return [f"{scheme_and_host}:{port}" for port in engine.rank_ports]


def split_by_port(engines: Iterable[Worker]) -> list[Worker]:
    """Returns a worker for each HTTP port of the engines. That of an engine's first port keeps the engine's id."""
    workers = []
    for engine in engines:
        first = engine.model_copy(update={"rank_ports": ()})
        workers.append(first)
        for number, url in enumerate(list_rank_urls(engine)[1:], start=1):
            workers.append(first.model_copy(update={"id": rank_id(engine.id, number), "url": url}))
    return workers


def count_in_flight_by_engine(states: Mapping[str, WorkerState]) -> dict[str, int]:
    """Returns the requests in flight of each engine that the gateway routes to, summed over its ranks.

    One routable rank is enough, so that no engine is stopped while a rank of it still gets requests.
    """
    in_flight: dict[str, int] = {}
    for worker_id, state in states.items():
        if state.routable:
            engine_id, _, _ = worker_id.partition(_SEPARATOR)
            in_flight[engine_id] = in_flight.get(engine_id, 0) + max(0, state.in_flight or 0)
    return in_flight
