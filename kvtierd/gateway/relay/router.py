"""Finds the engines that may serve a request, and waits for its turn at a lane of them."""

import asyncio
import collections
import contextlib
import time
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from kvtierd.gateway.relay.choice import Blocks, Chooser, Lane, Policy
from kvtierd.gateway.relay.engine import Engine
from kvtierd.gateway.relay.engine_list import EngineList
from kvtierd.gateway.relay.load_watch import LoadWatch
from kvtierd.gateway.relay.models import Wanted
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.room import Load, TokenRatio
from kvtierd.gateway.relay.shared_choice import SharedChooser, SharedTicket
from kvtierd.gateway.relay.teams import KeyHolder
from kvtierd.gateway.relay.turns import Bid, Booking, Claim, Turns

_NO_ENGINE: Final = "no_available_workers"


class Demand(NamedTuple):
    """What the choice depends on.

    Attributes:
        client: Its team, or without keys its address.
        session: Its routing key; "" if it has none, or sessions do not stick.
        salted_route: Its route, if only an engine that takes the salt there may serve it; else "".
        takes_turns: Other teams' requests may come before it.
    """

    wanted: Wanted
    blocks: Blocks
    client: str
    session: str = ""
    caller: KeyHolder = KeyHolder()
    salted_route: str = ""
    takes_turns: bool = False
    is_streamed: bool = False


class Place(NamedTuple):
    """Where an attempt goes. ``rank`` is ``None`` if the engine chooses that. The ticket must be closed."""

    engine: Engine
    rank: int | None
    ticket: Booking | SharedTicket


