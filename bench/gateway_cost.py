"""What the gateway costs beside that of 0.7.0, SMG alone and nginx, and what large bodies do to it."""

import argparse
import collections
import contextlib
import inspect
import random
import statistics
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final

import uvloop

from bench.proxies.contenders import OURS, RELEASE, SMG, WITH_KEYS, Contender, Contenders, list_names
from bench.proxies.large_bodies import large_body_rows
from bench.proxies.streams import MockEngines
from bench.proxies.wire import Client, encode_chat, in_time
from bench.report import Row, report_and_exit

PARTS: Final = ("streams", "requests", "bodies")
ROUNDS: Final = 5
STEPS_BY_STREAMS: Final = {1: 100, 1000: 6}
REQUESTS_BY_KILOBYTES: Final = {4: 60, 400: 16}  # in each round
TURNS: Final = 4
MESSAGE_CHARS: Final = 1850  # with its escapes and its role, about 2 kB
DIRECT: Final = "direct"

MIN_EVENT_RATIOS: Final = {1000: {RELEASE: 1.7, SMG: 1.0}}  # by streams
MAX_CPU_RATIOS: Final = {400: {SMG: 0.4}}  # by kB
MAX_TTFT_RATIOS: Final = {4: {SMG: 1.5}, 400: {SMG: 0.5}}

Samples = dict[str, list[float]]


def make_row(
    what: str, figures: Mapping[str, float], bounds: Mapping[str, float], *, at_least: bool = False
) -> Row:
    measured = ", ".join(f"{name} {figure:.3g}" for name, figure in figures.items())
    bound = ", ".join(f"{'>=' if at_least else '<='} {ratio:g} x {name}" for name, ratio in bounds.items())
    limits = [ratio * figures[name] for name, ratio in bounds.items()]
    ours = [figures[name] for name in (OURS, WITH_KEYS)]
    holds = all(min(ours) >= limit if at_least else max(ours) <= limit for limit in limits)
    return Row(what, measured, bound, holds)


def shuffle(gateways: Mapping[str, Contender]) -> list[tuple[str, Contender]]:
    return random.sample(list(gateways.items()), len(gateways))


async def measure_event_rates(
    engines: MockEngines, gateways: Mapping[str, Contender], streams: int, steps: int
) -> Samples:
    """Returns each round's thousands of events for a CPU second."""
    rates: Samples = {name: [] for name in gateways}
    async with contextlib.AsyncExitStack() as stack:
        held = {}
        for name, gateway in gateways.items():
            held[name] = await stack.enter_async_context(engines.hold_streams(gateway.port, streams))
        for _ in range(ROUNDS):
            for name, gateway in shuffle(gateways):
                began_seconds = gateway.cpu_seconds()
                for _ in range(steps):
                    await engines.step(held[name])
                rates[name].append(streams * steps / 1000 / (gateway.cpu_seconds() - began_seconds))
    return rates


async def stream_rows(engines: MockEngines, gateways: Mapping[str, Contender]) -> AsyncIterator[Row]:
    for streams, steps in STEPS_BY_STREAMS.items():
        rates = await measure_event_rates(engines, gateways, streams, steps)
        medians = {name: statistics.median(each) for name, each in rates.items()}
        bounds = MIN_EVENT_RATIOS.get(streams, {})
        yield make_row(f"1,000 events a CPU second, {streams:,} streams", medians, bounds, at_least=True)


def make_bodies(rng: random.Random, size_bytes: int, count: int) -> list[bytes]:
    """Returns agents' requests, with source code as their text. The turns of one differ only in the last message."""
    source = inspect.getsource(argparse)

    def make_message(role: str) -> dict[str, str]:
        start = rng.randrange(len(source) - MESSAGE_CHARS)
        return {"role": role, "content": source[start : start + MESSAGE_CHARS]}

    bodies = []
    for _ in range(count // TURNS):
        history = [
            make_message("assistant" if number % 2 else "user") for number in range(size_bytes // 2000 - 1)
        ]
        bodies += [encode_chat([*history, make_message("user")]) for _ in range(TURNS)]
    return bodies


async def measure_requests(gateway: Contender, bodies: Sequence[bytes]) -> tuple[float, list[float]]:
    """Returns the CPU time for a request, and each TTFT, in milliseconds."""
    ttfts_ms = []
    with contextlib.closing(await Client.connect(gateway.port)) as client:
        began_seconds = gateway.cpu_seconds()
        for body in bodies:
            status = await in_time(client.chat(body))
            assert status == 200, status
            assert client.ttft_seconds is not None
            ttfts_ms.append(1000 * client.ttft_seconds)
        return 1000 * (gateway.cpu_seconds() - began_seconds) / len(bodies), ttfts_ms


async def request_rows(engines: MockEngines, gateways: Mapping[str, Contender]) -> AsyncIterator[Row]:
    rng = random.Random(1)
    with_direct = {**gateways, DIRECT: Contender(engines.ports[0], ())}
    for kilobytes, count in REQUESTS_BY_KILOBYTES.items():
        cpu_ms: Samples = collections.defaultdict(list)
        ttfts_ms: Samples = collections.defaultdict(list)
        for _ in range(ROUNDS):
            bodies = make_bodies(rng, 1000 * kilobytes, count)
            for name, gateway in shuffle(with_direct):
                request_ms, round_ttfts_ms = await measure_requests(gateway, bodies)
                cpu_ms[name].append(request_ms)
                ttfts_ms[name] += round_ttfts_ms
        medians = {name: statistics.median(cpu_ms[name]) for name in gateways}
        yield make_row(f"CPU for {kilobytes} kB, ms", medians, MAX_CPU_RATIOS.get(kilobytes, {}))
        lowest_tenths = {name: statistics.quantiles(each, n=10)[0] for name, each in ttfts_ms.items()}
        added_ms = {name: lowest_tenths[name] - lowest_tenths[DIRECT] for name in gateways}
        yield make_row(f"added TTFT at {kilobytes} kB, p10, ms", added_ms, MAX_TTFT_RATIOS[kilobytes])


async def measure(parts: Sequence[str]) -> list[Row]:
    engines = MockEngines()
    await engines.start()
    rows = []
    with Contenders() as contenders:
        names = list_names() if {"streams", "requests"}.intersection(parts) else []
        gateways = {name: await contenders.start(name, engines.ports) for name in names}
        if "requests" in parts:
            rows += [row async for row in request_rows(engines, gateways)]
        if "streams" in parts:
            rows += [row async for row in stream_rows(engines, gateways)]
    if "bodies" in parts:
        rows += [row async for row in large_body_rows(engines)]
    return rows


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m bench.gateway_cost", description=__doc__)
    parser.add_argument("--part", nargs="+", choices=PARTS, default=PARTS)
    report_and_exit(uvloop.run(measure(parser.parse_args().part)))
