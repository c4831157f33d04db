"""Sets up a run from its options: reads the dataset, creates the client and the event loop, handles signals."""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import os
import secrets
import signal
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import uvloop

from kvtierd.base.tasks import spawn, survive_errors
from kvtierd.errors import KvtierError, WorkloadError
from kvtierd.tools.dataset.requests import RequestReader
from kvtierd.tools.dataset.skips import Skips
from kvtierd.tools.dataset.times import TimeUnit
from kvtierd.tools.load.client import OpenAiClient
from kvtierd.tools.load.origin import parse_origin
from kvtierd.tools.load.prompts import (
    MOONCAKE_BLOCK_TOKENS,
    LoadSession,
    join_turns,
    salt_text,
    session_from_conversation,
    sessions_from_trace,
)
from kvtierd.tools.load.results import RunFiles
from kvtierd.tools.load.runner import LoadRun, LoadSettings, Say
from kvtierd.tools.load.target import LoadTarget

API_KEY_VARIABLE: Final = "OPENAI_API_KEY"


@dataclasses.dataclass(frozen=True, slots=True)
class RunRequest:
    """The options of one run.

    ``salt`` ``None`` picks a random one and "" disables it. ``limit`` is the maximum number of sessions.
    ``progress_seconds`` is the interval of progress messages. ``trace_block_tokens`` and ``time_unit`` are detected
    if ``None``.
    """

    dataset: Path
    output: Path
    load: LoadSettings
    salt: str | None = None
    limit: int | None = None
    label: str = ""
    trace_block_tokens: int | None = None
    time_unit: TimeUnit | None = None
    chars_per_token: float | None = None
    extra: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    progress_seconds: float = 10.0


def read_api_key(file: Path | None, environment: Mapping[str, str] = os.environ) -> str | None:
    """Returns the API key from the file, or without a file from ``OPENAI_API_KEY``; ``None`` if that is unset.

    An API key is never taken from the command line.

    Raises:
        WorkloadError: the file cannot be read or holds no key; its content is not shown.
    """
    if file is None:
        return environment.get(API_KEY_VARIABLE) or None
    try:
        key = file.read_text(encoding="utf-8-sig").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise WorkloadError(
            f"the key file {file} cannot be read: {type(error).__name__}", code="load.key"
        ) from None
    if not key or not key.isascii() or not key.isprintable() or " " in key:
        raise WorkloadError(f"the key file {file} does not hold one key", code="load.key")
    return key


def read_sessions(
    request: RunRequest, salt: str, *, join: bool = True
) -> tuple[list[LoadSession], dict[str, Any], list[str]]:
    """Reads the dataset, and returns the sessions, facts about the dataset, and notes for the result.

    Without ``join``, each turn of a trace's session is a session of its own.

    Raises:
        WorkloadError: the dataset cannot be read or is empty, or does not fit the way requests arrive.
    """
    skips = Skips()
    prefix = salt_text(salt)
    notes: list[str] = []
    reader = RequestReader(request.dataset, skips, time_unit=request.time_unit)
    unread_sessions: Iterator[LoadSession]
    if reader.is_trace:
        block_tokens = _choose_block_tokens(reader, request.trace_block_tokens, notes)
        requests = reader.trace_requests(block_tokens)
        unread_sessions = sessions_from_trace(
            requests, prefix, block_tokens=block_tokens, chars_per_token=request.chars_per_token
        )
    else:
        if request.trace_block_tokens or request.chars_per_token:
            notes.append(
                "--trace-block and --chars-per-token have no effect, since the dataset has its own prompts"
            )
        unread_sessions = _with_unique_ids(
            session_from_conversation(c, prefix) for c in reader.conversations()
        )
    sessions = list(itertools.islice(unread_sessions, request.limit))
    if join and any(session.group for session in sessions):
        sessions = join_turns(itertools.chain(sessions, unread_sessions))[: request.limit]
    if request.load.arrival == "trace":
        notes += _replay_notes(request, sessions, reader.time_unit)
    elif _has_delays(sessions):
        notes.append("the dataset's delays between turns apply only to bench run --arrival trace")
    notes += [f"left out or changed: {line}" for line in skips.lines()]
    about = {
        "path": str(request.dataset),
        "form": reader.form,
        "sessions": len(sessions),
        "left_out": skips.as_dict(),
    }
    return sessions, about, notes


def _choose_block_tokens(reader: RequestReader, given: int | None, notes: list[str]) -> int:
    """Returns the tokens per hash id: ``given``, else the detected size, else Mooncake's.

    Appends to ``notes`` if the size does not fit the trace, or a size other than Mooncake's was detected.
    """
    fitting = reader.detect_block_tokens(given or MOONCAKE_BLOCK_TOKENS)
    used = given or fitting or MOONCAKE_BLOCK_TOKENS
    if fitting != used:
        notes.append(
            f"each hash id was sent as {used} tokens, which does not fit the trace's lengths:"
            f" set bench run --trace-block {fitting or 'TOKENS'}"
        )
    elif given is None and used != MOONCAKE_BLOCK_TOKENS:
        notes.append(f"the trace's hash ids stand for {used} tokens each")
    return used


