"""Computes bytes per token from an engine's log or metrics, as parsed by the engine drivers. No I/O."""

import collections
import dataclasses
from collections.abc import Mapping
from typing import Final

from kvtierd.errors import UsageError, WorkloadError
from kvtierd.plan.engine import EngineDriver, EngineObservation
from kvtierd.plan.engine_start import StartFacts
from kvtierd.quantities import format_size
from kvtierd.tools.sizing.figures import DISAGREEMENT_RATIO, TokenFigure
from kvtierd.tools.sizing.log_figure import NO_MEMORY_HINT, LogFigureCalculator
from kvtierd.tools.sizing.log_lines import (
    JOURNAL_BYTES_MARKER,
    LineOrigin,
    lines_with,
    parse_line_origin,
    plain_lines,
)
from kvtierd.tools.sizing.log_starts import LoggedStart, StartLine, group_starts, join_hosts

MAX_START_LINES: Final = 20_000
_MAX_LISTED: Final = 16
_NO_SIZES: Final = EngineObservation()
_NO_FACTS: Final = StartFacts()


class EngineLog:
    """Collects the start-up lines of the engines in a log.

    Args:
        drivers: Those that may know the lines. One that raises is not asked again. Unless all have ``start_markers``,
            every line is parsed.
    """

    def __init__(self, drivers: Mapping[str, EngineDriver]) -> None:
        self._drivers = dict(drivers)
        self._markers = {JOURNAL_BYTES_MARKER}.union(
            *(getattr(d, "start_markers", ()) for d in drivers.values())
        )
        self._reads_all = not all(hasattr(driver, "start_markers") for driver in drivers.values())
        self._start_lines: collections.deque[StartLine] = collections.deque(maxlen=MAX_START_LINES)
        self._start_line_count = 0
        self.lines = 0

    def add(self, text: str) -> None:
        """Parses one or more whole lines of the log, and keeps the last ``MAX_START_LINES`` start-up lines."""
        text = text.replace("\xa0", " ")
        if "\r" in text:  # JSON records with old line ends; other carriage returns keep their line's prefix
            text = text.replace("}\r{", "}\n{")
        self.lines += text.count("\n") + (not text.endswith("\n"))
        for line in text.split("\n") if self._reads_all else lines_with(text, self._markers):
            for plain in plain_lines(line):
                self._collect_start_line(plain)

    def _collect_start_line(self, text: str) -> None:
        """Stores the line if a driver finds start-up facts or cache sizes there. Drops any driver that raises."""
        for name, driver in list(self._drivers.items()):
            try:
                if hasattr(driver, "start_markers") and not any(m in text for m in driver.start_markers):
                    continue
                sizes = driver.read_line(text)
                facts = driver.read_start(text) if hasattr(driver, "read_start") else None
            except Exception:  # noqa: BLE001 - plugin code: anything may come out of it
                del self._drivers[name]
                continue
            if sizes is None and facts is None:
                continue
            line = StartLine(self._start_line_count, LineOrigin(), sizes or _NO_SIZES, facts or _NO_FACTS)
            if facts or line.has_memory or line.has_capacity:
                self._start_lines.append(dataclasses.replace(line, writer=parse_line_origin(text)))
                self._start_line_count += 1
                return

    def compute_figure(
        self,
        *,
        cards: int | None,
        block_tokens: int | None = None,
        engine: str | None = None,
        need_bytes: bool = True,
    ) -> TokenFigure:
        """Returns the bytes per token of the last start; with several engines, the largest figure.

        Args:
            cards: Cards of one engine (tensor times pipeline parallel), for a log that does not state them.
            block_tokens: The engine's block size, for a log that counts blocks.
            engine: The prefix, a part of it, or a pid of the engine to read.
            need_bytes: Whether a log without a memory size is an error.

        Raises:
            WorkloadError: ``sizing.log-no-lines``, ``sizing.log-no-memory``, ``sizing.log-no-room``, ``sizing.no-memory``,
                ``sizing.log-blocks``.
            UsageError: The cards are not known, or there is no such engine.
        """
        figures: list[tuple[str, TokenFigure]] = []
        failures: list[tuple[str, WorkloadError]] = []
        notes = []
        if self._start_line_count > len(self._start_lines):
            notes.append(
                f"only the last {len(self._start_lines):,} of {self._start_line_count:,} start-up lines were read"
            )
        for source, starts in self._starts_by_source(engine).items():
            current, remark = _select_latest_starts(starts)
            if remark:
                notes.append(f"{source or 'the log'} has {remark}")
            for start in current:
                name = source if source and len(current) == 1 else _start_label(source, start, starts)
                try:
                    figures.append(
                        (name, _figure_of_start(start, cards, block_tokens, need_bytes=need_bytes))
                    )
                except WorkloadError as error:
                    failures.append((name, error))
            if len(current) > 1 and any(start.guessed for start in current):
                notes.append(
                    "engines started at the same time, and workers were matched to them by the nearest pid;"
                    " the log of one engine alone is more reliable"
                )
        if not figures:
            # ``_starts_by_source`` raises unless there is a start, and each current start gives a figure or a failure.
            name, first = failures[0]
            if len(failures) == 1:
                raise first
            raise WorkloadError(
                f"{name}: {first.message}",
                why=f"no engine's lines are complete: {', '.join(name for name, _ in failures[:_MAX_LISTED])}",
                hint=first.hint,
                code=first.stable_code,
            )
        notes += [f"{name} is left out: {error.message}" for name, error in failures]
        best = _largest_figure(figures)
        return dataclasses.replace(best, notes=(*best.notes, *notes))

    def _starts_by_source(self, engine: str | None) -> dict[str, list[LoggedStart]]:
        """Returns the logged starts by container, pod or unit, limited to ``engine`` if given.

        ``engine`` is a source, a start's label, a pid, or a part of a source's name. Raises ``WorkloadError`` if the
        log has no start, and ``UsageError`` if no start matches.
        """
        lines: dict[str, list[StartLine]] = {}
        for line in self._start_lines:
            lines.setdefault(line.writer.source, []).append(line)
        sources = {}
        for source, source_lines in lines.items():
            if starts := group_starts(source_lines):
                sources[source] = starts
        if not sources:
            raise WorkloadError(
                f"none of the log's {self.lines:,} lines says how large the KV cache is",
                why="it is no log of an engine's start that is known, or only a later part of one",
                hint="give the engine's output from its start (level INFO); kvtierctl logs ENGINE shows it; or use --config",
                code="sizing.log-no-lines",
            )
        join_hosts(sources)
        if engine is None:
            return sources
        if engine in sources:
            return {engine: sources[engine]}
        chosen = {}
        for source, starts in sources.items():
            matching = [
                start
                for start in starts
                if engine == _start_label(source, start, starts)
                or engine in map(str, start.pids_with_parents)
            ]
            if matching:
                chosen[source] = matching
        if not chosen:  # it is no whole name and no pid, but may be a part of a source's name
            chosen = {source: starts for source, starts in sources.items() if engine in source}
        if not chosen:
            names = [
                _start_label(source, s, starts)
                for source, starts in sources.items()
                for s in starts[-_MAX_LISTED:]
            ]
            raise UsageError(
                f"the log has no engine {engine!r}",
                hint=f"give --engine one of: {', '.join(dict.fromkeys(names[-_MAX_LISTED:]))}",
            )
        return chosen


