"""How long a body just below ``max_body`` holds up another stream, and how much memory it takes."""

import asyncio
import base64
import contextlib
import gzip
import random
import re
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final, NamedTuple

from bench.proxies.contenders import WITH_KEYS, Contender, Contenders
from bench.proxies.streams import MockEngines
from bench.proxies.wire import MODEL, Client
from bench.report import Row

BODY_BYTES: Final = 30_000_000
MAX_PAUSE_SECONDS: Final = 0.5
MAX_GROWTH_RATIO: Final = 3.0
TOKEN_SECONDS: Final = 0.005
_PICTURE: Final = b'"messages":[{"role":"user","content":[{"type":"image_url","image_url":{"url":"%b"}}]}]'


def _fill(piece: bytes) -> bytes:
    return piece * (BODY_BYTES // len(piece))


def _make_picture() -> bytes:
    return b"data:image/png;base64," + base64.b64encode(random.Random(1).randbytes(BODY_BYTES * 3 // 4))


FIELDS: Final[dict[str, Callable[[], bytes]]] = {
    "text": lambda: b'"messages":[{"role":"user","content":"%b"}]' % _fill(rb"a \"line\" of text\n"),
    "token ids": lambda: b'"prompt":[%b1]' % _fill(b"1,"),
    "empty messages": lambda: b'"messages":[%b{}]' % _fill(b"{},"),
    "NaNs": lambda: b'"prompt":[%b1]' % _fill(b"NaN,"),
    "token ids and a NaN": lambda: b'"sampling_params":{"x":[%bNaN]}' % _fill(b"1,"),
    "top-level keys": lambda: b",".join(b'"%07d":1' % number for number in range(BODY_BYTES // 12)),
    "base64": lambda: _PICTURE % _make_picture(),
}


class Strain(NamedTuple):
    """``pause_cpu_seconds`` is the gateway's own time within a pause, which a busy machine does not lengthen."""

    pause_seconds: float
    pause_cpu_seconds: float
    peak_bytes: int


async def large_body_rows(engines: MockEngines) -> AsyncIterator[Row]:
    for kind, make_fields in FIELDS.items():
        body = b'{"model":"%b","stream":true,%b}' % (MODEL.encode(), make_fields())
        ways = {
            "alone": (1, body, b""),
            "gzipped": (1, gzip.compress(body, compresslevel=1), b"Content-Encoding: gzip\r\n"),
            "eight at once": (8, body, b""),
        }
        with Contenders() as contenders:
            gateway = await contenders.start(WITH_KEYS, engines.ports)
            idle_bytes = gateway.resident_bytes()
            for way, (count, sent, header_lines) in ways.items():
                strain = await _measure_strain(engines, gateway, [sent] * count, header_lines)
                yield _make_row(
                    f"30 MB of {kind}, {way}", strain, (strain.peak_bytes - idle_bytes) / count / len(body)
                )


def _make_row(what: str, strain: Strain, growth_ratio: float) -> Row:
    return Row(
        what,
        f"pause {strain.pause_cpu_seconds:.2f} s of CPU ({strain.pause_seconds:.2f} s), memory {growth_ratio:.1f} x",
        f"{MAX_PAUSE_SECONDS:g} s, {MAX_GROWTH_RATIO:g} x",
        strain.pause_cpu_seconds <= MAX_PAUSE_SECONDS and growth_ratio <= MAX_GROWTH_RATIO,
    )


async def _measure_strain(
    engines: MockEngines, gateway: Contender, bodies: list[bytes], header_lines: bytes
) -> Strain:
    pause_seconds = pause_cpu_seconds = 0.0
    _reset_peak(gateway)
    async with engines.hold_streams(gateway.port, 1) as held:
        answers = asyncio.gather(*(_send(gateway.port, body, header_lines) for body in bodies))
        while not answers.done():
            began_seconds = time.perf_counter()
            began_cpu_seconds = gateway.cpu_seconds()
            await asyncio.sleep(TOKEN_SECONDS)
            await engines.step(held)
            pause_cpu_seconds = max(pause_cpu_seconds, gateway.cpu_seconds() - began_cpu_seconds)
            pause_seconds = max(pause_seconds, time.perf_counter() - began_seconds)
        await answers
    return Strain(pause_seconds, pause_cpu_seconds, _read_peak_bytes(gateway))


async def _send(port: int, body: bytes, header_lines: bytes) -> None:
    with contextlib.closing(await Client.connect(port)) as client:
        status = await client.chat(body, header_lines)
    assert status == 200, status


def _reset_peak(gateway: Contender) -> None:
    for process in gateway.processes:
        Path(f"/proc/{process.pid}/clear_refs").write_text("5")


def _read_peak_bytes(gateway: Contender) -> int:
    statuses = "".join(Path(f"/proc/{process.pid}/status").read_text() for process in gateway.processes)
    return 1024 * sum(map(int, re.findall(r"VmHWM:\s*(\d+)", statuses)))
