"""Gives each request a line in the gateway's log and a count in its metrics."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import json
import os
import queue
import re
import threading
import time
from collections.abc import Sequence
from typing import Final

from prometheus_client import CollectorRegistry, Counter, generate_latest

from kvtierd.gateway.smg import RESPONSES_METRIC

MAX_WAITING_LINES: Final = 20_000
_CLIENT_LEFT: Final = 499
_OWN_SERIES: Final = re.compile(rf"^(?:# \w+ )?{RESPONSES_METRIC}\b.*\n".encode(), re.MULTILINE)


@dataclasses.dataclass(slots=True)
class LogEntry:
    """One request. A client chooses only its id; the other texts are those of the operator, the engines or kvtierd.

    Attributes:
        team: The name of its key.
        model: The client's name for it, if that is a known one.
        served_name: The model under which it is counted.
        error: The gateway's own code for a failure; "" for an answer of an engine.
    """

    id: str
    path: str
    team: str = ""
    model: str = ""
    served_name: str = ""
    status: int = _CLIENT_LEFT
    error: str = ""
    engines: Sequence[str] = ()
    began_seconds: float = dataclasses.field(default_factory=time.monotonic)


class RequestLog:
    """A thread writes the lines. While the log takes none, they are dropped and counted, so that no request waits."""

    def __init__(self, fd: int = 1) -> None:
        self._fd = fd
        self._waiting: queue.Queue[tuple[LogEntry, float, float] | None] = queue.Queue(MAX_WAITING_LINES)
        self._registry = CollectorRegistry()
        labels = ("path", "status_code", "error_code", "model")
        self._responses = Counter(RESPONSES_METRIC, "Responses to clients.", labels, registry=self._registry)
        self._dropped = Counter(
            "kvtierd_gateway_dropped_log_lines",
            "Requests without a line in the log.",
            registry=self._registry,
        )
        self._writer = threading.Thread(target=self._write_lines, daemon=True)
        self._writer.start()

    def add(self, entry: LogEntry) -> None:
        self._responses.labels(entry.path, entry.status, entry.error, entry.served_name).inc()
        try:
            self._waiting.put_nowait((entry, time.time(), time.monotonic() - entry.began_seconds))
        except queue.Full:
            self._dropped.inc()

    def add_to_metrics(self, smg_metrics: bytes) -> bytes:
        """Returns SMG's metrics with the responses that clients got in place of those that stand-ins got."""
        return _OWN_SERIES.sub(b"", smg_metrics) + generate_latest(self._registry)

    def close(self) -> None:
        """Waits briefly for the lines that are left."""
        with contextlib.suppress(queue.Full):
            self._waiting.put_nowait(None)
        self._writer.join(1)

    def _write_lines(self) -> None:
        while (waiting := self._waiting.get()) is not None:
            try:
                os.write(
                    self._fd, format_line(*waiting).encode()
                )  # one write, so that SMG's lines cannot split it
            except OSError:
                self._dropped.inc()


def format_line(entry: LogEntry, ended_unix_seconds: float, duration_seconds: float) -> str:
    """Returns a line of JSON, with the time at which the request began."""
    began = datetime.datetime.fromtimestamp(ended_unix_seconds - duration_seconds, datetime.UTC)
    fields = {
        "time": began.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "id": entry.id,
        "team": entry.team,
        "model": entry.model,
        "path": entry.path,
        "status": entry.status,
        "engine": " ".join(entry.engines),
        "seconds": round(duration_seconds, 3),
    }
    return json.dumps(fields | ({"error": entry.error} if entry.error else {})) + "\n"
