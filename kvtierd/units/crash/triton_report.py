"""Finds the compiler's own message in the many lines of an exception from Triton. Pure."""

from __future__ import annotations

import enum
import re
from typing import Final

from kvtierd.units.output.lines import shorten_line

_BANNER: Final = re.compile(r"\[ERROR\]\[Triton\w{0,20}\]\[(?P<edge>BEG|END)\]")
_STAGE: Final = re.compile(r"(\[\w{1,100}\]) encounters error:$")
# The place is in a temporary file of intermediate code.
_PLACE: Final = re.compile(r"^loc\(.{1,500}?\): ")
_ERROR: Final = re.compile(r"\berror: |^\[ERROR\] |Assertion `", re.IGNORECASE)
_ONLY_SAYS_FAILED: Final = re.compile(r"Failed to run .{1,60} pipeline|^\[ERROR\] Executing")


class _Relevance(enum.IntEnum):
    NONE = enum.auto()
    ANY_LINE = enum.auto()
    FAILED_STEP = enum.auto()
    ERROR = enum.auto()


def begins_triton_report(text: str) -> bool:
    banner = _BANNER.search(text)
    return banner is not None and banner["edge"] == "BEG"


class TritonReport:
    """Reads the lines between Triton's two banners, and keeps the first of the most relevant lines."""

    def __init__(self, exception: str) -> None:
        self.is_complete = False
        self._exception = exception.rstrip(":")
        self._stage = ""
        self._message = ""
        self._relevance = _Relevance.NONE

    def read_line(self, text: str) -> None:
        """Updates the stage, the most relevant message and ``is_complete`` from a line without logger prefix."""
        if banner := _BANNER.search(text):
            self.is_complete = banner["edge"] == "END"
            # The compiler's output need not end with a line break.
            text = text[: banner.start()].rstrip("/- ")
        relevance = _rate_line(text)
        if stage := _STAGE.match(text):
            self._stage = stage[1]
        elif relevance > self._relevance:
            self._relevance = relevance
            self._message = shorten_line(_PLACE.sub("", text))

    def describe(self) -> str:
        """Returns the exception with the compiler's stage and message, as far as they have been read."""
        return " ".join(filter(None, (f"{self._exception}:", self._stage, self._message)))


def _rate_line(text: str) -> _Relevance:
    if not text:
        return _Relevance.NONE
    if _ONLY_SAYS_FAILED.search(text):
        return _Relevance.FAILED_STEP
    return _Relevance.ERROR if _ERROR.search(text) else _Relevance.ANY_LINE