def _start_label(source: str, start: LoggedStart, starts: list[LoggedStart]) -> str:
    """Returns a name for the start: the source and a pid, preferably a pid that no other recent start has."""
    pids_of_others = [other.pids_with_parents for other in starts[-_MAX_LISTED:] if other is not start]
    pids = start.pids_with_parents.difference(*pids_of_others) or start.pids_with_parents
    if not pids:
        return source or "unnamed"
    return f"{source} pid {min(pids)}".strip()


def _select_latest_starts(starts: list[LoggedStart]) -> tuple[list[LoggedStart], str]:
    """Returns the last completed start with the starts that overlap it, and a remark on any others (else "").

    Incomplete starts count only if no start is complete.
    """
    ended = [start for start in starts if start.has_ended]
    if not ended:
        ended = starts
    # ``_starts_by_source`` lists no source without a start, and ``group_starts`` returns no start without a size line.
    latest = ended[-1]
    current = [start for start in ended if start.has_logged_size_since(latest.lines[0])]
    if len(current) == len(starts):
        return current, ""
    remark = f"{len(starts)} starts: the last {'one' if latest is starts[-1] else 'complete one'} counts"
    others = []
    for start in ended:
        distinct_pids = start.pids - latest.pids
        if distinct_pids and start not in current:
            others.append(str(min(distinct_pids)))
    if others:
        remark += f"; --engine PID chooses another ({', '.join(dict.fromkeys(others[-_MAX_LISTED:]))})"
    return current, remark


