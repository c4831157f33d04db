"""Holds requests while the engines are full, and gives each free place to the team that has least. Pure.

A gateway and the door that chooses for all run this same code. ``bench.turns`` drives it.
"""

import collections
import dataclasses
import itertools
import weakref
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvtierd.gateway.relay.choice import DECODE_REQUEST_TOKENS, Blocks, Chooser, Lane, Outlook, Ticket
from kvtierd.gateway.relay.room import Load, Occupant, Room

BATCH_WEIGHT: Final = 8  # so beside one other busy team, a batch gets a ninth
# Clients that pass the gateway by could keep every engine full for ever.
MAX_ONLY_WAIT_SECONDS: Final = 30.0
LOOKAHEAD: Final = 32  # requests of a line among which one may be at home on the lane that has room


class Claim(NamedTuple):
    """What a request's turn depends on.

    Attributes:
        party: Stands for its model and role, its team, and whether it is batch. Each party has a share of its own.
        token_ratio: The engine's tokens for each estimated one.
    """

    party: int
    is_batch: bool = False
    is_streamed: bool = False
    token_ratio: float = 1.0


class Bid(NamedTuple):
    """What a request asks for. Without a claim it never waits, since nobody would gain by that."""

    lanes: Sequence[Lane]
    blocks: Blocks
    session: int = 0
    claim: Claim | None = None


@dataclasses.dataclass(slots=True, eq=False)
class Booking:
    """A request that waits or has its place. Tell it of the first token, and close it.

    Attributes:
        ticket: Its place, once it has one.
    """

    turns: Turns
    bid: Bid
    number: int
    asked_seconds: float
    on_placed: Callable[[], None] | None = None
    ticket: Ticket | None = None
    occupant: Occupant | None = None
    homes: Sequence[Lane] | None = None

    @property
    def lane(self) -> Lane:
        assert self.ticket is not None
        return self.ticket.lane

    @property
    def outlook(self) -> Outlook:
        assert self.ticket is not None
        return self.ticket.outlook

    def is_waiting(self) -> bool:
        return self.ticket is None

    def wake_with(self, on_placed: Callable[[], None]) -> None:
        """Takes what to call when a waiting request gets its place. That must not call the ``Turns``."""
        self.on_placed = on_placed

    def on_first_token(self) -> None:
        self.turns.start(self)

    def close(self) -> None:
        self.turns.close(self)


_LineKey = tuple[int, frozenset[Lane]]
"""A party, and the lanes that may serve these requests of it."""


