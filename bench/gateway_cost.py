"""What the gateway costs beside a direct connection and beside that of the previous release, at 1 and 1,000 streams.

The engine is a mock that sends a token every 20 ms, so that each token is an event of its own, as from a real one.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import multiprocessing
import resource
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import aiohttp
import psutil
import uvloop
from aiohttp import web

from bench.report import Row, report_and_exit
from kvtierd.base.releases import PREVIOUS_RELEASE
from kvtierd.plan.gateway import Worker
from kvtierd.workload.demo import free_ports
from tests.support.relay_lab import DRIVER, Gateway
from tests.support.releases import install, unpack

TOKEN_SECONDS = 0.02
TOKENS = 250
PAIRS = 500
MAX_ADDED_MS = 2.0
MIN_TOKEN_RATIO = 0.7
MESSAGES = [{"role": "user", "content": "a word " * 500}]
_CHOICE = {"index": 0, "delta": {"content": " word"}, "logprobs": None, "finish_reason": None}
_CHUNK = {"id": "chatcmpl-" + "0" * 32, "object": "chat.completion.chunk", "created": 1, "model": "m"}
EVENT = f"data: {json.dumps(_CHUNK | {'choices': [_CHOICE]})}\n\n".encode()
END = EVENT.replace(b'"finish_reason": null', b'"finish_reason": "stop"') + b"data: [DONE]\n\n"


async def answer(request: web.Request) -> web.StreamResponse:
    if request.method == "GET":
        status = 200 if request.path in {"/health", "/v1/models"} else 404
        return web.json_response({"data": [{"id": "m", "owned_by": "vllm"}]}, status=status)
    tokens = (await request.json())["max_tokens"]
    stream = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await stream.prepare(request)
    for _ in range(tokens - 1):
        await stream.write(EVENT)
        await asyncio.sleep(TOKEN_SECONDS)
    await stream.write_eof(END)
    return stream


def serve_engine(port: int) -> None:
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    web.run_app(app, host="127.0.0.1", port=port, backlog=4096, print=None, loop=uvloop.new_event_loop())


async def chat(session: aiohttp.ClientSession, url: str, tokens: int) -> float:
    """Returns the milliseconds to the first token."""
    body = {"model": "m", "messages": MESSAGES, "stream": True, "max_tokens": tokens}
    began = time.perf_counter()
    async with session.post(f"{url}/v1/chat/completions", json=body) as response:
        first = await response.content.readany()
        milliseconds = 1000 * (time.perf_counter() - began)
        text = first + await response.content.read()
    assert text.count(b" word") == tokens, text[-200:]
    return milliseconds


def cpu_seconds(process: psutil.Process) -> float:
    """Of all threads below the process. The scheduler's figure is finer than the ticks of ``cpu_times``."""
    members = [process, *process.children(recursive=True)]
    files = [file for each in members for file in Path(f"/proc/{each.pid}/task").glob("*/schedstat")]
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


async def measure(urls: dict[str, str], gateways: dict[str, Gateway]) -> list[Row]:
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        turns = [{name: await chat(session, url, 1) for name, url in urls.items()} for _ in range(PAIRS)]
        ttft = {name: statistics.median(turn[name] for turn in turns) for name in urls}
        added_ms = ttft["now"] - ttft["before"]
        text = ", ".join(f"{name} {ms:.2f} ms" for name, ms in ttft.items())
        rows = [
            Row("TTFT of a chat, median", text, f"{MAX_ADDED_MS:g} ms over before", added_ms <= MAX_ADDED_MS)
        ]
        for streams in (1, 1000):
            rates, seconds = {}, {}
            for name, url in urls.items():
                process = gateways[name].process if name in gateways else None
                used_seconds = cpu_seconds(process) if process else 0
                began = time.perf_counter()
                await asyncio.gather(*(chat(session, url, TOKENS) for _ in range(streams)))
                seconds[name] = time.perf_counter() - began
                if process:
                    rates[name] = streams * TOKENS / (cpu_seconds(process) - used_seconds)
            rows.append(
                Row(f"{streams} streams take", ", ".join(f"{n} {s:.1f} s" for n, s in seconds.items()))
            )
            ratio = rates["now"] / rates["before"]
            text = f"before {rates['before']:,.0f}, now {rates['now']:,.0f}: {ratio:.2f}"
            rows.append(
                Row(
                    f"{streams} streams, tokens a CPU second",
                    text,
                    f"over {MIN_TOKEN_RATIO}",
                    ratio >= MIN_TOKEN_RATIO,
                )
            )
    return rows


def cost_rows() -> Iterator[Row]:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (port,) = free_ports(1)
        engine = multiprocessing.get_context("spawn").Process(target=serve_engine, args=(port,), daemon=True)
        engine.start()
        stack.callback(engine.kill)
        urls = {"direct": f"http://127.0.0.1:{port}"}
        source = unpack(PREVIOUS_RELEASE, root / "release")
        gateways = {}
        for name, tree in {"before": source, "now": Path(__file__).parents[1]}.items():
            (root / name).mkdir()
            gateway = gateways[name] = Gateway(root / name, stack)
            gateway.write(DRIVER.render_workers([Worker(id="mock", url=urls["direct"])]))
            with (
                mock.patch("kvtierd.gateway.driver.LAUNCHER", str(tree / "kvtierd/gateway/run_smg.py")),
                mock.patch("sys.executable", install(tree, root / name / "environment")),
            ):
                gateway.start()
            while not gateway.workers():
                time.sleep(0.1)
            urls[name] = f"http://127.0.0.1:{gateway.port}"
        yield from uvloop.run(measure(urls, gateways))


if __name__ == "__main__":
    report_and_exit(list(cost_rows()))