class Router:
    """Its own chooser counts all of its requests, so that it can choose alone at any time.

    Attributes:
        token_ratios: By served name.
    """

    def __init__(
        self, engines: EngineList, policy: Policy, shared: SharedChooser, outage_seconds: float
    ) -> None:
        """A request that was waiting for its turn when its model lost all engines waits ``outage_seconds`` for one."""
        self.token_ratios: dict[str, TokenRatio] = collections.defaultdict(TokenRatio)
        self._shared = shared
        self._engines = engines
        self._outage_seconds = outage_seconds
        self._turns = Turns(Chooser(policy), time.monotonic)
        self._version = -1
        self._healthy: dict[tuple[str, str], list[Engine]] = {}  # by served name and role
        self._owners: dict[Lane, tuple[Engine, int | None]] = {}  # with the rank
        self._held: collections.Counter[tuple[str, str]] = collections.Counter()  # likewise
        self._sleepers: dict[asyncio.Future[None], None] = {}  # in their order
        self._loads = LoadWatch(engines, self._is_waited_for, self._take_load)
        engines.on_change = shared.on_change = self._wake_all

    def count_held(self) -> int:
        """Returns how many requests wait for their turn."""
        return self._held.total()

    async def watch_loads(self) -> None:
        """Runs until cancelled."""
        await self._loads.run()

    def require_engines(self, wanted: Wanted, role: str) -> list[Engine]:
        """Returns the healthy ones for that name. Raises ``RefusalError`` if there is none."""
        if engines := self._find_engines(wanted, role):
            return engines
        if not wanted.served_name:
            raise refuse_unknown_model()
        raise RefusalError(503, _NO_ENGINE, f"no engine serves {wanted.served_name} now")

    async def place(self, demand: Demand, role: str, tried: Collection[Engine]) -> Place:
        """Chooses an engine once it is the request's turn, and counts the request there. Raises ``RefusalError``."""
        while True:
            bid = self._make_bid(demand, role, tried)
            ask = self._ask_shared if self._shared.is_answering else self._ask_alone
            ticket = await ask(bid, demand, role, tried)
            if ticket is not None:
                return Place(*self._owners[ticket.lane], ticket)
            await self._wait_for_engines(demand.wanted, role)

    async def _ask_shared(
        self, bid: Bid, demand: Demand, role: str, tried: Collection[Engine]
    ) -> SharedTicket | None:
        """Returns ``None`` if the request must ask again, since the engines or the chooser have changed."""
        if bid.session:
            bid = bid._replace(lanes=self._turns.chooser.follow_session(bid.lanes, bid.session))
        ticket = self._shared.open(bid)
        try:
            await self._shared.ask(ticket)
            if ticket.is_held:
                await self._sleep(demand.wanted, role, ticket.wake_with)
            lanes = self._list_lanes_again(demand, role, tried)
            is_advised = ticket.advised in lanes
            if not lanes or (bid.claim is not None and not is_advised):
                ticket.close()
                return None
        except BaseException:
            ticket.close()
            raise
        chosen = [ticket.advised] if ticket.advised is not None and is_advised else lanes
        self._shared.settle(ticket, self._turns.take(bid._replace(lanes=chosen)))
        return ticket

    async def _ask_alone(
        self, bid: Bid, demand: Demand, role: str, tried: Collection[Engine]
    ) -> Booking | SharedTicket | None:
        """Returns ``None`` as ``_ask_shared`` does."""
        turn = self._turns.ask(bid)
        if turn.is_waiting():
            try:
                await self._sleep(demand.wanted, role, turn.wake_with)
                lanes = self._list_lanes_again(demand, role, tried)
            except BaseException:
                turn.close()
                raise
            if turn.is_waiting() or turn.lane not in lanes:
                turn.close()
                return None
        if not self._engines.choosers:
            return turn
        ticket = self._shared.open(bid)
        self._shared.settle(ticket, turn)
        return ticket

    async def _sleep(
        self, wanted: Wanted, role: str, wake_with: Callable[[Callable[[], None]], None]
    ) -> None:
        """Returns when the function that ``wake_with`` gets is called, or when the engines or the chooser change."""
        alarm: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        wake_with(lambda: _ring(alarm))
        self._sleepers[alarm] = None
        self._held[wanted.served_name, role] += 1
        self._loads.wake()
        try:
            await alarm
        finally:
            del self._sleepers[alarm]
            self._held[wanted.served_name, role] -= 1

    async def _wait_for_engines(self, wanted: Wanted, role: str) -> None:
        """In an engine's own queue, the request would have outlasted a planned restart."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._outage_seconds):
                while (
                    not self._find_engines(wanted, role) and wanted.served_name in self._engines.known_models
                ):
                    await self._sleep(wanted, role, lambda _: None)

    def _wake_all(self) -> None:
        self._loads.wake()
        for alarm in self._sleepers:
            _ring(alarm)

    def _is_waited_for(self, engine: Engine) -> bool:
        return self._held[engine.served_name, engine.listing.role] > 0

    def _take_load(self, lane: Lane, load: Load, age_seconds: float) -> None:
        self._follow_engines()
        self._turns.take_load(lane, load, age_seconds)
        self._shared.tell_load(lane, load, age_seconds)

    def _make_bid(self, demand: Demand, role: str, tried: Collection[Engine]) -> Bid:
        lanes = self._list_lanes(demand, role, tried)
        caller = demand.caller
        served_name = demand.wanted.served_name
        session = _hash_names(served_name, role, caller.team, demand.session) if demand.session else 0
        if not demand.takes_turns:
            return Bid(lanes, demand.blocks, session)
        party = _hash_names(served_name, role, caller.team, str(caller.is_batch))
        # A prefill engine's answer is whole, whatever the client's is.
        is_streamed = demand.is_streamed and role != "prefill"
        claim = Claim(party, caller.is_batch, is_streamed, self.token_ratios[served_name].value)
        return Bid(lanes, demand.blocks, session, claim)

    def _list_lanes(self, demand: Demand, role: str, tried: Collection[Engine]) -> list[Lane]:
        engines = self.require_engines(demand.wanted, role)
        if demand.salted_route:
            engines = _require_salt(engines, demand.salted_route)
        doubtful = [engine for engine in engines if engine.is_unreachable or engine.failures.by_client]
        if doubtful or tried or demand.wanted.adapter:
            engines = _narrow(engines, demand, tried)
        return [lane for engine in engines for lane in engine.lanes]

    def _list_lanes_again(self, demand: Demand, role: str, tried: Collection[Engine]) -> list[Lane]:
        """During a wait, the daemon may have been promised that an engine gets no more."""
        return self._list_lanes(demand, role, tried) if self._find_engines(demand.wanted, role) else []

    def _find_engines(self, wanted: Wanted, role: str) -> list[Engine]:
        self._follow_engines()
        return self._healthy.get((wanted.served_name, role)) or self._healthy.get(("", role), [])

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
        self._turns.chooser.size_pool(self._owners)
        self._shared.set_lanes(lane for lane, (engine, _) in self._owners.items() if engine.is_healthy)


def _ring(alarm: asyncio.Future[None]) -> None:
    if not alarm.done():
        alarm.set_result(None)


def _hash_names(*names: str) -> int:
    return xxh3_64_intdigest("\0".join(names).encode(errors="replace"))


def _require_salt(engines: list[Engine], route: str) -> list[Engine]:
    """Returns those that keep teams apart on the route. Raises ``RefusalError`` if there is none."""
    if salting := [engine for engine in engines if engine.keeps_apart(route)]:
        return salting
    if not all(engine.knows_cache for engine in engines):
        raise RefusalError(503, _NO_ENGINE, "the model's engines have not told their version yet")
    message = (
        f"this model's engines take no cache_salt on {route}, so teams could find each other's prompts there; use"
        " another route, or ask the operator for a newer engine or one without a prefix cache"
    )
    raise RefusalError(400, "route_not_private", message)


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
