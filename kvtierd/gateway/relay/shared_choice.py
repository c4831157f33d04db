"""Asks the door that chooses for all gateways, and keeps it informed. No request depends on its answer."""

import asyncio
import functools
import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvtierd.base.tasks import wait_for_event
from kvtierd.gateway.relay.choice import Lane, Outlook
from kvtierd.gateway.relay.choice_link import (
    ChoiceLink,
    ChoiceMessage,
    FirstToken,
    KnownLanes,
    LaneChosen,
    LaneFacts,
    LaneLoad,
    PlaceRequest,
    RequestEnded,
    RequestHeld,
)
from kvtierd.gateway.relay.doors import CHOICES, DoorAddress, make_caller_context
from kvtierd.gateway.relay.engine_list import EngineList
from kvtierd.gateway.relay.room import Load
from kvtierd.gateway.relay.turns import Bid, Booking

ANSWER_SECONDS: Final = 0.02
# Timers run before the sockets are read. After a pause of this process, an answer that has come gets this chance.
GRACE_SECONDS: Final = 0.002
CONNECT_SECONDS: Final = 1.0
LOOK_SECONDS: Final = 1.0  # between two tries of the doors that come earlier in the list
MAX_MISSED_PINGS: Final = 3


class _ChooserLink(ChoiceLink):
    """The gateway's end.

    Attributes:
        is_late: An answer is overdue, so no request waits for another.
    """

    def __init__(self, door: DoorAddress, shared: SharedChooser) -> None:
        super().__init__(MAX_MISSED_PINGS)
        self.door = door
        self.is_late = False
        self.is_lost = False
        self.has_spoken = asyncio.Event()  # or is lost
        self._shared = shared

    def take(self, message: ChoiceMessage) -> None:
        if isinstance(message, LaneChosen | RequestHeld):
            self._shared.take_answer(self, message)

    def data_received(self, data: bytes) -> None:
        self.has_spoken.set()
        super().data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True
        self.has_spoken.set()
        self._shared.forget(self)


class SharedTicket:
    """A request's place, here and at the chooser. It must be closed.

    Attributes:
        advised: The lane at which the chooser counts it, once it has named one.
        is_held: The chooser has it wait for its turn.
        own: The place by this gateway's own count, once that is settled.
    """

    __slots__ = (
        "_on_answer",
        "_outlook",
        "_shared",
        "advised",
        "bid",
        "has_first_token",
        "is_held",
        "number",
        "own",
    )

    def __init__(self, shared: SharedChooser, number: int, bid: Bid) -> None:
        self._shared = shared
        self.number = number
        self.bid = bid
        self.advised: Lane | None = None
        self.is_held = False
        self.own: Booking | None = None
        self.has_first_token = False
        self._outlook: Outlook | None = None
        self._on_answer: Callable[[], object] | None = None

    @property
    def lane(self) -> Lane:
        assert self.own is not None
        return self.own.lane

    @property
    def outlook(self) -> Outlook:
        """Only the chooser knows what other gateways have sent."""
        assert self.own is not None
        return self._outlook or self.own.outlook

    def wake_with(self, on_answer: Callable[[], object]) -> None:
        self._on_answer = on_answer

    def take_answer(self, answer: LaneChosen | RequestHeld) -> None:
        self.is_held = isinstance(answer, RequestHeld)
        if isinstance(answer, LaneChosen):
            # After a second question, the chooser takes the prompt for one that it has seen.
            self._outlook = self._outlook or answer.outlook
            self.advised = self.bid.lanes[answer.position]
        if self._on_answer is not None:
            self._on_answer()

    def on_first_token(self) -> None:
        if self.own is not None:
            self.own.on_first_token()
            self.has_first_token = True
            self._shared.tell(FirstToken(self.number))

    def close(self) -> None:
        if self.own is not None:
            self.own.close()
        self._shared.close(self)


