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
from kvtierd.gateway.relay.shared_choice import SharedChooser, SharedTicket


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
    ticket: Ticket | SharedTicket


class Router:
    """Its own chooser counts all of its requests, so that it can choose alone at any time."""

    def __init__(self, engines: EngineList, policy: Policy, shared: SharedChooser) -> None:
        self._shared = shared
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

    async def place(self, demand: Demand, role: str, tried: Collection[Engine]) -> Place:
        """Chooses an engine, and counts the request there. Raises ``RefusalError`` if there is none."""
        lanes = self._list_lanes(demand, role, tried)
        session = _hash_session(demand, role) if demand.session else 0
        if not self._engines.choosers:
            own = self._chooser.place(lanes, demand.blocks, session)
            return Place(*self._owners[own.lane], own)
        ticket = self._shared.open(demand.blocks, session)
        try:
            advised = await self._shared.ask(
                ticket, self._chooser.follow_session(lanes, session) if session else lanes
            )
            # Again, since the daemon may meanwhile have been promised that an engine gets no more.
            lanes = self._list_lanes(demand, role, tried)
        except BaseException:
            ticket.close()
            raise
        own = self._chooser.place([advised] if advised in lanes else lanes, demand.blocks, session)
        self._shared.settle(ticket, own, advised)
        return Place(*self._owners[own.lane], ticket)

    def _list_lanes(self, demand: Demand, role: str, tried: Collection[Engine]) -> list[Lane]:
        engines = self.require_engines(demand.wanted, role)
        doubtful = [engine for engine in engines if engine.is_unreachable or engine.failures.by_client]
        if doubtful or tried or demand.wanted.adapter:
            engines = _narrow(engines, demand, tried)
        return [lane for engine in engines for lane in engine.lanes]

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
        self._shared.set_lanes(lane for lane, (engine, _) in self._owners.items() if engine.is_healthy)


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
