"""Runs the real gateway, four of them with a chooser, and that of 0.7.0 before simulated engines, in real time."""

import argparse
import asyncio
import contextlib
import functools
import random
import re
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import uvloop

from bench.proxies.contenders import OURS, RELEASE, Contenders
from bench.proxies.wire import Client, EngineConnection, encode_chat, in_time, serve_engine
from bench.proxies.with_doors import start_door, use_door
from bench.report import Row, report_and_exit
from bench.routing.engines import L1_TOKENS, POOL_TOKENS_PER_ENGINE, Pool, SimulatedEngine
from bench.routing.rules import RULES
from bench.routing.simulation import WARM_UP_SHARE, Setup, schedule_starts, simulate
from bench.routing.traffic import Traffic, Turn, generate, read_mooncake
from kvtierd.gateway.relay.choice import TOKEN_BYTES

MAX_TTFT_RATIO: Final = 0.4
FOUR: Final = "four gateways"
MAX_TTFT_RATIO_OF_FOUR: Final = 1.15
SETTLE_SECONDS: Final = 3.0  # for the gateways to find all engines
LAST_TOKEN_SECONDS: Final = 300.0
_NUMBER: Final = re.compile(rb'"seed":\s*(\d+)')
_LETTERS: Final = bytes(b"abcdefghijklmnopqrstuvwxyz      "[byte % 32] for byte in range(256))


def make_text(seed: int, tokens: int) -> str:
    return random.Random(seed).randbytes(tokens * TOKEN_BYTES).translate(_LETTERS).decode()


def make_body(number: int, turn: Turn, block_tokens: int) -> bytes:
    """The engine finds the request's number in ``seed``."""
    blocks = [make_text(2 * prefix, block_tokens) for prefix in turn.prefixes]
    rest = make_text(2 * number + 1, turn.prompt_tokens - len(blocks) * block_tokens)
    return encode_chat([{"role": "user", "content": "".join(blocks) + rest}], seed=number)


def render_metrics(engine: SimulatedEngine) -> str:
    shape = f'block_size="{engine.block_tokens}",num_gpu_blocks="{L1_TOKENS // engine.block_tokens}"'
    return (
        f"vllm:cache_config_info{{{shape}}} 1\n"
        f"vllm:num_requests_running {engine.running_requests}\n"
        f"vllm:num_requests_waiting {engine.waiting_requests}\n"
        f"vllm:kv_cache_usage_perc {engine.l1.used_share}\n"
    )


async def serve_engines(turns: Sequence[Turn], block_tokens: int, count: int) -> list[int]:
    """Returns the ports of engines with one pool. Of an answer they send the first token and the end."""

    def take_chat(engine: SimulatedEngine, connection: EngineConnection) -> None:
        if number := _NUMBER.search(connection.body_start):
            connection.send_head()
            engine.submit(turns[int(number[1])], connection.send_token, connection.send_end)
        else:
            connection.send_whole_stream()

    pool = Pool(count * POOL_TOKENS_PER_ENGINE // block_tokens)
    engines = [SimulatedEngine(asyncio.get_running_loop(), pool, block_tokens) for _ in range(count)]
    return [
        await serve_engine(functools.partial(take_chat, engine), functools.partial(render_metrics, engine))
        for engine in engines
    ]


async def time_first_token(port: int, body: bytes, clients: contextlib.ExitStack) -> float:
    """The stream stays open until ``clients`` ends."""
    client = await Client.connect(port)
    clients.callback(client.close)
    has_news = asyncio.Event()
    client.on_tokens = lambda _: has_news.set()
    status = client.chat(body)
    status.add_done_callback(lambda _: has_news.set())
    await in_time(has_news.wait(), LAST_TOKEN_SECONDS)
    assert client.ttft_seconds is not None, f"status {status.result()}"
    return client.ttft_seconds


async def start_four(contenders: Contenders, engine_ports: Sequence[int]) -> list[int]:
    """Returns the ports of gateways that have one door, as their chooser and as the way to the engines."""
    door, _ = await start_door(contenders, engine_ports)
    gateways = [await contenders.start(OURS, engine_ports) for _ in range(4)]
    for gateway in gateways:
        await use_door(gateway, door)
    return [gateway.port for gateway in gateways]


async def play(traffic: Traffic, setup: Setup) -> dict[str, list[float]]:
    """Returns each gateway's TTFTs in seconds, without those of the warm-up."""
    loop = asyncio.get_running_loop()
    turns = [session.turns[0] for session in traffic.sessions]
    starts_seconds = schedule_starts(traffic, setup.engines, setup.load)
    warm_up_seconds = WARM_UP_SHARE * max(starts_seconds)
    with Contenders() as contenders:
        ports = {}
        for name in (OURS, RELEASE):
            engine_ports = await serve_engines(turns, traffic.block_tokens, setup.engines)
            ports[name] = [(await contenders.start(name, engine_ports)).port]
        ports[FOUR] = await start_four(
            contenders, await serve_engines(turns, traffic.block_tokens, setup.engines)
        )
        rng = random.Random(1)
        print(f"The requests begin within {max(starts_seconds):.0f} s.", flush=True)
        zero_seconds = loop.time() + SETTLE_SECONDS
        counted: dict[str, list[asyncio.Task[float]]] = {name: [] for name in ports}
        async with asyncio.TaskGroup() as requests:
            for number in sorted(range(len(turns)), key=starts_seconds.__getitem__):
                body = make_body(number, turns[number], traffic.block_tokens)
                await asyncio.sleep(zero_seconds + starts_seconds[number] - loop.time())
                for name, choices in ports.items():
                    request = requests.create_task(time_first_token(rng.choice(choices), body, contenders))
                    if starts_seconds[number] > warm_up_seconds:
                        counted[name].append(request)
    return {name: [request.result() for request in each] for name, each in counted.items()}


def live_rows(traffic: Traffic, setup: Setup) -> list[Row]:
    rows = []
    means_seconds = {}
    for name, ttfts_seconds in uvloop.run(play(traffic, setup)).items():
        means_seconds[name] = statistics.fmean(ttfts_seconds)
        p95_seconds = statistics.quantiles(ttfts_seconds, n=20)[-1]
        rows.append(Row(f"{name}, TTFT", f"mean {means_seconds[name]:.2f} s, p95 {p95_seconds:.1f} s"))
        if name not in RULES:
            continue
        model = simulate(traffic, RULES[name], setup)
        rows.append(
            Row("  simulated", f"mean {model.mean_ttft_seconds:.2f} s, p95 {model.p95_ttft_seconds:.1f} s")
        )
    for name, other, bound in ((OURS, RELEASE, MAX_TTFT_RATIO), (FOUR, OURS, MAX_TTFT_RATIO_OF_FOUR)):
        ratio = means_seconds[name] / means_seconds[other]
        rows.append(
            Row(f"mean TTFT, {name} beside {other}", f"{ratio:.2f} x", f"<= {bound:g} x", ratio <= bound)
        )
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.routing.live", description=__doc__)
    parser.add_argument("trace", nargs="?", type=Path, help="in Mooncake's format; none: generated traffic")
    parser.add_argument("--requests", type=int, default=650)
    parser.add_argument("--engines", type=int, default=8)
    parser.add_argument("--load", type=float, default=0.6)
    options = parser.parse_args()
    traffic = read_mooncake(options.trace, options.requests) if options.trace else generate(options.requests)
    report_and_exit(live_rows(traffic, Setup(options.load, engines=options.engines)))


if __name__ == "__main__":
    main()