class SharedChooser:
    """Holds a connection to the first chooser that answers. Each new one is told of all open requests.

    Attributes:
        on_change: Called when another one chooses from now on, so that the waiting requests ask there.
    """

    def __init__(self, engines: EngineList) -> None:
        self.on_change: Callable[[], None] = lambda: None
        self._engines = engines
        self._link: _ChooserLink | None = None
        self._indexes: dict[Lane, int] = {}
        self._open: dict[int, SharedTicket] = {}
        self._numbers = itertools.count()
        self._has_lost_link = asyncio.Event()

    @property
    def is_answering(self) -> bool:
        return self._link is not None and not self._link.is_late

    @property
    def chooser_host(self) -> str:
        """It is "" while this gateway chooses alone."""
        return self._link.door.host if self._link is not None and self.is_answering else ""

    def set_lanes(self, lanes: Iterable[Lane]) -> None:
        """Takes all that may be chosen, whenever they have changed."""
        self._indexes = {lane: index for index, lane in enumerate(lanes)}
        self._tell_lanes()

    def open(self, bid: Bid) -> SharedTicket:
        ticket = SharedTicket(self, next(self._numbers), bid)
        self._open[ticket.number] = ticket
        return ticket

    async def ask(self, ticket: SharedTicket) -> None:
        """Returns once the chooser has advised a lane or holds the request, or when its answer is overdue."""
        link = self._link
        if link is None or (len(ticket.bid.lanes) == 1 and ticket.bid.claim is None):
            return
        loop = asyncio.get_running_loop()
        has_answer: asyncio.Future[bool] = loop.create_future()
        ticket.wake_with(lambda: _resolve(has_answer, value=True))
        link.send_now(self._describe(ticket, ticket.bid.lanes))
        give_up = functools.partial(_resolve, has_answer, value=False)
        timer = loop.call_later(ANSWER_SECONDS, loop.call_later, GRACE_SECONDS, give_up)
        try:
            is_late = not await has_answer
        finally:
            timer.cancel()
        if link is not self._link:  # a chooser that has taken over meanwhile knows nothing of this request
            ticket.advised = None
            ticket.is_held = False
        elif is_late and ticket.advised is None and not ticket.is_held:
            link.is_late = True

    def take_answer(self, link: _ChooserLink, answer: LaneChosen | RequestHeld) -> None:
        if link is not self._link:
            return
        if (ticket := self._open.get(answer.request)) is not None:
            ticket.take_answer(answer)
        if link.is_late:
            link.is_late = False
            self.on_change()

    def settle(self, ticket: SharedTicket, own: Booking) -> None:
        """Records where the request really goes."""
        ticket.own = own
        if own.lane is not ticket.advised:
            self.tell(self._describe(ticket, [own.lane]))

    def close(self, ticket: SharedTicket) -> None:
        if self._open.pop(ticket.number, None) is not None:
            self.tell(RequestEnded(ticket.number))

    def tell(self, message: ChoiceMessage) -> None:
        if self._link is not None:
            self._link.send_soon(message)

    def tell_load(self, lane: Lane, load: Load, age_seconds: float) -> None:
        if lane in self._indexes:
            self.tell(LaneLoad(self._indexes[lane], load, age_seconds))

    async def stay_connected(self) -> None:
        """Runs until cancelled."""
        while True:
            self._has_lost_link.clear()
            doors = self._engines.choosers
            if self._link is not None and self._link.door not in doors:
                self._link.abort()
            for door in doors:
                if (self._link is not None and self._link.door == door) or await self._switch_to(door):
                    break
            await wait_for_event(self._has_lost_link, LOOK_SECONDS)

    async def _switch_to(self, door: DoorAddress) -> bool:
        try:
            link = await self._connect(door)
        except OSError:
            return False
        earlier = self._link
        self._link = link
        if earlier is not None:
            earlier.abort()
        self._tell_lanes()
        for ticket in self._open.values():
            ticket.advised = None
            if ticket.own is not None and ticket.own.lane in self._indexes:
                link.send_soon(self._describe(ticket, [ticket.own.lane]))
                if ticket.has_first_token:
                    link.send_soon(FirstToken(ticket.number))
        self.on_change()
        return True

    async def _connect(self, door: DoorAddress) -> _ChooserLink:
        """Returns once the door has spoken, since TLS does not tell a caller that it is refused. Raises ``OSError``."""
        context = make_caller_context(self._engines.identity, door, CHOICES)
        link = _ChooserLink(door, self)
        async with asyncio.timeout(CONNECT_SECONDS):
            await asyncio.get_running_loop().create_connection(
                lambda: link, door.host, door.port, ssl=context
            )
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                await link.has_spoken.wait()
        except TimeoutError:
            link.abort()
            raise
        if link.is_lost:
            raise ConnectionResetError
        return link

    def forget(self, link: _ChooserLink) -> None:
        if link is self._link:
            self._link = None
            self._has_lost_link.set()
            self.on_change()

    def _tell_lanes(self) -> None:
        if self._indexes:
            self.tell(KnownLanes([_describe_lane(lane) for lane in self._indexes]))

    def _describe(self, ticket: SharedTicket, lanes: Sequence[Lane]) -> PlaceRequest:
        _, (hashes, ends, tokens), session, claim = ticket.bid
        indexes = [self._indexes[lane] for lane in lanes]
        is_settled = ticket.own is not None
        return PlaceRequest(
            ticket.number, indexes, list(hashes), list(ends), tokens, session, claim, is_settled
        )


def _resolve(future: asyncio.Future[bool], *, value: bool) -> None:
    if not future.done():
        future.set_result(value)


def _describe_lane(lane: Lane) -> LaneFacts:
    return LaneFacts(
        lane.name,
        lane.l1.capacity_tokens,
        lane.hit_unit_tokens,
        lane.has_pool,
        lane.only_decodes,
        lane.tells_load,
        lane.max_running_requests,
        lane.is_on_trial,
    )
