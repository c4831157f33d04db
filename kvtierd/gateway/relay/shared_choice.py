"""Asks the door that chooses for all gateways, and keeps it informed. No request depends on its answer."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvtierd.gateway.relay.choice import Blocks, Lane, Ticket
from kvtierd.gateway.relay.choice_link import (
    ChoiceLink,
    ChoiceMessage,
    FirstToken,
    KnownLanes,
    LaneChosen,
    LaneFacts,
    PlaceRequest,
    RequestEnded,
)
from kvtierd.gateway.relay.doors import CHOICES, DoorAddress, make_caller_context
from kvtierd.gateway.relay.engine_list import EngineList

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

    def __init__(self, door: DoorAddress, on_lost: Callable[[_ChooserLink], None]) -> None:
        super().__init__(MAX_MISSED_PINGS)
        self.door = door
        self.is_late = False
        self.is_lost = False
        self.has_spoken = asyncio.Event()  # or is lost
        self._on_lost = on_lost
        self._answers: dict[int, asyncio.Future[int | None]] = {}

    async def ask(self, question: PlaceRequest) -> int | None:
        """Returns the position of the chosen lane; ``None`` if no answer has come in time."""
        loop = self._loop
        answer: asyncio.Future[int | None] = loop.create_future()
        self._answers[question.request] = answer
        self.send_now(question)
        timer = loop.call_later(ANSWER_SECONDS, loop.call_later, GRACE_SECONDS, self._give_up, answer)
        try:
            return await answer
        finally:
            timer.cancel()
            del self._answers[question.request]

    def take(self, message: ChoiceMessage) -> None:
        if isinstance(message, LaneChosen):
            self.is_late = False
            answer = self._answers.get(message.request)
            if answer is not None and not answer.done():
                answer.set_result(message.position)

    def _give_up(self, answer: asyncio.Future[int | None]) -> None:
        if not answer.done():
            self.is_late = True
            answer.set_result(None)

    def data_received(self, data: bytes) -> None:
        self.has_spoken.set()
        super().data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True
        self.has_spoken.set()
        self._on_lost(self)


class SharedTicket:
    """A request's place, here and at the chooser. It must be closed.

    Attributes:
        own: The place by this gateway's own count, once that is settled.
    """

    __slots__ = ("_shared", "blocks", "has_first_token", "number", "own", "session")

    def __init__(self, shared: SharedChooser, number: int, blocks: Blocks, session: int) -> None:
        self._shared = shared
        self.number = number
        self.blocks = blocks
        self.session = session
        self.own: Ticket | None = None
        self.has_first_token = False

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
    """Holds a connection to the first chooser that answers. Each new one is told of all open requests."""

    def __init__(self, engines: EngineList) -> None:
        self._engines = engines
        self._link: _ChooserLink | None = None
        self._indexes: dict[Lane, int] = {}
        self._open: dict[int, SharedTicket] = {}
        self._numbers = itertools.count()
        self._has_lost_link = asyncio.Event()

    @property
    def chooser_host(self) -> str:
        """It is "" while this gateway chooses alone."""
        return self._link.door.host if self._link is not None and not self._link.is_late else ""

    def set_lanes(self, lanes: Iterable[Lane]) -> None:
        """Takes all that may be chosen, whenever they have changed."""
        self._indexes = {lane: index for index, lane in enumerate(lanes)}
        self._tell_lanes()

    def open(self, blocks: Blocks, session: int) -> SharedTicket:
        ticket = SharedTicket(self, next(self._numbers), blocks, session)
        self._open[ticket.number] = ticket
        return ticket

    async def ask(self, ticket: SharedTicket, lanes: Sequence[Lane]) -> Lane | None:
        """Returns the lane at which the chooser now counts the request; ``None`` if it has not named one."""
        link = self._link
        if link is None or link.is_late or len(lanes) == 1:
            return None
        position = await link.ask(self._describe(ticket, lanes))
        # A chooser that has taken over meanwhile knows nothing of this request.
        is_answered = position is not None and position < len(lanes) and link is self._link
        return lanes[position or 0] if is_answered else None

    def settle(self, ticket: SharedTicket, own: Ticket, advised: Lane | None) -> None:
        """Records where the request really goes."""
        ticket.own = own
        if own.lane is not advised:
            self.tell(self._describe(ticket, [own.lane]))

    def close(self, ticket: SharedTicket) -> None:
        if self._open.pop(ticket.number, None) is not None:
            self.tell(RequestEnded(ticket.number))

    def tell(self, message: ChoiceMessage) -> None:
        if self._link is not None:
            self._link.send_soon(message)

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
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOK_SECONDS):
                    await self._has_lost_link.wait()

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
            if ticket.own is not None and ticket.own.lane in self._indexes:
                link.send_soon(self._describe(ticket, [ticket.own.lane]))
                if ticket.has_first_token:
                    link.send_soon(FirstToken(ticket.number))
        return True

    async def _connect(self, door: DoorAddress) -> _ChooserLink:
        """Returns once the door has spoken, since TLS does not tell a caller that it is refused. Raises ``OSError``."""
        context = make_caller_context(self._engines.identity, door, CHOICES)
        link = _ChooserLink(door, self._forget)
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

    def _forget(self, link: _ChooserLink) -> None:
        if link is self._link:
            self._link = None
            self._has_lost_link.set()

    def _tell_lanes(self) -> None:
        if self._indexes:
            self.tell(KnownLanes([_describe_lane(lane) for lane in self._indexes]))

    def _describe(self, ticket: SharedTicket, lanes: Sequence[Lane]) -> PlaceRequest:
        hashes, ends, tokens = ticket.blocks
        indexes = [self._indexes[lane] for lane in lanes]
        return PlaceRequest(ticket.number, indexes, list(hashes), list(ends), tokens, ticket.session)


def _describe_lane(lane: Lane) -> LaneFacts:
    return LaneFacts(
        lane.name, lane.l1.capacity_tokens, lane.hit_unit_tokens, lane.has_pool, lane.only_decodes
    )
