"""Reads the output of units from the journal by running ``journalctl --output=json``, with deadlines.

Only what a unit's processes wrote to their streams counts as output: neither systemd's own messages about the unit nor
what somebody else writes under its name, since journald itself sets the fields that begin with an underscore.
"""

import asyncio
import contextlib
import json
import os
import re
import time
from collections import deque
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

import structlog

from kvtierd.base.backoff import backoff_seconds
from kvtierd.base.tasks import spawn, suppress_and_log, survive_errors_endless
from kvtierd.errors import UnitError
from kvtierd.units.backend import UnitProcess
from kvtierd.units.output.client_text import Continuation

READ_LIMIT_SECONDS = 10.0
SYNC_LIMIT_SECONDS = 3.0
END_LIMIT_SECONDS = 2.0
MAX_ENTRY_BYTES = 4 << 20  # as JSON: a byte that is no text takes four or five
MAX_LINE_CHARS = 64 * 1024
KEPT_LINES = 64  # in memory, for each run
KEPT_CHARS = 256 * 1024
KEPT_RUNS = 256
BACKOFF_SECONDS = 1.0
OVERLAP_SECONDS = 2.0
MAX_BACKOFF_SECONDS = 30.0
_FIELDS = "MESSAGE,_SYSTEMD_INVOCATION_ID,_STREAM_ID,_LINE_BREAK,_PID"
# journald also ends an entry when another process writes. A shorter unfinished line is a prefix or a progress bar.
INTERRUPTED_WRITE_CHARS = 4096
CONTEXT_LINES = 16  # read before the wanted lines, to tell whether the first of those continue a line

_log = structlog.get_logger(__name__)


class JournalEntry(NamedTuple):
    """One line of output. ``cursor`` is its position in the journal."""

    cursor: str
    instance: str
    text: str
    stream: str = ""
    pid: str = ""
    line_break: str = ""  # why journald has ended the entry; "" for a newline

    def is_after(self, other: JournalEntry) -> bool:
        """Returns whether this entry was written after ``other``, or belongs to another series.

        journald numbers all entries (``i=`` in the cursor, of the series ``s=``).
        """
        series, number = _parse_cursor(self.cursor)
        other_series, other_number = _parse_cursor(other.cursor)
        return series != other_series or number > other_number


def _parse_cursor(cursor: str) -> tuple[str, int]:
    """Returns the cursor's series and sequence number; ``("", 0)`` for an invalid cursor."""
    fields = dict(part.partition("=")[::2] for part in cursor.split(";"))
    try:
        return fields.get("s", ""), int(fields.get("i", ""), 16)
    except ValueError:
        return "", 0


def parse_entry(line: bytes) -> JournalEntry | None:
    """Parses one line of ``journalctl --output=json``; ``None`` if the line is cut short or has no message.

    The text is cut to ``MAX_LINE_CHARS``, and undecodable bytes are replaced. Of several messages, the first counts.
    """
    try:
        entry = json.loads(line)
        message = entry["MESSAGE"]
        if isinstance(message, list) and message and isinstance(message[0], str | list):
            message = message[0]  # a field that occurs more than once
        text = message if isinstance(message, str) else bytes(message).decode(errors="replace")
        cursor = entry.get("__CURSOR", "")
        instance = entry.get("_SYSTEMD_INVOCATION_ID", "")
    except ValueError, KeyError, TypeError:
        return None
    if not isinstance(cursor, str) or not isinstance(instance, str):
        return None
    return JournalEntry(
        cursor,
        instance,
        text[:MAX_LINE_CHARS],
        stream=str(entry.get("_STREAM_ID", "")),
        pid=str(entry.get("_PID", "")),
        line_break=str(entry.get("_LINE_BREAK", "")),
    )


class ContinuationMarker:
    """Finds the entries that continue a line which journald has cut. It must see the entries in order."""

    def __init__(self) -> None:
        self._pids_in_cut_line: set[str] = set()

    def mark(self, entry: JournalEntry) -> JournalEntry:
        """Returns the entry, with a ``Continuation`` as its text if it continues a line."""
        continues = entry.pid in self._pids_in_cut_line
        is_long = continues or len(entry.text) >= INTERRUPTED_WRITE_CHARS
        if entry.line_break in {"line-max", "nul"} or (entry.line_break == "pid-change" and is_long):
            self._pids_in_cut_line.add(entry.pid)
        else:
            self._pids_in_cut_line.discard(entry.pid)
        return entry._replace(text=Continuation(entry.text)) if continues else entry


