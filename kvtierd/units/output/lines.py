"""Takes a line of an engine's output apart: who wrote it, at which level, and what it says. Pure."""

import re
from typing import Final, NamedTuple

from kvtierd.base.sanitize import sanitize

MAX_CAUSE_CHARS: Final = 1000
_LEVEL_WITHIN_CHARS: Final = 300

COLOUR: Final = re.compile(r"\x1b\[[0-9;]*m")
_PROCESS: Final = r"\([\w =-]{1,80}\ pid=\d+(?:,\ ip=[\w.:]+)?\)"
# vLLM writes "(Worker pid=7) ERROR 01-02 03:04:05 [core.py:9] ", PyTorch "[rank0]: " and SGLang
# "[2026-01-02 03:04:05 TP0] ". Of several names of processes, the last one belongs to the text.
LOG_PREFIX: Final = re.compile(
    rf"""^(?:(?P<process>{_PROCESS}|\[rank\d+\]:)\ ?){{0,16}}
    (?:\ *(?P<header>
        (?P<level>[A-Z]+)\ [\d-]+\ [\d:.]+\ \[?[^\]\ ]*\]
        |\[\d{{4}}-\d\d-\d\d\ [\d:.]+(?:\ [A-Z_]+\d+)*\]
    )\ ?)?""",
    re.VERBOSE,
)
# After the names may stand a log prefix of the operator's, but no header, which has a colon.
_TRAILING_PROCESS: Final = re.compile(rf"((?:{_PROCESS} ?)+)[^():]{{0,80}}$")
# The first match counts, because an error or a line of source may quote anything. SGLang's batches have no level.
_ROUTINE: Final = re.compile(r"(?P<routine>\bINFO\b|(Prefill|Decode) batch\b)|ERROR|Error|Exception|^  |   ")
# A progress bar does not end its line, so another process continues it: "0/4 [00:00<?, ?it/s](Worker pid=7) ...".
_UP_TO_PROGRESS_BAR: Final = re.compile(r".*\[[\d:]{5,9}<[^\]]{1,120}\]")
_SHUTS_DOWN: Final = re.compile(r"[Ss]hut(ting )?down|terminating")


class OutputLine(NamedTuple):
    """A line without its colours. A part that it lacks is "".

    Attributes:
        process: The name before it. SGLang's tracebacks and native code have none, so "" stands for many processes.
        header: The logger's level, time and place. vLLM repeats it before each line of a record.
        indentation: The number of spaces before ``text``.
    """

    process: str
    header: str
    level: str
    indentation: int
    text: str


def parse_output_line(line: str) -> OutputLine:
    """Splits a line into its parts. Drops colours, a leading progress bar and an exception group's ``|``."""
    line = COLOUR.sub("", line)
    prefix = LOG_PREFIX.match(line)
    if prefix and not prefix["header"] and (bar := _UP_TO_PROGRESS_BAR.match(line)):
        line = line[bar.end() :]
        prefix = LOG_PREFIX.match(line)
    assert prefix is not None  # each of its parts is optional
    rest = line[prefix.end() :].rstrip()
    text = rest.lstrip(" \t|")  # Python draws a bar before the members of an exception group
    return OutputLine(
        process=prefix["process"] or "",
        header=prefix["header"] or "",
        level=prefix["level"] or "",
        indentation=len(rest) - len(text),
        text=text,
    )


def split_trailing_process(text: str) -> tuple[str, str]:
    """Returns the text before the process names near its end, and those names; else the text and "".

    Colours, and a log prefix after the names, are dropped.
    """
    text = COLOUR.sub("", text)
    names = _TRAILING_PROCESS.search(text, max(0, len(text) - _LEVEL_WITHIN_CHARS))
    return (text[: names.start()], names[1]) if names else (text, "")


def is_routine(line: str) -> bool:
    """Returns whether the line shows normal work: an INFO or batch line that announces no shutdown."""
    if "INFO" not in line and " batch" not in line:
        return False
    first = _ROUTINE.search(line, 0, _LEVEL_WITHIN_CHARS)
    if first is None or not first["routine"]:
        return False
    return _SHUTS_DOWN.search(line, first.end(), _LEVEL_WITHIN_CHARS) is None


def shorten_line(text: str, max_chars: int = MAX_CAUSE_CHARS) -> str:
    """Returns the text, cut to ``max_chars`` and escaped for a terminal.

    The cut comes after a whole word: half a secret could not be masked.
    """
    if len(text) > max_chars:
        # Four characters are left for " ...".
        beginning = text[: max_chars - 4]
        text = f"{beginning.rpartition(' ')[0] or beginning} ..."
    return sanitize(text)
