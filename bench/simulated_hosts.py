"""Other hosts as the master sees them: each has a certificate, and each of its dies a link that makes lookups."""

import asyncio
import dataclasses
import random
import ssl
import struct
import time
from collections.abc import Sequence
from typing import cast

from kvtierd.endpoint.connect.admission import DIAL_SECONDS, HOP_RETRY_SECONDS
from kvtierd.endpoint.connect.dial import concurrent_handshakes
from kvtierd.endpoint.peers.hop import ANSWER_BYTES, Hello, HopReply, HopVerdict, Port
from kvtierd.endpoint.relay.pump import Receiver
from kvtierd.memcache import framing

CLUSTER = "bench"
CONNECT_SECONDS = 120.0
_LOOKUP = struct.pack("<hhIQI", 0, framing.Opcode.BATCH_IS_EXIST, 0, 1, 4) + b"warm"


@dataclasses.dataclass(frozen=True, slots=True)
class SimulatedHost:
    name: str
    address: str
    tls: ssl.SSLContext


class SimulatedDie(Receiver):
    """One client's link. Like a client's thread it has one call in flight at most."""

    def __init__(self, host: SimulatedHost) -> None:
        self.host = host
        self.transport = cast("asyncio.Transport", None)
        self.lost = asyncio.Event()
        self.latencies_seconds: list[float] = []
        self.misses = 0
        self.repeat = False
        self.sent_at: float | None = None
        self._reply: asyncio.Future[bytes] | None = None
        self._sequence = 0x4000_0000

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.prepare_to_relay(self.transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set()
        if self._reply is not None and not self._reply.done():
            self._reply.set_exception(ConnectionResetError("closed"))

    async def exchange(self, data: bytes) -> bytes:
        if self.transport.is_closing():
            raise ConnectionResetError("closed")
        self._reply = asyncio.get_running_loop().create_future()
        self.transport.write(data)
        return await self._reply

    def look_up(self) -> None:
        if self.sent_at is None:
            self._sequence += 1
            self.sent_at = time.perf_counter()
            self.transport.write(framing.encode_frame(framing.Opcode.BATCH_IS_EXIST, self._sequence, _LOOKUP))

    def data_received(self, data: bytes) -> None:
        if self.sent_at is None:
            if self._reply is not None and not self._reply.done():
                self._reply.set_result(data)
            return
        # Only the MetaService has the key, so a miss made up on the way does not count.
        if framing.count_lookup_hits(framing.Opcode.BATCH_IS_EXIST, data, 1):
            self.latencies_seconds.append(time.perf_counter() - self.sent_at)
        else:
            self.misses += 1
        self.sent_at = None
        if self.repeat:
            self.look_up()


async def _connect(
    host: SimulatedHost, port: int, hello: bool, handshakes: asyncio.Semaphore
) -> SimulatedDie:
    """Connects with the concurrency, the deadline and the retries of a real endpoint."""
    loop = asyncio.get_running_loop()
    while True:
        die = SimulatedDie(host)
        try:
            async with handshakes, asyncio.timeout(DIAL_SECONDS):
                await loop.create_connection(
                    lambda die=die: die,  # type: ignore[misc]
                    "127.0.0.1",
                    port,
                    ssl=host.tls,
                    local_addr=(host.address, 0),
                )
                if hello:
                    reply = await die.exchange(Hello(Port.META, 0, CLUSTER, host.name, joined=True).encode())
                    if HopReply.decode(reply[:ANSWER_BYTES]).verdict != HopVerdict.ACCEPTED:
                        raise ConnectionRefusedError
            if await die.exchange(framing.ANONYMOUS_HANDSHAKE) == framing.HANDSHAKE_ACCEPTED:
                return die
        except OSError:
            pass
        if die.transport is not None:
            die.transport.abort()
        await asyncio.sleep(HOP_RETRY_SECONDS)


async def connect_all(
    hosts: Sequence[SimulatedHost], dies: int, port: int, *, hello: bool = True
) -> list[SimulatedDie]:
    """Connects all dies of all hosts at once."""
    limits = {host: asyncio.Semaphore(concurrent_handshakes(len(hosts))) for host in hosts}
    async with asyncio.timeout(CONNECT_SECONDS):
        return await asyncio.gather(
            *(_connect(host, port, hello, limits[host]) for _ in range(dies) for host in hosts)
        )


async def look_up(dies: Sequence[SimulatedDie], seconds: float, calls_per_second: float = 0) -> list[float]:
    """Makes lookups at this total rate, or without pause. Returns the latencies of the hits."""
    for die in dies:
        die.latencies_seconds.clear()
    if calls_per_second:
        order = random.Random(0).sample(dies, len(dies))
        started, sent = time.monotonic(), 0
        while (elapsed := time.monotonic() - started) < seconds:
            while sent < elapsed * calls_per_second:
                order[sent % len(order)].look_up()
                sent += 1
            await asyncio.sleep(0.001)
    else:
        for die in dies:
            die.repeat = True
            die.look_up()
        await asyncio.sleep(seconds)
        for die in dies:
            die.repeat = False
    async with asyncio.timeout(CONNECT_SECONDS):
        while any(die.sent_at is not None for die in dies):
            await asyncio.sleep(0.002)
    return [latency for die in dies for latency in die.latencies_seconds]