def _journalctl_argv(*more: str) -> list[str]:
    return [
        "journalctl",
        "--quiet",
        "--all",
        "--no-pager",
        # --follow alone asks for this boot only, by an id that a sandboxed process in a container may see wrongly. The
        # matches name runs, so no other entries come in by this.
        "--merge",
        "--output=json",
        f"--output-fields={_FIELDS}",
        *more,
    ]


def run_matches(instance: str) -> list[str]:
    """Returns the journalctl matches for the output of one run."""
    return [f"_SYSTEMD_INVOCATION_ID={instance}", "_TRANSPORT=stdout"]


def service_matches(service: str) -> list[str]:
    """Returns the journalctl matches for the output of all runs of a unit."""
    return [f"_SYSTEMD_UNIT={service}", "_TRANSPORT=stdout"]


@contextlib.asynccontextmanager
async def _run_journalctl(arguments: Sequence[str]) -> AsyncIterator[asyncio.subprocess.Process]:
    """Yields a child process for this command line, and kills the child at the block's end if it still runs.

    ``arguments`` begins with the program's name. Raises ``UnitError`` (``unit.journal``) if the start fails.
    """
    try:
        process = await asyncio.create_subprocess_exec(
            *arguments,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
            limit=MAX_ENTRY_BYTES,
            env={"PATH": os.environ.get("PATH", os.defpath), "LC_ALL": "C.UTF-8"},
            start_new_session=True,  # a Ctrl-C is for the daemon
        )
    except OSError as error:
        raise UnitError(
            "journalctl cannot be started",
            why=str(error),
            hint="Install systemd's tools.",
            code="unit.journal",
        ) from error
    try:
        yield process
    finally:
        if process.stdout is not None and process.stdout.at_eof():
            with contextlib.suppress(TimeoutError):  # it is ending by itself
                async with asyncio.timeout(END_LIMIT_SECONDS):
                    await process.wait()
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()  # it only reads
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(END_LIMIT_SECONDS):
                    await process.wait()


async def _parse_stream(stream: asyncio.StreamReader) -> AsyncIterator[JournalEntry]:
    """Yields the entries until the stream ends, and skips entries that are invalid or too long."""
    while True:
        try:
            line = await stream.readuntil(b"\n")
        except asyncio.IncompleteReadError:
            return
        except asyncio.LimitOverrunError as error:
            await stream.readexactly(error.consumed)
            continue
        entry = parse_entry(line)
        if entry is not None:
            yield entry


async def read(arguments: Sequence[str], limit_seconds: float = READ_LIMIT_SECONDS) -> list[JournalEntry]:
    """Runs journalctl and returns the entries. Raises ``UnitError`` (``unit.journal``) if that takes too long."""
    entries: list[JournalEntry] = []
    try:
        async with asyncio.timeout(limit_seconds), _run_journalctl(_journalctl_argv(*arguments)) as process:
            assert process.stdout is not None
            async for entry in _parse_stream(process.stdout):
                entries.append(entry)  # noqa: PERF401 - keeps what was read when the time is up
    except TimeoutError:
        raise UnitError(
            f"journalctl did not end within {limit_seconds:.0f} s",
            hint="A large journal on a slow disk: bound it with SystemMaxUse= in journald.conf.",
            code="unit.journal",
        ) from None
    return entries


async def last_lines(instance: str, count: int) -> list[JournalEntry]:
    """Returns the last entries of one run, oldest first."""
    return await _read_last_entries(run_matches(instance), count, ContinuationMarker()) if count > 0 else []


async def _read_last_entries(
    matches: Sequence[str], count: int, marker: ContinuationMarker
) -> list[JournalEntry]:
    """Returns the last ``count`` (1 or more) entries that match, oldest first, with continuations marked."""
    entries = await read([f"--lines={count + CONTEXT_LINES}", *matches])
    return [marker.mark(entry) for entry in entries][-count:]


