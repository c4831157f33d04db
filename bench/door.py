"""What the door and the chooser add to a request and to a token, and how many choices a door makes."""

import asyncio
import collections
import random
import statistics
from collections.abc import AsyncIterator
from typing import Final

import uvloop

from bench.gateway_cost import REQUESTS_BY_KILOBYTES, ROUNDS, STEPS_BY_STREAMS, make_bodies, measure_requests
from bench.proxies.contenders import OURS, Contender, Contenders
from bench.proxies.streams import MockEngines
from bench.proxies.wire import in_time
from bench.proxies.with_doors import start_door, use_door
from bench.report import Row, report_and_exit
from kvtierd.gateway.relay.choice import DEFAULT_L1_TOKENS, hash_blocks
from kvtierd.gateway.relay.choice_link import (
    ChoiceLink,
    ChoiceMessage,
    FirstToken,
    KnownLanes,
    LaneFacts,
    PlaceRequest,
    RequestEnded,
)
from kvtierd.gateway.relay.doors import CHOICES, make_caller_context
from tests.support.door_lab import write_identity

MAX_ADDED_MS: Final = {4: 1.5}  # by kB; for a large body, encrypting it takes most of that
CHOSEN_ENGINES: Final = 64
CHOICES_BY_KILOBYTES: Final = {4: 2000, 400: 400}
OPEN_REQUESTS: Final = 128


async def ttft_rows(alone: Contender, with_door: Contender) -> AsyncIterator[Row]:
    rng = random.Random(1)
    for kilobytes, count in REQUESTS_BY_KILOBYTES.items():
        ttfts_ms = collections.defaultdict(list)
        for _ in range(ROUNDS):
            bodies = make_bodies(rng, 1000 * kilobytes, count)
            for gateway in rng.sample([alone, with_door], 2):
                _, round_ttfts_ms = await measure_requests(gateway, bodies)
                ttfts_ms[gateway.port] += round_ttfts_ms
        before_ms, after_ms = (
            statistics.quantiles(ttfts_ms[each.port], n=10)[0] for each in (alone, with_door)
        )
        bound_ms = MAX_ADDED_MS.get(kilobytes)
        yield Row(
            f"TTFT that door and chooser add at {kilobytes} kB, p10",
            f"{after_ms - before_ms:.2f} ms, to {before_ms:.2f} ms",
            f"<= {bound_ms:g} ms" if bound_ms else "",
            bound_ms is None or after_ms - before_ms <= bound_ms,
        )


async def token_rows(engines: MockEngines, gateway: Contender, door: Contender) -> AsyncIterator[Row]:
    """Both carry the same tokens at the same time."""
    for streams, steps in STEPS_BY_STREAMS.items():
        async with engines.hold_streams(gateway.port, streams) as held:
            began_seconds = (door.cpu_seconds(), gateway.cpu_seconds())
            for _ in range(ROUNDS * steps):
                await engines.step(held)
            door_us, gateway_us = (
                1e6 * (each.cpu_seconds() - began) / (streams * ROUNDS * steps)
                for each, began in zip((door, gateway), began_seconds, strict=True)
            )
        measured = f"door {door_us:.1f} us, gateway {gateway_us:.1f} us"
        yield Row(
            f"CPU for a token, {streams:,} streams", measured, "<= the gateway's", door_us <= gateway_us
        )


class _Questioner(ChoiceLink):
    def __init__(self) -> None:
        super().__init__(max_missed_pings=10)
        self.answers: asyncio.Queue[ChoiceMessage] = asyncio.Queue()

    def take(self, message: ChoiceMessage) -> None:
        self.answers.put_nowait(message)


async def chooser_rows(contenders: Contenders) -> AsyncIterator[Row]:
    """One question at a time, so that the door cannot gain by reading several at once."""
    door, processes = await start_door(contenders)
    door.admit(identity := write_identity(door.directory / "caller"))
    address = door.address
    context = make_caller_context(identity, address, CHOICES)
    await asyncio.sleep(1)  # until the launcher has the port
    _, link = await asyncio.get_running_loop().create_connection(
        _Questioner, address.host, address.port, ssl=context
    )
    indexes = list(range(CHOSEN_ENGINES))
    link.send_now(
        KnownLanes([LaneFacts(str(index), DEFAULT_L1_TOKENS, 128, True, False) for index in indexes])
    )
    for kilobytes, count in CHOICES_BY_KILOBYTES.items():
        prompts = [
            hash_blocks("m", [body]) for body in make_bodies(random.Random(1), 1000 * kilobytes, count)
        ]
        began_seconds = processes.cpu_seconds()
        for number, (hashes, ends, tokens) in enumerate(prompts, OPEN_REQUESTS):
            link.send_now(PlaceRequest(number, indexes, list(hashes), list(ends), tokens, 0))
            await in_time(link.answers.get())
            link.send_soon(FirstToken(number))
            link.send_soon(RequestEnded(number - OPEN_REQUESTS))
        rate = count / (processes.cpu_seconds() - began_seconds)
        yield Row(f"choices among {CHOSEN_ENGINES} engines, {kilobytes} kB", f"{rate:,.0f} a CPU second")
    link.abort()


async def measure() -> list[Row]:
    engines = MockEngines()
    await engines.start()
    with Contenders() as contenders:
        alone, with_door = [await contenders.start(OURS, engines.ports) for _ in range(2)]
        door, door_processes = await start_door(contenders, engines.ports)
        await use_door(with_door, door)
        return [
            *[row async for row in ttft_rows(alone, with_door)],
            *[row async for row in token_rows(engines, with_door, door_processes)],
            *[row async for row in chooser_rows(contenders)],
        ]


if __name__ == "__main__":
    report_and_exit(uvloop.run(measure()))
