"""One team's TTFT beside another's flood, and what turns cost in throughput, on simulated engines."""

import bisect
import dataclasses
import itertools
import random
import statistics
from collections.abc import Callable, Hashable, Iterator
from typing import Final, NamedTuple

from bench.report import Row, report_and_exit
from bench.routing.engines import L1_TOKENS, MAX_BATCH, POOL_TOKENS_PER_ENGINE, Pool, SimulatedEngine
from bench.routing.simulation import SimulatedClock
from bench.routing.traffic import Turn, TurnMaker
from kvtierd.gateway.relay.choice import Cache, Chooser, Lane
from kvtierd.gateway.relay.load_watch import WANTED_SECONDS
from kvtierd.gateway.relay.room import Load
from kvtierd.gateway.relay.turns import Bid, Claim, Turns

MIN_THROUGHPUT_RATIO: Final = 0.97
WAITING_PREFILL_SECONDS: Final = 1.0  # the price of that throughput, for a flood that is limited by prefill
BLOCK_TOKENS: Final = 128
HOP_SECONDS: Final = 0.01  # from the gateway's choice to the engine's queue
VISITOR_PAUSE_SECONDS: Final = 10.0  # on average
VISITOR_TOKENS: Final = (2000, 100)  # its prompt and its answer
WARM_UP_SHARE: Final = 0.2
_FLOOD, _VISITOR = range(2)


@dataclasses.dataclass(frozen=True, slots=True)
class Flood:
    """Clients that each send their next request when they have the last answer. Lengths vary by half around these.

    Attributes:
        shared_tokens: The start that all prompts have in common.
        own_tokens: What follows it in all prompts of one client.
    """

    name: str
    engines: int
    clients: int
    new_tokens: int
    output_tokens: int
    shared_tokens: int = 0
    own_tokens: int = 0
    max_batch: int = MAX_BATCH
    is_streamed: bool = True
    has_pool: bool = True

    @property
    def is_limited_by_prefill(self) -> bool:
        return self.new_tokens > 20 * self.output_tokens


FLOODS: Final = (
    Flood("seats", 1, 200, 500, 400, max_batch=16),
    Flood("seats, whole answers", 4, 400, 500, 400, max_batch=16, is_streamed=False),
    Flood("KV", 1, 100, 1000, 800, own_tokens=30_000),
    Flood("KV, whole answers", 1, 100, 1000, 800, own_tokens=30_000, is_streamed=False),
    Flood("KV, one long start", 1, 400, 4000, 2000, shared_tokens=20_000),
    Flood("KV, no pool", 4, 100, 1000, 800, own_tokens=30_000, has_pool=False),
    Flood("prefill", 1, 100, 3000, 20),
    Flood("prefill, whole answers", 4, 400, 3000, 20, is_streamed=False),
    Flood("prefill, long prompts", 4, 100, 30_000, 100),
)


class Outcome(NamedTuple):
    """Of the visitor, means. ``place_seconds`` passed until any other request had its first token or ended."""

    ttft_seconds: float
    place_seconds: float
    flood_tokens_per_second: float