async def final_lines(process: UnitProcess, service: str, count: int) -> list[str]:
    """Returns the last lines of a run that has ended, oldest first.

    journald looks up a line's run when it reads the line, and finds none when the writer is gone by then. Such lines
    still have the id of the run's output stream, which any line of its main process or its service gives.
    """
    if count <= 0:
        return []
    run = run_matches(process.instance)
    main = [f"_PID={process.pid}", f"SYSLOG_IDENTIFIER={process.unit_id}", "_TRANSPORT=stdout"]
    # For journalctl, "+" between two groups of matches means "or".
    newest = await read(["--lines=1", *run, "+", *main, "+", *service_matches(service)])
    if newest and newest[0].stream and _belongs_to_run(newest[0], process):
        run += ["+", f"_STREAM_ID={newest[0].stream}"]
    return [entry.text for entry in await _read_last_entries(run, count, ContinuationMarker())]


def _belongs_to_run(entry: JournalEntry, process: UnitProcess) -> bool:
    """Returns whether the entry has the run's id or, lacking an id, was written since the run started.

    ``t=`` in the cursor is the entry's Unix time in microseconds.
    """
    if entry.instance:
        return entry.instance == process.instance
    stamp = re.search(r";t=([0-9a-f]+)", entry.cursor)
    return stamp is not None and int(stamp[1], 16) / 1_000_000 >= process.started_unix_seconds


async def follow(matches: Sequence[str], lines: int) -> AsyncIterator[str]:
    """Yields the last lines that match, then new lines until the caller stops.

    Args:
        matches: :func:`run_matches` or :func:`service_matches`.
        lines: How many existing lines come first.

    Raises:
        UnitError: ``unit.journal`` when journalctl ends.
    """
    # Taken before the read, so that lines written during it are not missed.
    since = f"--since=@{time.time() - OVERLAP_SECONDS:.0f}"
    marker = ContinuationMarker()
    before = await _read_last_entries(matches, max(1, lines), marker)
    for entry in before[-lines:] if lines > 0 else ():
        yield entry.text
    # Not by one call with --lines: that one may miss what comes when there was nothing before (systemd 252).
    start = f"--after-cursor={before[-1].cursor}" if before else since
    async with _run_journalctl(_journalctl_argv("--follow", "--no-tail", start, *matches)) as process:
        assert process.stdout is not None
        async for entry in _parse_stream(process.stdout):
            if not before or entry.is_after(before[-1]):
                yield marker.mark(entry).text
    raise UnitError(
        "journalctl ended", hint="Look at `systemctl status systemd-journald`.", code="unit.journal"
    )


async def synchronize() -> None:
    """Waits briefly for journald to store pending output. A timeout is not an error."""
    with suppress_and_log("journalctl --sync", UnitError, TimeoutError):
        async with asyncio.timeout(SYNC_LIMIT_SECONDS), _run_journalctl(["journalctl", "--sync"]) as process:
            await process.wait()


class TextSearch:
    """Searches the output of runs for texts incrementally, reading each line once."""

    def __init__(self) -> None:
        self._found: dict[tuple[str, str], bool] = {}
        self._cursors: dict[tuple[str, str], str] = {}

    async def search(self, instance: str, text: str) -> bool:
        """Searches the run's unread lines, and returns whether any line so far contained the text; False on timeout."""
        key = (instance, text)
        if self._found.get(key):
            return True
        after = self._cursors.get(key)
        if after is None:
            self._forget_oldest()
        arguments = _journalctl_argv(*([f"--after-cursor={after}"] if after else []), *run_matches(instance))
        with contextlib.suppress(TimeoutError):  # goes on from there the next time
            async with asyncio.timeout(READ_LIMIT_SECONDS), _run_journalctl(arguments) as process:
                assert process.stdout is not None
                async for entry in _parse_stream(process.stdout):
                    self._cursors[key] = entry.cursor
                    if text in entry.text:
                        self._found[key] = True
                        return True
        return False

    def _forget_oldest(self) -> None:
        """Drops the oldest results and cursors, but only as far as needed to make room for one more search."""
        while len(self._found) >= KEPT_RUNS:
            del self._found[next(iter(self._found))]
        while len(self._cursors) >= KEPT_RUNS:
            del self._cursors[next(iter(self._cursors))]