class Turns:
    """The waiting and the placed requests of all models."""

    def __init__(self, chooser: Chooser, clock: Callable[[], float]) -> None:
        self.chooser = chooser
        self._clock = clock
        self._numbers = itertools.count()
        self._lines: dict[_LineKey, dict[Booking, None]] = {}
        self._shares: collections.Counter[int] = collections.Counter()  # by party, of its placed requests
        self._rooms: weakref.WeakKeyDictionary[Lane, Room] = weakref.WeakKeyDictionary()

    def ask(self, bid: Bid) -> Booking:
        """Returns a turn that has its ticket, or else waits in its line."""
        if bid.claim is None:
            return self.take(bid)
        if bid.session:
            bid = bid._replace(lanes=self.chooser.follow_session(bid.lanes, bid.session))
        turn = Booking(self, bid, next(self._numbers), self._clock())
        self._lines.setdefault(_find_line_key(bid), {})[turn] = None
        self.serve()
        return turn

    def take(self, bid: Bid) -> Booking:
        """Places a request at once, as one that has had its turn elsewhere."""
        turn = Booking(self, bid, next(self._numbers), self._clock())
        self._place(turn, bid.lanes)
        return turn

    def start(self, turn: Booking) -> None:
        if turn.ticket is not None:
            turn.ticket.on_first_token()
            if turn.occupant is not None:
                self._find_room(turn.ticket.lane).start(turn.occupant)
                self.serve()

    def close(self, turn: Booking) -> None:
        if turn.ticket is not None:
            turn.ticket.close()
        if turn.bid.claim is None:
            return
        if turn.ticket is None:
            self._leave_line(turn)
        elif turn.occupant is not None:
            self._find_room(turn.ticket.lane).leave(turn.occupant)
            turn.occupant = None
            self._change_share(turn.bid, -1)
        self.serve()

    def take_load(self, lane: Lane, load: Load, age_seconds: float) -> None:
        """``age_seconds`` have passed since the engine was asked."""
        self._find_room(lane).take_load(lane, load, self._clock() - age_seconds)
        self.serve()

    def serve(self) -> None:
        """Places waiting requests for as long as there is room."""
        while self._lines and (found := self._find_next()) is not None:
            turn, lanes = found
            self._leave_line(turn)
            self._place(turn, lanes)
            on_placed = turn.on_placed
            turn.on_placed = None  # it may refer to the turn, and the collector of cycles runs seldom
            if on_placed is not None:
                on_placed()

    def _find_next(self) -> tuple[Booking, Sequence[Lane]] | None:
        """Returns the request whose turn it is, and the lanes among which to choose."""
        # A line keeps its lanes from those behind it. Otherwise small requests would pass a large one for ever.
        reserved: set[Lane] = set()
        for (party, all_lanes), line in sorted(self._lines.items(), key=self._rank_line):
            first = next(iter(line))
            if party in self._shares and all_lanes <= reserved:
                continue
            with_room = self._list_with_room(
                first, [lane for lane in first.bid.lanes if lane not in reserved]
            )
            if with_room:
                return self._match(line, with_room)
            if party not in self._shares and self._may_wait_in_engine(first):
                return first, first.bid.lanes
            reserved |= all_lanes
        return None

    def _may_wait_in_engine(self, turn: Booking) -> bool:
        """Decides for a party's only request. An engine gives it its very next place, but another may have one sooner."""
        return len(turn.bid.lanes) == 1 or self._clock() - turn.asked_seconds > MAX_ONLY_WAIT_SECONDS

    def _match(self, line: dict[Booking, None], with_room: list[Lane]) -> tuple[Booking, Sequence[Lane]]:
        """Prefers a request whose prompt is cached where the room is, so that full engines keep their sessions."""
        first = next(iter(line))
        if len(with_room) == len(first.bid.lanes):
            return first, with_room
        for turn in itertools.islice(line, LOOKAHEAD):
            if turn.homes is None or turn is first:
                turn.homes = self.chooser.find_homes(turn.bid.lanes, turn.bid.blocks)
            if homes := self._list_with_room(turn, [lane for lane in with_room if lane in turn.homes]):
                return turn, with_room if turn is first else homes
        # The chooser weighs the wait at its home against the work elsewhere.
        return first, [*with_room, *(first.homes or ())]

    def _rank_line(self, entry: tuple[_LineKey, dict[Booking, None]]) -> tuple[int, int]:
        (party, _), line = entry
        return self._shares.get(party, 0), next(iter(line)).number

    def _list_with_room(self, turn: Booking, lanes: list[Lane]) -> list[Lane]:
        _, blocks, _, claim = turn.bid
        assert claim is not None
        return [lane for lane in lanes if self._find_room(lane).fits(lane, blocks, claim.token_ratio)]

    def _place(self, turn: Booking, lanes: Sequence[Lane]) -> None:
        _, blocks, session, claim = turn.bid
        ticket = turn.ticket = self.chooser.place(lanes, blocks, session)
        if claim is None:
            return
        room = self._find_room(ticket.lane)
        kv_tokens = room.estimate_kv(ticket.lane, blocks, claim.token_ratio)
        work_tokens = ticket.work_tokens * claim.token_ratio
        turn.occupant = Occupant(blocks, kv_tokens, work_tokens, claim.is_streamed, self._clock())
        room.enter(turn.occupant)
        self._change_share(turn.bid, +1)

    def _change_share(self, bid: Bid, sign: int) -> None:
        """A share counts a party's requests, and the context that they hold."""
        assert bid.claim is not None
        party = bid.claim.party
        weight = BATCH_WEIGHT if bid.claim.is_batch else 1
        self._shares[party] += sign * weight * (DECODE_REQUEST_TOKENS + bid.blocks.tokens)
        if not self._shares[party]:
            del self._shares[party]

    def _leave_line(self, turn: Booking) -> None:
        key = _find_line_key(turn.bid)
        line = self._lines.get(key, {})
        line.pop(turn, None)
        if not line:
            self._lines.pop(key, None)

    def _find_room(self, lane: Lane) -> Room:
        room = self._rooms.get(lane)
        if room is None:
            room = self._rooms[lane] = Room()
        return room


def _find_line_key(bid: Bid) -> _LineKey:
    assert bid.claim is not None
    return bid.claim.party, frozenset(bid.lanes)
