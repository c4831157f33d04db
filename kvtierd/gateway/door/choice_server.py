"""Chooses for all gateways that ask here. A gateway's places end with its connection."""

import asyncio
import time
from typing import Final

from kvtierd.gateway.relay.choice import MAX_CACHE_TOKENS, Blocks, Chooser, Lane, Policy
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
from kvtierd.gateway.relay.turns import Bid, Booking, Turns

MAX_MISSED_PINGS: Final = 10  # by then a gateway's own daemon takes it for hung


class ChoiceServer:
    """One chooser, and the lanes that any of the gateways knows."""

    def __init__(self, policy: Policy) -> None:
        self.turns = Turns(Chooser(policy), time.monotonic)
        self.askers: set[GatewayLink] = set()
        self._lanes: dict[str, Lane] = {}

    def find_lanes(self, all_facts: list[LaneFacts]) -> list[Lane]:
        lanes = []
        for facts in all_facts:
            lane = self._lanes.get(facts.name) or Lane(facts.name)
            lane.l1.capacity_tokens = min(facts.l1_tokens, MAX_CACHE_TOKENS)
            lane.hit_unit_tokens = facts.hit_unit_tokens
            lane.has_pool = facts.has_pool
            lane.only_decodes = facts.only_decodes
            lane.tells_load = facts.tells_load
            lane.max_running_requests = facts.max_running_requests
            lane.is_on_trial = facts.is_on_trial
            lanes.append(lane)
        return lanes

    def follow_askers(self) -> None:
        """Keeps only their lanes. An asker that leaves changes nothing, since it mostly comes back."""
        self._lanes = {lane.name: lane for asker in self.askers for lane in asker.lanes}
        self.turns.chooser.size_pool(self._lanes.values())
        self.turns.serve()


class GatewayLink(ChoiceLink):
    """The door's end of one gateway's connection."""

    def __init__(self, choices: ChoiceServer) -> None:
        super().__init__(MAX_MISSED_PINGS)
        self.lanes: list[Lane] = []
        self._choices = choices
        self._turns: dict[int, Booking] = {}

    def take(self, message: ChoiceMessage) -> None:
        if isinstance(message, PlaceRequest):
            self._place(message)
        elif isinstance(message, FirstToken) and message.request in self._turns:
            self._turns[message.request].on_first_token()
        elif isinstance(message, RequestEnded):
            self._close(message.request)
        elif isinstance(message, LaneLoad):
            self._choices.turns.take_load(self.lanes[message.lane], message.load, message.age_seconds)
        elif isinstance(message, KnownLanes):
            self.lanes = self._choices.find_lanes(message.lanes)
            self._choices.follow_askers()

    def _place(self, question: PlaceRequest) -> None:
        self._close(question.request)
        lanes = [self.lanes[index] for index in question.lanes]
        blocks = Blocks(question.hashes, question.ends, question.tokens)
        bid = Bid(lanes, blocks, question.session, question.claim)
        turns = self._choices.turns
        turn = self._turns[question.request] = turns.take(bid) if question.is_settled else turns.ask(bid)

        def answer() -> None:
            self.send_now(LaneChosen(question.request, lanes.index(turn.lane), turn.outlook))

        if turn.is_waiting():
            turn.wake_with(answer)
            self.send_now(RequestHeld(question.request))
        else:
            answer()

    def _close(self, request: int) -> None:
        if (turn := self._turns.pop(request, None)) is not None:
            turn.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._choices.askers.add(self)
        super().connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._choices.askers.discard(self)
        # The latest first, or each place that ends would go to one of its own waiting requests.
        for request in reversed(list(self._turns)):
            self._close(request)