class Scene:
    """The gateway's real ``Turns`` before simulated engines, with their gauges read as the gateway does."""

    def __init__(self, flood: Flood, seconds: float, *, has_turns: bool, seed: int = 1) -> None:
        self._flood = flood
        self._seconds = seconds
        self._has_turns = has_turns
        self._seed = seed
        self._clock = SimulatedClock()
        self._maker = TurnMaker(BLOCK_TOKENS)
        self._numbers = itertools.count()
        pool = Pool(flood.engines * POOL_TOKENS_PER_ENGINE * 3 // BLOCK_TOKENS if flood.has_pool else 0)
        self._engines = {
            Lane(str(number), Cache(L1_TOKENS), BLOCK_TOKENS, flood.has_pool, False, True, flood.max_batch): (
                SimulatedEngine(self._clock, pool, BLOCK_TOKENS, max_batch=flood.max_batch)
            )
            for number in range(flood.engines)
        }
        self._turns = Turns(Chooser(), self._clock.time)
        self._turns.chooser.size_pool(self._engines)
        self._visits: list[tuple[float, float]] = []  # when each came, and when it had its first token
        self._freed_seconds: list[float] = []
        self._flood_tokens = 0

    def run(self) -> Outcome:
        for client in range(self._flood.clients):
            self._clock.call_at(
                client / 1000, self._send_flood, client, random.Random(f"{self._seed} {client}")
            )
        rng = random.Random(self._seed)
        at_seconds = WARM_UP_SHARE * self._seconds
        while (at_seconds := at_seconds + rng.uniform(0, 2 * VISITOR_PAUSE_SECONDS)) < 0.9 * self._seconds:
            self._clock.call_at(at_seconds, self._send_visitor)
        self._read_gauges()
        self._clock.run()
        freed = self._freed_seconds
        places = [freed[bisect.bisect(freed, came)] - came for came, _ in self._visits] if freed else [0.0]
        return Outcome(
            statistics.fmean(first_token - came for came, first_token in self._visits),
            statistics.fmean(places),
            self._flood_tokens / ((1 - WARM_UP_SHARE) * self._seconds),
        )

    def _read_gauges(self) -> None:
        for lane, engine in self._engines.items():
            self._turns.take_load(lane, Load(*engine.read_gauges()), 0)
        if self._clock.time() < self._seconds or any(lane.open_requests for lane in self._engines):
            self._clock.call_at(self._clock.time() + WANTED_SECONDS, self._read_gauges)

    def _send_flood(self, client: int, rng: random.Random) -> None:
        flood = self._flood
        start: list[Hashable] = ["shared"] * (flood.shared_tokens // BLOCK_TOKENS)
        start += [("own", client)] * (flood.own_tokens // BLOCK_TOKENS)
        new_tokens = int(flood.new_tokens * rng.uniform(0.5, 1.5))
        turn = self._make_turn(start, new_tokens, int(flood.output_tokens * rng.uniform(0.5, 1.5)))

        def on_first_token() -> None:
            if flood.is_limited_by_prefill:
                self._freed_seconds.append(self._clock.time())

        def on_end() -> None:
            self._freed_seconds.append(self._clock.time())
            if self._clock.time() < self._seconds:
                is_counted = self._clock.time() > WARM_UP_SHARE * self._seconds
                self._flood_tokens += (new_tokens + turn.output_tokens) * is_counted
                self._clock.call_at(self._clock.time(), self._send_flood, client, rng)

        self._send(turn, Claim(_FLOOD, is_streamed=flood.is_streamed), on_first_token, on_end)

    def _send_visitor(self) -> None:
        came_seconds = self._clock.time()

        def on_first_token() -> None:
            self._visits.append((came_seconds, self._clock.time()))

        def on_end() -> None:
            if self._clock.time() < self._seconds:
                self._flood_tokens += sum(VISITOR_TOKENS)

        self._send(
            self._make_turn([], *VISITOR_TOKENS), Claim(_VISITOR, is_streamed=True), on_first_token, on_end
        )

    def _make_turn(self, start: list[Hashable], new_tokens: int, output_tokens: int) -> Turn:
        contents = itertools.chain(start, itertools.repeat(next(self._numbers)))
        return self._maker.make(contents, len(start) * BLOCK_TOKENS + new_tokens, output_tokens)

    def _send(
        self, request: Turn, claim: Claim, on_first_token: Callable[[], None], on_end: Callable[[], None]
    ) -> None:
        turn = self._turns.ask(
            Bid(list(self._engines), request.blocks, 0, claim if self._has_turns else None)
        )

        def take_first_token() -> None:
            on_first_token()
            if claim.is_streamed:
                turn.on_first_token()

        def take_end() -> None:
            turn.close()
            on_end()

        def submit() -> None:
            engine = self._engines[turn.lane]
            self._clock.call_at(
                self._clock.time() + HOP_SECONDS, engine.submit, request, take_first_token, take_end
            )

        if turn.is_waiting():
            turn.wake_with(submit)
        else:
            submit()


def measure(flood: Flood, seconds: float) -> Iterator[Row]:
    idle = Scene(dataclasses.replace(flood, clients=0), seconds, has_turns=False).run()
    before = Scene(flood, seconds, has_turns=False).run()
    after = Scene(flood, seconds, has_turns=True).run()
    name = f"{flood.name}; {flood.engines} x"
    bound_seconds = 2 * idle.ttft_seconds + after.place_seconds
    if flood.is_limited_by_prefill:
        bound_seconds += WAITING_PREFILL_SECONDS
    measured = f"{after.ttft_seconds:.2f} s; without turns {before.ttft_seconds:.1f} s"
    yield Row(f"{name}: TTFT", measured, f"<= {bound_seconds:.2f} s", after.ttft_seconds <= bound_seconds)
    ratio = after.flood_tokens_per_second / before.flood_tokens_per_second
    yield Row(
        f"{name}: throughput", f"{ratio:.3f} x", f">= {MIN_THROUGHPUT_RATIO} x", ratio >= MIN_THROUGHPUT_RATIO
    )


if __name__ == "__main__":
    report_and_exit(row for flood in FLOODS for row in measure(flood, seconds=1000))