def _figure_of_start(
    start: LoggedStart, cards: int | None, block_tokens: int | None, *, need_bytes: bool
) -> TokenFigure:
    """Returns the start's figure; with data parallelism, the figure of the replica with the least room.

    Raises ``WorkloadError`` if ``need_bytes`` is set and the log has no memory size.
    """
    replicas = start.lines_by_replica()
    with_capacity = [lines for lines in replicas if any(line.has_capacity for line in lines)]
    figures = [LogFigureCalculator(lines).compute(cards, block_tokens) for lines in with_capacity or replicas]
    # The replica with the least room, preferring those whose bytes per token are known.
    least = min(figures, key=lambda figure: (figure.bytes_per_token is None, figure.kv_tokens or 0))
    if least.bytes_per_token is None and need_bytes:
        raise WorkloadError(
            "the log says how many tokens the KV cache holds, but not how much memory it has",
            why="older versions of vLLM do not log it, or the workers' lines are missing",
            hint='add --config MODEL_DIR; or look for "Available KV cache memory" or "Available memory" (vLLM),'
            ' "KV Cache is allocated" (SGLang), logged at level INFO',
            code="sizing.log-no-memory",
        )
    if len(replicas) == 1:
        return least
    note = (
        f"the log has {len(replicas)} data-parallel engines: the one with the least room counts, and --cards is"
        " the cards of one of them"
    )
    return dataclasses.replace(least, replicas=len(replicas), notes=(*least.notes, note))


def _largest_figure(figures: list[tuple[str, TokenFigure]]) -> TokenFigure:
    """Returns the figure with the most bytes per token; of several, with all ``engines`` and a note or conflict."""
    name, best = max(figures, key=lambda item: round(item[1].bytes_per_token or 0))
    if len(figures) == 1:
        return best
    remark = f"the log has {len(figures)} engines"
    choice = f"{name} counts; --engine NAME chooses another"
    best = dataclasses.replace(best, engines=tuple(figures))
    sizes = [figure.bytes_per_token for _, figure in figures if figure.bytes_per_token]
    if sizes and max(sizes) > (1 + DISAGREEMENT_RATIO) * min(sizes):
        conflict = f"{remark} with {min(sizes):,.0f} to {max(sizes):,.0f} bytes per token: {choice}"
        return dataclasses.replace(best, conflicts=(*best.conflicts, conflict))
    return dataclasses.replace(best, notes=(*best.notes, f"{remark}: {choice}"))


def figure_of_metrics(text: str, drivers: Mapping[str, EngineDriver], *, cards: int) -> TokenFigure:
    """Returns the figure that a scrape of an engine's metrics gives: tokens for vLLM, bytes too for SGLang.

    Args:
        text: One scrape.
        drivers: Those whose ``observe`` may know it.
        cards: Cards of one data-parallel engine.

    Raises:
        WorkloadError: ``sizing.metrics``: no driver knows it, or it says nothing of the cache; ``sizing.no-memory``.
    """
    reasons: list[str] = []
    figures: list[TokenFigure] = []
    for name, driver in drivers.items():
        try:
            observation = driver.observe(text)
        except Exception as error:  # noqa: BLE001 - plugin code; ValueError when the scrape is another engine's
            reasons.append(f"{name}: {error}")
            continue
        capacity = observation.kv_tokens or observation.l1_capacity_tokens
        if not capacity:
            reasons.append(f"{name}: no KV cache capacity in it")
            continue
        # ``l1_capacity_tokens`` is the sum over the replicas, whereas ``kv_tokens`` is that of one.
        replicas = len(observation.rank_progress or ()) or 1
        tokens = capacity // replicas if observation.kv_tokens is None else capacity
        memory = observation.kv_memory_bytes
        if memory is not None and memory <= 0:
            raise WorkloadError(
                "the engine's metrics say that its KV cache has no memory",
                hint=NO_MEMORY_HINT,
                code="sizing.no-memory",
            )
        on_cards = None if memory is None else memory * cards / tokens
        notes = (
            [] if memory else ["these metrics have no memory size: bytes per token need --log or --config"]
        )
        if replicas > 1:
            notes.append(
                f"the metrics have {replicas} data-parallel engines: --cards is the cards of one of them, and --dp"
                " says how many are on this host"
            )
        figures.append(
            TokenFigure(
                source="metrics",
                bytes_per_token=on_cards,
                bytes_on_cards=on_cards,
                kv_tokens=tokens,
                kv_bytes=None if memory is None else memory * cards,
                details=f"{tokens:,} tokens" + (f", {cards} x {format_size(memory)}" if memory else ""),
                notes=tuple(notes),
            )
        )
    # Engines that borrow vLLM's names are known to several drivers: the one that reads more counts.
    if figures:
        return max(figures, key=lambda figure: figure.kv_bytes is not None)
    raise WorkloadError(
        "the metrics do not say how large the KV cache is",
        why="; ".join(reasons)[:600],
        hint="name the engine's /metrics; SGLang has them with --enable-metrics only; or use --log or --config",
        code="sizing.metrics",
    )