class _RunLines:
    """The newest lines of one run.

    ``complete``: none is missing between the oldest and the newest. ``cut``: there are older ones.
    """

    def __init__(self) -> None:
        self.entries: deque[JournalEntry] = deque()
        self.chars = 0  # the length of all texts in ``entries``; change the two together
        self.complete = False
        self.cut = False

    def add(self, entry: JournalEntry) -> None:
        """Appends an entry unless it is known already, and drops the oldest entries beyond the limits."""
        if self.entries and not entry.is_after(self.entries[-1]):
            return
        self.entries.append(entry)
        self.chars += len(entry.text)
        while len(self.entries) > KEPT_LINES or (self.chars > KEPT_CHARS and len(self.entries) > 1):
            oldest = self.entries.popleft()
            self.chars -= len(oldest.text)
            self.cut = True

    def prepend(self, older: Sequence[JournalEntry]) -> None:
        """Puts entries read from the journal before the entries received since, and marks the lines complete."""
        newer = list(self.entries)
        self.entries.clear()
        self.chars = 0
        self.complete = True
        self.cut = len(older) >= KEPT_LINES
        for entry in (*older, *newer):
            self.add(entry)


class LastLinesCache:
    """Caches the last lines of all units. One journalctl follows the slice, so an idle daemon spawns no processes.

    Args:
        slice_name: The slice that contains the units.
    """

    def __init__(self, slice_name: str) -> None:
        self._slice = slice_name
        self._runs: dict[str, _RunLines] = {}
        self._following: asyncio.Task[None] | None = None

    async def tail(self, instance: str, count: int) -> list[str]:
        """Returns the last lines of a run, oldest first. The first call starts following the journal."""
        if count <= 0:
            return []
        if self._following is None:
            self._following = spawn("journal of all units", self._follow())
        # Registered before the read: ``_follow`` keeps the lines that arrive meanwhile only for known runs.
        run = self._get_or_add_run(instance)
        if not run.complete:
            run.prepend(await last_lines(instance, KEPT_LINES))
        if count > len(run.entries) and run.cut:
            return [entry.text for entry in await last_lines(instance, count)]
        return [entry.text for entry in run.entries][-count:]

    def forget(self, instance: str) -> None:
        """Drops the cache of an ended run, so that later reads get its complete output from the journal."""
        self._runs.pop(instance, None)

    async def close(self) -> None:
        """Stops the journalctl that follows the slice."""
        if self._following is not None:
            self._following.cancel()
            await asyncio.gather(self._following, return_exceptions=True)
            self._following = None

    def _get_or_add_run(self, instance: str) -> _RunLines:
        """Returns the run's cached lines. A new run gets an empty cache, and may evict the oldest run."""
        run = self._runs.get(instance)
        if run is None:
            while len(self._runs) >= KEPT_RUNS:
                del self._runs[next(iter(self._runs))]
            run = self._runs[instance] = _RunLines()
        return run

    async def _follow(self) -> None:
        """Adds the slice's new entries to the caches of known runs for ever, restarting journalctl with backoff."""
        failures = 0
        match = [f"_SYSTEMD_SLICE={self._slice}", "_TRANSPORT=stdout"]
        while True:
            # From a little earlier: between its start and its first read nothing may be missed.
            since = f"--since=@{time.time() - OVERLAP_SECONDS:.0f}"
            marker = ContinuationMarker()
            with survive_errors_endless("following the journal"):
                try:
                    async with _run_journalctl(
                        _journalctl_argv("--follow", "--no-tail", since, *match)
                    ) as process:
                        assert process.stdout is not None
                        async for entry in _parse_stream(process.stdout):
                            failures = 0
                            marked = marker.mark(entry)
                            if entry.instance in self._runs:
                                self._runs[entry.instance].add(marked)
                except UnitError as error:
                    _log.warning("the journal cannot be followed", why=error.message)
            # Lines are missed until journalctl runs again, so the next ``tail`` must read the journal.
            for run in self._runs.values():
                run.complete = False
            await asyncio.sleep(backoff_seconds(failures, BACKOFF_SECONDS, MAX_BACKOFF_SECONDS))
            failures += 1
