"""Finds the engines that may serve a request, and lets its session or the chooser pick a lane of them."""

from __future__ import annotations

import collections
import time
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from kvtierd.gateway.relay.choice import Blocks, Chooser, Lane, Policy, Ticket
from kvtierd.gateway.relay.engine import Engine
from kvtierd.gateway.relay.engine_list import EngineList
from kvtierd.gateway.relay.models import Wanted
from kvtierd.gateway.relay.refusals import RefusalError

MAX_SESSIONS: Final = 100_000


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
    """Keeps the sessions, and what the chooser knows."""

    def __init__(self, engines: EngineList, policy: Policy) -> None:
        self._engines = engines
        self._chooser = Chooser(policy)
        self._version = -1
        self._healthy: dict[tuple[str, str], list[Engine]] = {}  # by served name and role
        # By the session's hash, so that it keeps neither a client's text nor an engine that has left.
        self._sessions: collections.OrderedDict[int, tuple[str, int]] = collections.OrderedDict()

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
        now_seconds = time.monotonic()
        if adapter := demand.wanted.adapter:
            engines = _prefer(engines, lambda engine: adapter in engine.cards)
        engines = _prefer(engines, lambda engine: not engine.is_unreachable)
        engines = _prefer(engines, lambda engine: engine not in tried)
        engines = _prefer(engines, lambda e: not e.failures.is_avoided_by(demand.client, now_seconds))
        owners = {lane: engine for engine in engines for lane in engine.lanes}
        session = hash((demand.session, demand.wanted.served_name, role))
        lane = self._find_session(session, engines) if demand.session else None
        lane = lane or self._chooser.choose(list(owners), demand.blocks)
        engine = owners[lane]
        rank = engine.lanes.index(lane)
        if demand.session:
            self._record_session(session, engine, rank)
        return Place(
            engine, rank if len(engine.lanes) > 1 else None, self._chooser.assign(lane, demand.blocks)
        )

    def _find_session(self, session: int, engines: list[Engine]) -> Lane | None:
        engine_id, rank = self._sessions.get(session, ("", 0))
        return next((engine.lanes[rank] for engine in engines if engine.listing.id == engine_id), None)

    def _record_session(self, session: int, engine: Engine, rank: int) -> None:
        self._sessions[session] = (engine.listing.id, rank)
        self._sessions.move_to_end(session)
        if len(self._sessions) > MAX_SESSIONS:
            self._sessions.popitem(last=False)

    def _follow_engines(self) -> None:
        engines = self._engines
        engines.refresh()  # a request may have waited in the queue, or at another engine
        if self._version == engines.version:
            return
        self._version = engines.version
        self._healthy = {}
        for engine in engines.listed:
            if engine.is_healthy:
                self._healthy.setdefault((engine.served_name, engine.listing.role), []).append(engine)
        self._chooser.size_pool(lane for engine in engines.listed for lane in engine.lanes)


def _prefer(engines: list[Engine], is_preferred: Callable[[Engine], bool]) -> list[Engine]:
    """Returns the preferred ones, or without any all: a doubtful engine is better than a refusal."""
    return list(filter(is_preferred, engines)) or engines


def refuse_unknown_model() -> RefusalError:
    return RefusalError(404, "model_not_found", "no such model; GET /v1/models lists them")
