"""Finds the engines that may serve a request, and lets the chooser pick a lane of them."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from kvtierd.gateway.relay.choice import Blocks, Chooser, Lane, Policy, Ticket
from kvtierd.gateway.relay.engine import Engine
from kvtierd.gateway.relay.engine_list import EngineList
from kvtierd.gateway.relay.models import Wanted
from kvtierd.gateway.relay.refusals import RefusalError


class Demand(NamedTuple):
    """What the choice depends on.

    Attributes:
        client: The digest of its key, or without keys its address.
        session: Its routing key; "" if it has none, or sessions do not stick.
    """

    wanted: Wanted
    blocks: Blocks
    client: str
    session: str = ""


class Place(NamedTuple):
    """Where an attempt goes. ``rank`` is ``None`` if the engine chooses that. The ticket must be closed."""

    engine: Engine
    rank: int | None
    ticket: Ticket


class Router:
    """Keeps the chooser's lanes in step with the listed engines."""

    def __init__(self, engines: EngineList, policy: Policy) -> None:
        self._engines = engines
        self._chooser = Chooser(policy)
        self._version = -1
        self._healthy: dict[tuple[str, str], list[Engine]] = {}  # by served name and role
        self._owners: dict[Lane, tuple[Engine, int | None]] = {}  # with the rank

    def require_engines(self, wanted: Wanted, role: str) -> list[Engine]:
        """Returns the healthy ones for that name. Raises ``RefusalError`` if there is none."""
        self._follow_engines()
        if engines := self._healthy.get((wanted.served_name, role)) or self._healthy.get(("", role)):
            return engines
        if not wanted.served_name:
            raise refuse_unknown_model()
        raise RefusalError(503, "no_available_workers", f"no engine serves {wanted.served_name} now")

    def place(self, demand: Demand, role: str, tried: Collection[Engine]) -> Place:
        """Chooses an engine, and counts the request there. Raises ``RefusalError`` if there is none."""
        engines = self.require_engines(demand.wanted, role)
        doubtful = [engine for engine in engines if engine.is_unreachable or engine.failures.by_client]
        if doubtful or tried or demand.wanted.adapter:
            engines = _narrow(engines, demand, tried)
        lanes = [lane for engine in engines for lane in engine.lanes]
        session = _hash_session(demand, role) if demand.session else 0
        ticket = self._chooser.place(lanes, demand.blocks, session)
        return Place(*self._owners[ticket.lane], ticket)

    def _follow_engines(self) -> None:
        engines = self._engines
        if engines.is_retired:
            engines.refresh()
        if self._version == engines.version:
            return
        self._version = engines.version
        self._healthy = {}
        self._owners = {}
        for engine in engines.listed:
            for rank, lane in enumerate(engine.lanes):
                self._owners[lane] = (engine, rank if len(engine.lanes) > 1 else None)
            if engine.is_healthy:
                self._healthy.setdefault((engine.served_name, engine.listing.role), []).append(engine)
        self._chooser.size_pool(self._owners)


def _hash_session(demand: Demand, role: str) -> int:
    return xxh3_64_intdigest(
        f"{demand.wanted.served_name}\0{role}\0{demand.session}".encode(errors="replace")
    )


def _narrow(engines: list[Engine], demand: Demand, tried: Collection[Engine]) -> list[Engine]:
    now_seconds = time.monotonic()
    if adapter := demand.wanted.adapter:
        engines = _prefer(engines, lambda engine: adapter in engine.cards)
    engines = _prefer(engines, lambda engine: not engine.is_unreachable)
    engines = _prefer(engines, lambda engine: engine not in tried)
    return _prefer(engines, lambda engine: not engine.failures.is_avoided_by(demand.client, now_seconds))


def _prefer(engines: list[Engine], is_preferred: Callable[[Engine], bool]) -> list[Engine]:
    """Returns the preferred ones, or without any all: a doubtful engine is better than a refusal."""
    return list(filter(is_preferred, engines)) or engines


def refuse_unknown_model() -> RefusalError:
    return RefusalError(404, "model_not_found", "no such model; GET /v1/models lists them")
