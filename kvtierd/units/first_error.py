"""Finds the error that began an engine's crash, line by line and in bounded memory. Pure.

A crash writes many errors: each worker, the scheduler and every open request adds a traceback. An engine also logs errors
that it survives, such as a bad request. An error is therefore kept until its process logs something ordinary again, and
counts only once the engine's driver has seen a line that announces the end.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from kvtierd.base.readable import readable

MAX_CAUSE_CHARS: Final = 1000
MAX_PROCESSES: Final = 64
NEAR_LINES: Final = 200  # ordinary lines after which an error is forgotten
CANN_LINES: Final = 100  # after a crash's first exception, in which CANN may still explain it

COLOUR: Final = re.compile(r"\x1b\[[0-9;]*m")
# For example "(Worker pid=7) ERROR 01-02 03:04:05 [core.py:9] " or "[rank0]: ".
LOG_PREFIX: Final = re.compile(
    r"^(?P<process>\(\w+ pid=\d+\) +|\[rank\d+\]: )?([A-Z]+ [\d-]+ [\d:]+ \[[^\]]*\] )?"
)
REFERS_BACK: Final = re.compile(
    r"\b[Ss]ee .{0,30}(above|root cause)|in the lines above|most recent call last"
    r"|^RuntimeError: (cancelled|Executor failed\.)$"
)
_EXCEPTION: Final = re.compile(r"[\w.]*(Error|Exception): \S")
_CHAINED: Final = ("During handling of the above exception", "The above exception was the direct cause")
# CANN's number, its explanation of the number, and the messages of its components, such as EI0006 of HCCL.
_CANN: Final = (
    re.compile(r"((?:NPU \w+, )?(?:error code(?: is|:) ?|runtime result = )[1-5]\d{5})\b"),
    re.compile(r"^\[Error\]: (\w.*)"),
    re.compile(r"^(E[A-Z0-9]\d{4}\b(?!.*Inner Error).*)"),
)


class Crash(NamedTuple):
    """Why an engine has crashed. ``of_device``: CANN has reported an error of a card or link."""

    cause: str
    of_device: bool = False


class FirstError:
    """Reads the output of one run of an engine."""

    def __init__(self) -> None:
        self._errors: dict[str, str] = {}  # by process, oldest first
        self._chained: set[str] = set()  # processes whose next exception replaces their last one
        # The first match of each pattern, by its index in ``_CANN``. They are shown in that order.
        self._cann: dict[int, str] = {}
        self._sign = ""  # the driver's text for the line that announced the end
        self._ordinary_lines = 0
        self._lines_after_error = 0
        # A validation error of pydantic continues in the next lines of its process.
        self._detail_process = ""
        self._detail_lines_left = 0

    def read(self, line: str, fatal: str | None) -> None:
        """Takes the next line. ``fatal`` is what the engine's driver has found in it."""
        if self.is_complete:
            return
        if self._sign and self._errors:
            self._lines_after_error += 1
        # SGLang's routine lines have no level: "Prefill batch", "Decode batch".
        ordinary = fatal is None and ("INFO" in line or " batch" in line)
        has_errors = bool(self._errors or self._cann)
        can_forget_errors = has_errors and not self._sign
        if ordinary and not can_forget_errors:
            return
        line = COLOUR.sub("", line)
        prefix = LOG_PREFIX.match(line)
        assert prefix is not None  # each of its parts is optional
        process = prefix["process"] or ""
        text = line[prefix.end() :].strip()
        if ordinary and not _EXCEPTION.match(text):
            self._forget(process)
            return
        if fatal and not self._sign:
            self._sign = fatal
        self._read_exception(process, text)
        for kind, pattern in enumerate(_CANN):
            if match := pattern.search(text):
                self._cann.setdefault(kind, shortened(match[1]))
                self._ordinary_lines = 0

    @property
    def is_complete(self) -> bool:
        """Whether further lines change nothing."""
        return self._lines_after_error > CANN_LINES

    @property
    def crash(self) -> Crash | None:
        """What is known so far; ``None`` while the engine has not announced its end."""
        if not self._sign:
            return None
        error = next(iter(self._errors.values()), "")
        cann = ": ".join(text for _, text in sorted(self._cann.items()) if text not in error)
        parts = (error, f"CANN: {cann}" if cann else "", "" if error else self._sign)
        return Crash("; ".join(part.rstrip(".") for part in parts if part), bool(self._cann))

    def _read_exception(self, process: str, text: str) -> None:
        if text.startswith(_CHAINED) and process in self._errors:
            self._chained.add(process)
        elif _EXCEPTION.match(text):
            replaces = process in self._chained or not self._sign  # it has survived the earlier one
            self._chained.discard(process)
            is_new = process not in self._errors and len(self._errors) < MAX_PROCESSES
            if not REFERS_BACK.search(text) and (is_new or (replaces and process in self._errors)):
                self._errors[process] = shortened(text)
                self._ordinary_lines = 0
                self._detail_process = process
                self._detail_lines_left = 2 if re.search(r"validation errors? for \w+$", text) else 0
        elif self._detail_lines_left and self._detail_process == process:  # pydantic's field and message
            self._detail_lines_left -= 1
            if process in self._errors and not text.startswith("For further"):
                self._errors[process] += f": {shortened(text.partition(' [type=')[0])}"

    def _forget(self, process: str) -> None:
        self._errors.pop(process, None)
        self._ordinary_lines += 1
        if self._ordinary_lines > NEAR_LINES:
            self._errors.clear()
            self._cann.clear()


def shortened(text: str) -> str:
    """The text, readable on a terminal. A long one is cut after a whole word."""
    if len(text) > MAX_CAUSE_CHARS:
        # Four characters are left for " ...".
        beginning = text[: MAX_CAUSE_CHARS - 4]
        text = f"{beginning.rpartition(' ')[0] or beginning} ..."
    return readable(text)
