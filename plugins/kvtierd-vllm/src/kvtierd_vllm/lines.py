"""Parses vLLM's log: KV cache capacity and memory, hit rates and fatal errors. No I/O.

The engine's own line may have anything in front of it: process names, a container's or journald's prefix, colour
codes, an unfinished line of another process. So no figure is anchored at a line's start, and a number counts only
together with its label and its unit: a line that was cut inside a number says nothing. Unknown is ``None``.

The formats are those of vLLM 0.4 to 0.32 and vllm-ascend 0.7 to 0.23 (release sources, public reports and the logs in
``tests/fixtures/engines/vllm``).
"""

import dataclasses
import re
from collections.abc import Mapping
from typing import Final

from kvtierd_vllm.records import split_record

MAX_LINE_CHARACTERS: Final = 64 * 1024


_ANSI: Final = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")
# Numbers are bounded, since converting thousands of digits raises an error.
_COUNT: Final = r"(\d{1,3}(?:,\d{3}){1,5}|\d{1,18})"
_DECIMAL: Final = r"(-?\d{1,18}(?:\.\d+)?)"
_UNIT: Final = r"([KMGT]i?B)(?![A-Za-z])"
_UNIT_BYTES: Final[Mapping[str, int]] = {
    f"{prefix}{infix}B": base**power
    for power, prefix in enumerate("KMGT", start=1)
    for infix, base in (("i", 1024), ("", 1000))
}

_SIZE: Final = re.compile(rf"KV cache size: {_COUNT} tokens")
_CONCURRENCY: Final = re.compile(
    rf"Maximum concurrency for {_COUNT} tokens per request: (\d{{1,18}}(?:,\d{{3}}){{0,5}}(?:\.\d+)?)x"
)
# vLLM V0. Its second figure, "# CPU blocks", is the swap space; a CPU's own cache is "# cpu blocks".
_BLOCKS: Final = re.compile(rf"# (?!CPU )\w+ blocks: {_COUNT}(?=,|\s*$)")
# The comma shows that the number is whole; "total memory: ..." follows, or nothing.
_MEMORY_BYTES: Final = re.compile(r"Available memory: (-?\d{1,18}),(?: total memory: \d|\s*$)")
_MEMORY: Final = (
    re.compile(rf"Available KV cache memory: {_DECIMAL} ?{_UNIT}"),
    re.compile(rf"reserved {_DECIMAL} ?{_UNIT} (?:memory )?for KV Cache as specified"),
    re.compile(rf"reserved for KV Cache is {_DECIMAL} ?{_UNIT}"),
    re.compile(rf" kv_cache_size={_DECIMAL} ?{_UNIT}"),
    re.compile(rf"enlarge total available memory to {_DECIMAL} ?{_UNIT}"),
)
_MEMORY_CPU: Final = re.compile(rf"(?:Explicitly|Auto) set \({_DECIMAL}/{_DECIMAL}\) {_UNIT} for KV cache")
_ENGINE: Final = re.compile(r"Engine \d{1,6}: ")
_AGGREGATED: Final = re.compile(r"\b\d{1,6} Engines Aggregated: ")
# Each starts with a literal, which is fast to search. A patched build adds a hyphen after some labels.
_RUNNING: Final = re.compile(r"Running-?: (\d{1,9}) reqs\b")
_WAITING: Final = re.compile(r"Waiting-?: (\d{1,9}) reqs\b")
_USAGE: Final = re.compile(r"KV cache usage-?: (\d+(?:\.\d+)?)%")
_PREFIX_RATE: Final = re.compile(r"Prefix cache hit rate-?: (\d+(?:\.\d+)?)%")
_EXTERNAL_RATE: Final = re.compile(r"External prefix cache hit rate-?: (\d+(?:\.\d+)?)%")
_FATAL: Final = (
    "EngineCore encountered a fatal error",
    "EngineCore failed to start",
    "WorkerProc failed to start",
    "Engine core initialization failed",
    "EngineDeadError",
    " died unexpectedly",
    "Did not receive response from front-end process",
)


@dataclasses.dataclass(frozen=True, slots=True)
class KvSize:
    """Capacity of the L1 cache. ``by_concurrency`` is "maximum concurrency" times its request length.

    For hybrid models ``tokens`` counts what no request can use, and ``by_concurrency`` is the figure to go by.
    ``blocks`` is the old form, which needs the block size (in tokens) to mean anything.
    """

    tokens: int | None = None
    by_concurrency: int | None = None
    blocks: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class LoggedStats:
    """vLLM's line every 10 s. Rates are 0 to 1 over about the last 1000 requests, not since the start."""

    running: int | None = None
    waiting: int | None = None
    used_ratio: float | None = None
    prefix_rate: float | None = None
    external_rate: float | None = None

    def has_values(self) -> bool:
        """Returns whether any figure was readable."""
        return self != LoggedStats()


