"""PURE: counts evictions and errors in mmc-meta.log.

The file and stdout use different line formats, and the eviction line has had three forms since 2025. A key can contain
any text, so a match must directly follow the line's header. Evictions are logged before they happen, so the metrics are
more accurate where available.
"""

import dataclasses
import re
from collections.abc import Iterator
from typing import Final

ERROR_KINDS: Final = ("miss", "no-room", "duplicate", "heartbeat", "config", "link", "other")

# 2026-11-29 16:10:43.856478 8 info [MMC file.cpp:304 Function] text, and <date> INFO [8-8][MMC file.cpp:12 func] text
_DATE: Final = rb"\d{4}-\d\d-\d\d [\d:.]{8,15} "
_INFO: Final = re.compile(_DATE + rb"(?:\d+ info |INFO \[[\d-]+\] ?)\[\w+ [^\]\n]*\] ")
_ANY_LEVEL: Final = re.compile(_DATE + rb"\d+ \w+ \[\w+ [^\]\n]*\] ")
# MemCache 1.3.0, with the log level info or trace; at others a change of thresholds is silent.
_RELOADED: Final = b"Meta service config hot-reloaded, "
_THRESHOLDS: Final = re.compile(rb"evictThresholdHigh=(\d{1,3}), evictThresholdLow=(\d{1,3})")
_BEFORE_LEVEL: Final = re.compile(rb"\d{4}-\d\d-\d\d [\d:.]{8,15}(?: \d+)?")
# Looked for in a whole block at once, several times faster than looking at each line.
_EVICTIONS: Final = (b"Evicted ", b"Touched threshold evict, ")
_ERRORS: Final = tuple(
    text
    for level in (b"error", b"critical", b"fatal")
    for text in (b" %b [" % level, b" %b [" % level.upper())
)
_EVICTED: Final = re.compile(
    rb"Evicted (\d{1,20}) keys from (\w+)\.(?: Number of keys: (\d{1,20}) => (\d{1,20}))?"
)
_TOUCHED: Final = re.compile(rb"Touched threshold evict, total size: (\d{1,20}), evict size: (\d{1,20})")
# From the level on: " error [MMC file.cpp:1 Alloc] Meta Alloc Fail", or with "[8-8]" before the "[MMC".
_FAILED_ALLOCATION: Final = re.compile(
    rb" \w+ (?:\[[^\]]*\] ?){1,2}(?:Meta Alloc Fail|Allocation failed for key)"
)
# The first pattern that matches decides, so the error codes stand before the general words.
_KINDS: Final = (
    ("miss", re.compile(rb"-3102\b")),
    ("duplicate", re.compile(rb"-3006\b")),
    ("no-room", re.compile(rb"[Aa]lloc\w* .{0,40}fail|failed to allocate|Simple alloc failed")),
    ("config", re.compile(rb"Invalid value for <|Invalid new evict thresholds")),
    ("heartbeat", re.compile(rb"[Hh]eart ?[Bb]eat")),
    ("link", re.compile(rb"\b(?:link|connect\w*|socket|reconnect\w*)\b", re.IGNORECASE)),
)
_MAX_KEYS: Final = 2**40


@dataclasses.dataclass(slots=True)
class MetaLogCounts:
    """Running counts of log lines.

    Attributes:
        evictions: Eviction lines.
        evicted_keys: Keys that those lines planned to evict. A count that underflowed on an empty list adds none.
        thresholds: High and low percentage of the last hot reload, if any.
        errors: Lines by ``ERROR_KINDS``. A missed get logs two error lines.
        failed_allocations: Keys that got no space. Unlike the metrics, the log leaves out keys that exist already.
        readable: The file is being read, so the counts are current.
    """

    evictions: int = 0
    evicted_keys: int = 0
    thresholds: tuple[int, int] | None = None
    errors: dict[str, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(ERROR_KINDS, 0))
    failed_allocations: int = 0
    readable: bool = False

    def add(self, lines: bytes) -> None:
        """Counts the evictions and errors in complete log lines of any encoding, and records reloaded thresholds."""
        for word in _EVICTIONS:
            for text in _matching_lines(lines, word, _INFO):
                if match := _EVICTED.match(text):
                    self._count_evicted_line(match)
                elif match := _TOUCHED.match(text):
                    self._count_eviction(int(match[2]))
        for text in _matching_lines(lines, _RELOADED, _ANY_LEVEL):
            if match := _THRESHOLDS.search(text):
                self.thresholds = (int(match[1]), int(match[2]))
        for word in _ERRORS:
            for text in _matching_lines(lines, word, _BEFORE_LEVEL):
                self.errors[_classify_error(text)] += 1
                self.failed_allocations += bool(_FAILED_ALLOCATION.match(text))

    def _count_evicted_line(self, match: re.Match[bytes]) -> None:
        """Counts an "Evicted" line with its keys, or without them if the logged number of keys has underflowed."""
        evicted, _, keys_before, keys_after = match.groups()
        if keys_before is not None and int(keys_after) > int(keys_before):  # 0 => 18446744073709551615
            self.evictions += 1
        else:
            self._count_eviction(int(evicted))

    def _count_eviction(self, keys: int) -> None:
        """Counts one eviction of so many keys, or of none if the number is implausibly large."""
        self.evictions += 1
        if keys < _MAX_KEYS:
            self.evicted_keys += keys


def _matching_lines(lines: bytes, word: bytes, header: re.Pattern[bytes]) -> Iterator[bytes]:
    """Yields the text from ``word`` to the line's end, for each line in which only ``header`` precedes the word."""
    at = 0
    while (at := lines.find(word, at)) >= 0:
        if header.fullmatch(lines, lines.rfind(b"\n", 0, at) + 1, at):
            end = lines.find(b"\n", at)
            end = len(lines) if end < 0 else end
            yield lines[at:end]
            at = end
        else:
            at += len(word)


def _classify_error(text: bytes) -> str:
    """Returns the member of ``ERROR_KINDS`` that an error line belongs to."""
    text = text[:2048]
    return next((kind for kind, pattern in _KINDS if pattern.search(text)), "other")
