"""Finds lines in a log, takes off what log collectors wrap around them, and tells who wrote them. No I/O."""

import dataclasses
import json
import re
from collections.abc import Iterable, Iterator
from typing import Final

from kvtierd.units.output.client_text import LOGGED_REQUEST, without_log_tags

MAX_LINE_CHARACTERS: Final = 64 * 1024
JOURNAL_BYTES_MARKER: Final = '"MESSAGE":['
"""``journalctl -o json`` writes a coloured line as an array of bytes, in which no marker can be found."""

# Also as rsyslog and "cat -v" spell the escape character, and as it is left after pasting.
_COLOUR: Final = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|(?:#033|\^\[|\\x1b|\ufffd)?\[\d[\d;]{0,12}m")
# "(Worker_DP1_TP0 pid=7)", "(VllmWorker rank=3 pid=7)", "(RayWorkerWrapper pid=7, ip=10.0.0.2)"
_PROCESS: Final = re.compile(
    r"\((?P<name>[^()]{1,120}?) pid=\s*(?P<pid>\d{1,10})(?:, ip=(?P<address>[^()]{1,45}))?\)"
)
# "[2026-07-01 15:19:55 DP0 TP3]", "[15:19:55 TP3]", "[TP3]"
_SGLANG: Final = re.compile(r"\[(?:[\d-]{10} )?(?:[\d:]{8}[.,\d]{0,7}|(?=[DTP]P\d))((?: ?[A-Z_]+\d+)*)\]")
_LEVEL: Final = re.compile(r"\b(?:DEBUG|INFO|WARNING|ERROR) \d\d-\d\d ")
_REPLICA: Final = re.compile(r"(?:DP|EngineCore_)(\d+)")
# "node1 vllm[7]: "
_JOURNAL: Final = re.compile(
    r"(?:^|\s)(?:(?P<host>[A-Za-z][\w.-]*) )?(?P<unit>[\w./@-]+)\[(?P<pid>\d{1,10})\]: "
)
# "vllm-1  | ", "[pod/vllm-0/engine] "
_COMPOSE_OR_KUBECTL: Final = re.compile(
    r"\s*(?P<service>[A-Za-z][\w.@-]+) +\| |\[(?P<pod>pod/[^\] ]+)\] ", re.ASCII
)
# Times, stream names, ranks, line numbers and levels, which may stand in a prefix beside the name.
_NOT_A_NAME: Final = re.compile(
    r"(?:[A-Z][a-z]{2} +\d+ |[\d/-]{5,10}[T ])?\d\d:\d\d:\d\d[\d.,:+Z-]*|\bstd(?:out|err)\b(?: [FP] )?"
    r"|\[rank\d+\]:?|(?:^|(?<=[:\s]))\d+(?:\.\d+)?[:\s]|\b(?:DEBUG|INFO|WARNING|ERROR)\b"
)
# stern's "pod container", grep's "file:", pdsh's "host:", "[name]"
_OTHER_PREFIX: Final = re.compile(r"\[?([\w./@-]+(?: [\w./@-]+){0,2})(?:\]:?|:| +\|)? *")


@dataclasses.dataclass(frozen=True, slots=True)
class LineOrigin:
    """The process that wrote a log line.

    ``source`` is the container, pod or unit; ``parents`` are the pids that passed the line on.
    """

    source: str = ""
    name: str = ""
    replica: str = ""
    pid: int | None = None
    address: str = ""
    parents: frozenset[int] = frozenset()


def lines_with(text: str, markers: Iterable[str]) -> Iterator[str]:
    """Yields the lines that contain a marker, in order and with their line breaks. No marker may be empty.

    This is many times faster than a test of each line.
    """
    # A set, since a line may have several markers. No marker may be empty, or its search would never end.
    spans = set()
    for marker in markers:
        end = 0
        while (at := text.find(marker, end)) >= 0:
            line_break = text.find("\n", at)
            end = len(text) if line_break < 0 else line_break + 1
            spans.add((text.rfind("\n", 0, at) + 1, end))
    return (text[start:end] for start, end in sorted(spans))


def plain_lines(line: str) -> Iterator[str]:
    """Yields a line's text without JSON wrapping, colours, log tags and quoted requests, split at line breaks.

    Empty parts are dropped, and long parts cut to ``MAX_LINE_CHARACTERS``. Each part gets the prefix of its container
    or unit, if there is one.
    """
    prefix, text = _unwrap_json_record(line)
    for part in re.split(r"[\r\n]+", text):
        if part:
            plain = _COLOUR.sub("", without_log_tags(part[:MAX_LINE_CHARACTERS]))
            if container := _COMPOSE_OR_KUBECTL.match(plain):
                prefix = container[0]  # also for the later parts of this line, which lack it
                plain = plain[container.end() :]
            # What follows is a client's text, which may quote the log of any engine.
            yield prefix + LOGGED_REQUEST.split(plain, maxsplit=1)[0]


def _unwrap_json_record(line: str) -> tuple[str, str]:
    """Returns a source prefix and the message of a JSON log record (Docker, journald); else ``("", line)``."""
    if not line.startswith("{"):
        return "", line
    try:
        record = json.loads(line, strict=False)
        message = record.get("log") or record.get("MESSAGE") or record.get("message")
        if isinstance(message, list):
            message = bytes(message).decode("utf-8", "backslashreplace")
    except ValueError, TypeError, RecursionError:
        return "", line
    if not isinstance(message, str):
        return "", line
    names = ("CONTAINER_NAME", "container_name", "_SYSTEMD_USER_UNIT", "_SYSTEMD_UNIT", "SYSLOG_IDENTIFIER")
    name = next((record[key] for key in names if key in record), None)
    # The prefix imitates the journal's text form, which ``parse_line_origin`` reads with ``_JOURNAL``.
    return f"{record.get('_HOSTNAME', '')} {name}[{record.get('_PID', 0)}]: " if name else "", message


def _journal_source(line: str, journal: re.Match[str]) -> str:
    """Returns "HOST UNIT" for a journal line. For a unit that runs Compose, the service takes the unit's place."""
    name = journal["unit"]
    container = _COMPOSE_OR_KUBECTL.match(line, journal.end())
    if container and container["service"]:
        name = container["service"]
    return f"{journal['host']} {name}" if journal["host"] else name


def parse_line_origin(line: str) -> LineOrigin:
    """Returns who wrote the line, by the first 1024 characters. Fields that the line does not show stay empty.

    Of several process prefixes, the innermost is the writer and the others are ``parents``.
    """
    head = line[:1024]
    processes = list(_PROCESS.finditer(head))
    rank = _SGLANG.search(head)
    header = rank or _LEVEL.search(head)
    # The engine's own text begins at the first of these marks. What stands before it is a log collector's prefix.
    prefix_end = min((mark.start() for mark in (*processes, header) if mark), default=None)
    prefix = head[:prefix_end]
    pids = [int(process["pid"]) for process in processes]  # the outermost process first
    source = ""
    if container := _COMPOSE_OR_KUBECTL.match(head):
        source = container["service"] or container["pod"]
    elif journal := _JOURNAL.search(prefix):
        source = _journal_source(head, journal)
        pids.insert(0, int(journal["pid"]))
    elif header and prefix.endswith((" ", "\t", ":", "]")):
        name = _OTHER_PREFIX.fullmatch(_NOT_A_NAME.sub("", prefix).strip())
        source = name[1] if name else ""
    names = [process["name"] for process in processes]
    if rank and rank[1]:
        names.append(rank[1].strip())
    replica = _REPLICA.search(" ".join(names))
    return LineOrigin(
        source=source,
        name=names[-1] if names else "",
        replica=replica[1] if replica else "",
        pid=pids[-1] if pids else None,
        address=(processes[-1]["address"] or "") if processes else "",
        parents=frozenset(pids) - frozenset(pids[-1:]),
    )
