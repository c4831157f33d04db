"""How many calls a node could save by merging identical lookups: ``python -m bench.repeated_calls``.

Real clients call the real MetaService through a recording proxy. Only lookups can be merged, since every other call
takes or ends a lease of its own. The shares are upper bounds: a lookup counts if an identical one is still unanswered.
"""

import concurrent.futures
import contextlib
import random
import socket
import socketserver
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

from bench.report import Row, report_and_exit
from kvtierd.emulator.build import ensure_driver
from kvtierd.memcache import framing
from kvtierd.node.planning.inputs import emulator_cache_directory
from tests.e2e.refengine_lab import TEXT, Engine
from tests.support.real_tier import RealTier

ENGINES = 3
RANKS = 4
REQUESTS = 120
VALUE_BYTES = 1024


class _Recorder(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, meta_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Link)
        self.meta_port = meta_port
        self.lock = threading.Lock()
        self.unanswered: dict[tuple[int, int], bytes] = {}  # lookups, by link and sequence number
        self.calls = self.lookups = self.mergeable = 0

    def record(self, link: int, frame: framing.Frame, *, from_client: bool) -> None:
        with self.lock:
            self.calls += from_client and frame.opcode != framing.Opcode.REPLICATE
            if frame.opcode not in framing.LOOKUP_OPCODES:
                return
            if from_client:
                self.lookups += 1
                self.mergeable += frame.body in self.unanswered.values()
                self.unanswered[link, frame.sequence] = frame.body
            else:
                del self.unanswered[link, frame.sequence]

    def take_row(self, what: str) -> Row:
        with self.lock:
            text = f"{self.mergeable / self.calls:.1%} of {self.calls} ({self.lookups} lookups)"
            self.calls = self.lookups = self.mergeable = 0
        return Row(f"calls that could be merged: {what}", text)


class _Link(socketserver.BaseRequestHandler):
    server: _Recorder

    def handle(self) -> None:
        with socket.create_connection(("127.0.0.1", self.server.meta_port)) as meta:
            threading.Thread(target=self._copy, args=(meta, self.request), daemon=True).start()
            self._copy(self.request, meta)

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        from_client, decoder = source is self.request, framing.FrameDecoder()
        handshake_bytes = framing.CLIENT_HANDSHAKE_BYTES if from_client else framing.SERVER_HANDSHAKE_BYTES
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sink.sendall(source.recv(handshake_bytes, socket.MSG_WAITALL))
            while data := source.recv(65536):
                for frame in decoder.feed(data):
                    self.server.record(id(self), frame, from_client=from_client)
                sink.sendall(data)


def _engine_rows(tier: RealTier, recorder: _Recorder) -> Iterator[Row]:
    engines, choice = [Engine(tier) for _ in range(ENGINES)], random.Random(1)

    def ask(number: int, prompt: str) -> None:
        engines[number % ENGINES].post("/v1/completions", {"prompt": prompt, "max_tokens": 1})

    documents = [TEXT[start : start + 384] for start in range(0, 12 * 384, 384)]
    questions = [f"{choice.choice(documents)} {number} {TEXT[:128]}" for number in range(REQUESTS)]
    with concurrent.futures.ThreadPoolExecutor(4 * ENGINES) as clients:
        list(clients.map(ask, range(REQUESTS), questions))
        yield recorder.take_row(f"{ENGINES} engines, questions about 12 documents")
        for number in range(REQUESTS // ENGINES):
            list(clients.map(ask, range(ENGINES), [f"{number} {documents[0]}"] * ENGINES))
        yield recorder.take_row("each prompt sent to all of them at once")


def _rank_row(tier: RealTier, recorder: _Recorder) -> Row:
    """The pattern of SGLang with an MLA model: one rank stores, every rank looks up and loads the same keys."""
    ranks = [tier.client() for _ in range(RANKS)]
    for number in range(REQUESTS):
        keys = [f"{number}-{block}" for block in range(16)]
        ranks[0].call("put_many", keys=keys, size=VALUE_BYTES)
        for call, arguments in (("exist_many", {}), ("get_many", {"size": VALUE_BYTES})):
            for answer in [rank.submit(call, keys=keys, **arguments) for rank in ranks]:
                answer.result(20)
    return recorder.take_row(f"{RANKS} ranks that read the same keys together")


def rows() -> list[Row]:
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.closing(RealTier(Path(folder), ensure_driver(emulator_cache_directory()))) as tier,
        _Recorder(tier.meta_port) as recorder,
    ):
        tier.start_meta()
        tier.start_pool()
        tier.client_meta_port = recorder.server_address[1]
        threading.Thread(target=recorder.serve_forever, daemon=True).start()
        try:
            return [*_engine_rows(tier, recorder), _rank_row(tier, recorder)]
        finally:
            recorder.shutdown()


if __name__ == "__main__":
    report_and_exit(rows())