def _with_unique_ids(sessions: Iterator[LoadSession]) -> Iterator[LoadSession]:
    """Yields the sessions, with ``#2``, ``#3`` and so on appended to repeated ids."""
    id_counts: collections.Counter[str] = collections.Counter()
    for session in sessions:
        id_counts[session.id] += 1
        count = id_counts[session.id]
        yield session if count == 1 else dataclasses.replace(session, id=f"{session.id}#{count}")


def _has_delays(sessions: list[LoadSession]) -> bool:
    return any(options.delay_seconds for session in sessions for options in session.options)


def _replay_notes(request: RunRequest, sessions: list[LoadSession], unit: TimeUnit | None) -> Iterator[str]:
    """Yields notes on how the timestamps were read.

    Raises ``WorkloadError`` if there are neither timestamps nor delays to replay, or if ``unit`` is ``None``.
    """
    times = [s.timestamp_seconds for s in sessions if s.timestamp_seconds is not None]
    if not times and not any(options.delay_seconds for s in sessions for options in s.options[1:]):
        raise WorkloadError(
            f"{request.dataset} has no times to replay",
            hint="--arrival trace needs a field timestamp with a number or an ISO 8601 time; or give a --rate instead",
            code="load.no-times",
        )
    span = max(times) - min(times) if times else 0.0
    if unit is None:
        raise WorkloadError(
            f"the timestamps of {request.dataset} may be seconds or milliseconds",
            why=f"its {len(times):,} requests would arrive within {span * 1000:g} s or within {span:g} s",
            hint="add --time-unit s or --time-unit ms",
            code="load.time-unit",
        )
    if span and request.time_unit is None:
        yield f"the dataset's timestamps span {span:g} s; if that is wrong, set --time-unit"
    on_time = sum(
        time == latest for time, latest in zip(times, itertools.accumulate(times, max), strict=True)
    )
    if untimed := len(sessions) - on_time:
        yield f"{untimed:,} conversations have a missing or decreasing timestamp and start with the one before"


def run_load(
    request: RunRequest, target: LoadTarget, *, api_key: str | None = None, say: Say = lambda _: None
) -> tuple[dict[str, Any], KvtierError | None]:
    """Runs the load on a new event loop, and writes the run's files into ``request.output``.

    SIGINT and SIGTERM end the measurement with a partial result.

    Returns:
        The result, as in result.json, and the error from writing it, if any.

    Raises:
        KvtierError: nothing could be measured.
    """
    salt = secrets.token_hex(4) if request.salt is None else request.salt
    sessions, dataset, notes = read_sessions(request, salt)
    about = {
        "label": request.label,
        "engine": target.engine,
        "emulated": target.emulated,
        "salt": salt,
        "dataset": dataset,
        "notes": notes,
    }
    files = RunFiles(request.output)

    async def execute() -> dict[str, Any]:
        """Creates the client, executes the run with progress messages and signal handling, and returns the result."""
        rank_origins = {name: parse_origin(url) for name, url in target.rank_urls.items()}
        client = OpenAiClient(
            parse_origin(target.url), api_key=api_key, extra=request.extra, rank_origins=rank_origins
        )
        run = LoadRun(
            client,
            request.load,
            sessions,
            files,
            counters=target.counters,
            evictions=target.evictions,
            about=about,
            say=say,
        )
        stop = asyncio.Event()
        reporter = spawn("showing the progress", _report_progress(run, say, request.progress_seconds))
        with _stop_on_signal(stop):
            try:
                return await run.execute(stop)
            finally:
                reporter.cancel()
                await client.close()
                say("")

    result = uvloop.run(execute())
    return result, files.problem


async def _report_progress(run: LoadRun, say: Say, seconds: float) -> None:
    """Reports the session counts and the token rate through ``say`` every ``seconds``, until cancelled."""
    tokens = 0
    at = asyncio.get_running_loop().time()
    while True:
        await asyncio.sleep(seconds)
        live = run.live
        now = asyncio.get_running_loop().time()
        if not live.running and not live.done:
            continue
        rate = (live.tokens - tokens) / (now - at)
        tokens = live.tokens
        at = now
        failed = f", {live.failed} requests failed" if live.failed else ""
        with survive_errors("showing the progress"):
            say(f"{live.done} of {live.total} done, {live.running} under way{failed}, {rate:.0f} tokens/s")


@contextlib.contextmanager
def _stop_on_signal(stop: asyncio.Event) -> Iterator[None]:
    """Makes the first SIGINT or SIGTERM set ``stop``; a second one has its default effect.

    Afterwards the caller's handlers are back, which asyncio would replace with the defaults.
    """
    loop = asyncio.get_running_loop()
    numbers = (signal.SIGINT, signal.SIGTERM)
    earlier_handlers = {number: signal.getsignal(number) for number in numbers}

    def on_signal() -> None:
        """Sets ``stop`` and removes the signal handlers."""
        stop.set()
        for number in numbers:
            loop.remove_signal_handler(number)

    try:
        for number in numbers:
            loop.add_signal_handler(number, on_signal)
    except ValueError, RuntimeError:  # signal handlers need the main thread
        yield
        return
    try:
        yield
    finally:
        for number, handler in earlier_handlers.items():
            loop.remove_signal_handler(number)
            signal.signal(number, handler)
