"""The gateway's real rule, and models of two others. Each object chooses among engines of one role."""

import collections
import dataclasses
import math
import random
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from bench.routing.engines import L1_TOKENS, Clock, SimulatedEngine, count_held
from bench.routing.traffic import Turn
from kvtierd.gateway.relay.choice import TOKEN_BYTES, Cache, Chooser, Lane, Ticket


@dataclasses.dataclass(frozen=True, slots=True)
class Group:
    """The engines of one role, and what a rule may need beside them."""

    engines: Sequence[SimulatedEngine]
    has_pool: bool
    clock: Clock
    rng: random.Random


class Placed(NamedTuple):
    engine: SimulatedEngine
    ticket: Ticket


class Rule(Protocol):
    def place(self, turn: Turn) -> Placed: ...


class OurRule:
    """Tells the ``Chooser`` what the relay would."""

    def __init__(self, group: Group) -> None:
        self._engines = {
            Lane("", Cache(L1_TOKENS), each.block_tokens, group.has_pool, each.role == "decode"): each
            for each in group.engines
        }
        self._lanes = list(self._engines)
        self._chooser = Chooser()
        self._chooser.size_pool(self._lanes)

    def place(self, turn: Turn) -> Placed:
        ticket = self._chooser.place(self._lanes, turn.blocks)
        return Placed(self._engines[ticket.lane], ticket)


class LMetricRule:
    """The least product of the tokens to prefill and the open requests. It is told exactly what each L1 holds."""

    def __init__(self, group: Group) -> None:
        self._lanes = {engine: Lane() for engine in group.engines}  # only as counters
        self._rng = group.rng

    def place(self, turn: Turn) -> Placed:
        new_tokens = {each: turn.prompt_tokens - each.count_l1_hit_tokens(turn) for each in self._lanes}

        def rank(engine: SimulatedEngine) -> tuple[int, float]:
            lane = self._lanes[engine]
            return (lane.backlog_tokens + new_tokens[engine]) * (lane.open_requests + 1), self._rng.random()

        engine = min(self._lanes, key=rank)
        return Placed(engine, Ticket(self._lanes[engine], new_tokens[engine], turn.prompt_tokens))


class SmgRule:
    """SMG 1.13's ``cache_aware`` with the options of 0.7.0.

    A long match binds a request to the engines that have it, unless those are crowded. Among the candidates the
    shortest expected wait wins, for which every request has one size and the engines' gauges are up to 10 s old.
    """

    POLL_SECONDS: Final = 10.0
    REQUEST_SECONDS: Final = 1024 / 2000
    FULL_CACHE_WEIGHT: Final = 0.15
    BINDING_SHARE: Final = 0.3
    TREE_TOKENS: Final = 2**26 // TOKEN_BYTES

    def __init__(self, group: Group) -> None:
        self._group = group
        self._lanes = {engine: Lane() for engine in group.engines}  # only as counters
        self._block_tokens = group.engines[0].block_tokens
        self._holders: dict[int, list[SimulatedEngine]] = {}
        self._by_age: collections.OrderedDict[tuple[int, SimulatedEngine], None] = collections.OrderedDict()
        self._believed_requests = dict.fromkeys(group.engines, 0)
        self._used_shares = dict.fromkeys(group.engines, 0.0)
        self._is_polling = False

    def place(self, turn: Turn) -> Placed:
        if not self._is_polling:
            self._poll()
        engine = min(self._find_candidates(turn), key=self._rank)
        self._believed_requests[engine] += 1
        for prefix in reversed(turn.prefixes):
            entry = (prefix, engine)
            if entry in self._by_age:
                self._by_age.move_to_end(entry)
            else:
                self._by_age[entry] = None
                self._holders.setdefault(prefix, []).append(engine)
        return Placed(engine, Ticket(self._lanes[engine], 0, 0))

    def _find_candidates(self, turn: Turn) -> Sequence[SimulatedEngine]:
        matched_blocks = count_held(turn.prefixes, self._holders)
        if matched_blocks * self._block_tokens <= self.BINDING_SHARE * turn.prompt_tokens:
            return self._group.engines
        mean = sum(lane.open_requests for lane in self._lanes.values()) / len(self._lanes)
        margin = min(max(math.ceil(2 * math.sqrt(mean)), 4), 64)
        max_requests = max(1.5 * mean, mean + margin)
        uncrowded = [engine for engine, lane in self._lanes.items() if lane.open_requests <= max_requests]
        holders = self._holders[turn.prefixes[matched_blocks - 1]]
        return [engine for engine in uncrowded if engine in holders] or uncrowded

    def _rank(self, engine: SimulatedEngine) -> tuple[float, float]:
        requests = max(self._believed_requests[engine], self._lanes[engine].open_requests)
        used_share = self._used_shares[engine]
        pressure_seconds = self.FULL_CACHE_WEIGHT * used_share / (1 - used_share)
        return requests * self.REQUEST_SECONDS + pressure_seconds, self._group.rng.random()

    def _poll(self) -> None:
        for engine in self._lanes:
            self._believed_requests[engine] = engine.waiting_requests + engine.running_requests
            self._used_shares[engine] = min(engine.l1.used_share, 0.999)
        self._trim_tree()
        # It rests while all engines do, so that a simulation comes to an end.
        self._is_polling = not self._is_polling or any(self._believed_requests.values())
        if self._is_polling:
            self._group.clock.call_at(self._group.clock.time() + self.POLL_SECONDS, self._poll)

    def _trim_tree(self) -> None:
        for _ in range(len(self._by_age) - self.TREE_TOKENS // self._block_tokens):
            (prefix, engine), _ = self._by_age.popitem(last=False)
            self._holders[prefix].remove(engine)
            if not self._holders[prefix]:
                del self._holders[prefix]


RULES: Final[dict[str, Callable[[Group], Rule]]] = {"ours": OurRule, "0.7.0": SmgRule, "LMetric": LMetricRule}