def clean_line(line: str) -> str:
    """Returns the line without colour codes, cut to 64 Ki characters."""
    line = line[:MAX_LINE_CHARACTERS]
    return _ANSI.sub("", line) if "\x1b" in line else line


def may_match(line: str) -> bool:
    """Returns whether the line is worth parsing. Rejects most lines, but none that the parsers can read.

    It runs on every line and is most of what a log costs. Single characters come first: finding one takes half the time
    of a word. "K" stands for all that says KV, "%" for the rates, "#" for V0's blocks.
    """
    if "%" in line or "K" in line or "#" in line:
        return True
    if "ERROR" in line or "Error: " in line or "Failed to get " in line or "load_gvas" in line:
        return True
    return "oncurrency for " in line or "vailable memory" in line or "kv_cache_size=" in line


def parse_kv_size(text: str) -> KvSize | None:
    """Returns the cache's capacity in a line, or ``None``. Of several workers' figures, takes the smallest."""
    tokens = [_parse_int_with_commas(m) for m in _SIZE.findall(text)]
    by_concurrency = [
        round(_parse_int_with_commas(length) * float(times.replace(",", "")))
        for length, times in _CONCURRENCY.findall(text)
    ]
    blocks = [_parse_int_with_commas(m) for m in _BLOCKS.findall(text)]
    if not (tokens or by_concurrency or blocks):
        return None
    return KvSize(
        tokens=min(tokens, default=None),
        by_concurrency=min(by_concurrency, default=None),
        blocks=min(blocks, default=None),
    )


def parse_kv_memory_bytes(text: str) -> int | None:
    """Returns the smallest figure for the cache's memory in a line, or ``None``.

    Zero and below are real answers: nothing is left for the cache.
    """
    sizes_bytes = [int(m) for m in _MEMORY_BYTES.findall(text)]
    for pattern in _MEMORY:
        sizes_bytes += [_size_to_bytes(number, unit) for number, unit in pattern.findall(text)]
    sizes_bytes += [_size_to_bytes(number, unit) for number, _, unit in _MEMORY_CPU.findall(text)]
    return min(sizes_bytes, default=None)


def parse_stats(text: str) -> LoggedStats | None:
    """Returns the last readable statistics record in a line, or ``None``."""
    starts = list(_ENGINE.finditer(text))
    # A separate pattern: as an alternative within _ENGINE it would cost half of the time.
    if " Engines Aggregated: " in text:
        starts = sorted((*starts, *_AGGREGATED.finditer(text)), key=lambda match: match.start())
    if not starts:
        record = _parse_stats_record(text)
        return record if record.has_values() else None
    end = len(text)
    for start in reversed(starts):
        record = _parse_stats_record(text[start.end() : end])
        if record.has_values():
            return record
        end = start.start()
    return None


def fatal_message(text: str) -> str | None:
    """Returns the fatal error message in a line; ``None`` if it has none, or its level is DEBUG or INFO.

    These messages also appear during a normal stop.
    """
    for sign in _FATAL:
        at = text.find(sign)
        if at >= 0 and not _is_debug_or_info(text):
            start = text.rfind("] ", 0, at) + 2  # behind "[core.py:1512] "
            return text[start if start >= 2 else at :].strip()
    return None


def _is_debug_or_info(text: str) -> bool:
    record = split_record(text)
    return record is not None and record.level in {"DEBUG", "INFO"}


def _parse_stats_record(text: str) -> LoggedStats:
    """Returns the figures in one record, each ``None`` if unreadable."""
    return LoggedStats(
        running=_parse_request_count(_RUNNING.search(text)),
        waiting=_parse_request_count(_WAITING.search(text)),
        used_ratio=_percent_to_ratio(_USAGE.search(text)),
        prefix_rate=_percent_to_ratio(_PREFIX_RATE.search(text)),
        external_rate=_percent_to_ratio(_EXTERNAL_RATE.search(text)),
    )


def _parse_request_count(match: re.Match[str] | None) -> int | None:
    return int(match[1]) if match else None


def _percent_to_ratio(match: re.Match[str] | None) -> float | None:
    """Returns the matched percentage as a ratio; ``None`` without a match or above 100."""
    percent = float(match[1]) if match else None
    return percent / 100 if percent is not None and percent <= 100 else None


def _parse_int_with_commas(digits: str) -> int:
    return int(digits.replace(",", ""))


def _size_to_bytes(number: str, unit: str) -> int:
    return round(float(number) * _UNIT_BYTES[unit])
