"""Gives each request a line in the gateway's log and a count in its metrics."""

import dataclasses
import datetime
import functools
import json
import os
import queue
import select
import threading
import time
from collections.abc import Iterable
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, generate_latest

from kvtierd.gateway.relay import metric_names
from kvtierd.gateway.relay.endings import Ending
from kvtierd.gateway.relay.engine import Engine
from kvtierd.gateway.relay.metric_names import Miss, name_miss_count
from kvtierd.gateway.relay.team_counts import TeamCounts
from kvtierd.gateway.relay.usage import Tokens

MAX_WAITING_LINES: Final = 20_000
GATHER_SECONDS: Final = 0.02
_CLIENT_LEFT: Final = Ending(499)
_encode: Final = json.JSONEncoder(ensure_ascii=False, check_circular=False).encode


@dataclasses.dataclass(slots=True)
class LogEntry:
    """One request. A client chooses only its id; the other texts are those of the operator, the engines or kvtierd.

    Attributes:
        team: The name of its key.
        model: The client's name for it, if that is a known one.
        served_name: The model under which it is counted.
        head_status: That of a stream, which the client got before the ending was known; else 0.
        engines: Those of all attempts.
        wait_seconds: In the gateway, for a place and for its turn.
        ttft_seconds: Since its arrival. Only a stream has one.
        tokens: By the engine's count, if the answer has come that far.
    """

    id: str
    path: str
    team: str = ""
    model: str = ""
    served_name: str = ""
    ending: Ending = _CLIENT_LEFT
    head_status: int = 0
    retries: int = 0
    engines: list[str] = dataclasses.field(default_factory=list)
    wait_seconds: float = 0.0
    ttft_seconds: float | None = None
    tokens: Tokens | None = None
    miss: Miss | None = None
    began_seconds: float = dataclasses.field(default_factory=time.monotonic)


class RequestLog:
    """A thread writes the lines. While the log takes none, they are dropped and counted, so that no request waits."""

    def __init__(self, fd: int = 1) -> None:
        self._fd = fd
        self._waiting: queue.SimpleQueue[tuple[LogEntry, float, float] | None] = queue.SimpleQueue()
        registry = self._registry = CollectorRegistry()
        labels = ("path", "status_code", "error_code", "model")
        responses = Counter(metric_names.RESPONSES, "Responses to clients.", labels, registry=registry)
        self._find_counter = functools.cache(responses.labels)
        self._retries = Counter(metric_names.RETRIES, "Attempts after a request's first.", registry=registry)
        self._dropped = Counter(
            metric_names.DROPPED_LINES, "Requests without a line in the log.", registry=registry
        )
        self._in_flight = Gauge(
            metric_names.IN_FLIGHT, "Requests that have left the queue.", registry=registry
        )
        self._health = Gauge(metric_names.HEALTH, "1 for a healthy worker.", ["worker"], registry=registry)
        self._chooser = Gauge(
            metric_names.CHOOSER,
            "1 for the host whose door chooses for this gateway.",
            ["host"],
            registry=registry,
        )
        self._lost_hits = Gauge(
            metric_names.LOST_HITS,
            "Expected hits that an engine has lacked in a row.",
            ["engine"],
            registry=registry,
        )
        self._teams = TeamCounts()
        self._writer = threading.Thread(target=self._write_lines, daemon=True)
        self._writer.start()

    def add(self, entry: LogEntry) -> None:
        self._find_counter(entry.path, entry.ending.status, entry.ending.error, entry.served_name).inc()
        if entry.served_name:
            self._teams.add(entry.team, entry.served_name, _count(entry))
        if entry.retries:
            self._retries.inc(entry.retries)
        if self._waiting.qsize() < MAX_WAITING_LINES:
            self._waiting.put((entry, time.time(), time.monotonic() - entry.began_seconds))
        else:
            self._dropped.inc()

    def render_metrics(self, in_flight: int, engines: Iterable[Engine], chooser_host: str) -> bytes:
        self._chooser.clear()
        if chooser_host:
            self._chooser.labels(chooser_host).set(1)
        self._in_flight.set(in_flight)
        self._health.clear()
        self._lost_hits.clear()
        for engine in engines:
            if lost_hits := engine.lost_hits.count(time.monotonic()):
                self._lost_hits.labels(engine.name).set(lost_hits)
            for rank in range(len(engine.lanes)):
                self._health.labels(engine.listing.url + (f"@{rank}" if rank else "")).set(engine.is_healthy)
        return generate_latest(self._registry) + self._teams.render()

    def close(self) -> None:
        """Waits briefly for the lines that are left."""
        self._waiting.put(None)
        self._writer.join(1)

    def _write_lines(self) -> None:
        lines = b""
        while (waiting := self._waiting.get()) is not None:
            line = format_line(*waiting).encode(errors="backslashreplace")
            # Up to this size a write is atomic, so that the lines of a retired relay cannot split it.
            if len(lines) + len(line) > select.PIPE_BUF:
                self._write(lines)
                lines = b""
            lines += line
            if self._waiting.empty():
                self._write(lines)
                lines = b""
                # A wake-up for each line would take the GIL from each next request.
                time.sleep(GATHER_SECONDS)
        self._write(lines)

    def _write(self, lines: bytes) -> None:
        try:
            os.write(self._fd, lines)
        except OSError:
            self._dropped.inc(lines.count(b"\n"))


def _count(entry: LogEntry) -> dict[str, float]:
    """Returns what the request adds to ``TEAM_COUNTS``."""
    counts = {"requests": 1, "wait_seconds": entry.wait_seconds}
    if entry.tokens is not None:
        counts["prompt_tokens"] = entry.tokens.prompt
        counts["cached_tokens"] = entry.tokens.cached or 0
        counts["generated_tokens"] = entry.tokens.generated
    if entry.ttft_seconds is not None:
        counts["first_tokens"] = 1
        counts["ttft_seconds"] = entry.ttft_seconds
    if entry.miss is not None:
        counts[name_miss_count(entry.miss)] = 1
    return counts


def format_line(entry: LogEntry, ended_unix_seconds: float, duration_seconds: float) -> str:
    """Returns a line of JSON, with the time at which the request began."""
    began = datetime.datetime.fromtimestamp(ended_unix_seconds - duration_seconds, datetime.UTC)
    prompt_tokens, cached_tokens, generated_tokens = entry.tokens or (None, None, None)
    fields = {
        "time": began.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "id": entry.id,
        "team": entry.team,
        "model": entry.model,
        "path": entry.path,
        "status": entry.head_status or entry.ending.status,
        "engine": " ".join(entry.engines),
        "seconds": round(duration_seconds, 3),
        "wait_seconds": round(entry.wait_seconds, 3),
        "ttft_seconds": entry.ttft_seconds and round(entry.ttft_seconds, 3),
        "prompt_tokens": prompt_tokens,
        "cached_tokens": cached_tokens,
        "generated_tokens": generated_tokens,
    }
    if entry.miss is not None:
        fields["miss"] = entry.miss
    if entry.ending.error:
        fields["error"] = entry.ending.error
    return _encode(fields) + "\n"
