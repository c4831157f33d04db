"""Collects what CANN and torch_npu print about an error. Pure."""

import re
from typing import Final

from kvtierd.units.output.lines import shorten_line

_PID_AND_TIME: Final = r"(?:\[PID: ?\d+\] )?(?:\d{4}-\d\d-\d\d-[\d:.]+ )?"
_CODE: Final = r"E[A-Z0-9]\d{4}"
# They are shown in this order. Those that take free text match only at a line's start, where no client's prompt is.
_PARTS: Final = {
    "number": re.compile(r"((?:NPU \w+, )?(?:error code(?: is|:) ?|runtime result = )[1-5]\d{5})\b"),
    "meaning": re.compile(r"^\[Error\]: (\w.*)"),
    # "EI0006: ..." or "Communication_Error_Get_Socket(EI0006): ..."
    "message": re.compile(rf"^{_PID_AND_TIME}((?:{_CODE}\b|\w*\({_CODE}\):)(?!.*Inner Error\W*$).*)"),
    # torch_npu prints ERR99999 after every exception that is not its own.
    "category": re.compile(r"^\[ERROR\] [\d:-]+ \(PID:[^)]*\) (ERR(?!99999)\d{5} .*)"),
}
# Newer CANN's message has a name, as in "Execution_Error(EZ1008): ...", and may only say which step has failed. The
# cause is then the first entry under the heading. Older CANN has it in the message.
_NAMED_MESSAGE: Final = re.compile(rf"\w+\({_CODE}\):")
_HEADING: Final = "TraceBack (most recent call last):"
_ENTRY: Final = re.compile(r"(.+?)\[FUNC:[^\]]{0,200}\]\[FILE:[^\]]{0,200}\]\[LINE:\d+\]$")


class CannReport:
    """The first error number, meaning, message, category and cause that CANN has printed. An empty report is false."""

    def __init__(self) -> None:
        self._parts: dict[str, str] = {}
        self._awaits_cause = False

    def __bool__(self) -> bool:
        return bool(self._parts)

    def read_line(self, text: str) -> bool:
        """Stores the new parts of a line without logger prefix, and returns whether the line is CANN's."""
        is_of_cann = self._read_cause(text)
        for kind, pattern in _PARTS.items():
            if match := pattern.search(text):
                self._parts.setdefault(kind, shorten_line(match[1]))
                is_of_cann = True
        return is_of_cann

    def _read_cause(self, text: str) -> bool:
        """Stores the first entry under newer CANN's heading, and returns whether the line is that entry or heading."""
        if text == _HEADING and _NAMED_MESSAGE.match(self._parts.get("message", "")):
            self._awaits_cause = True
            return True
        if self._awaits_cause and (entry := _ENTRY.match(text)):
            self._parts.setdefault("cause", shorten_line(entry[1].rstrip()))
            self._awaits_cause = False
            return True
        return False

    def merge(self, other: CannReport) -> CannReport:
        """Returns a new report with this report's parts, and the missing parts from ``other``."""
        report = CannReport()
        report._parts = other._parts | self._parts
        return report

    def annotate(self, error: str) -> str:
        """Returns ``error`` followed by ``CANN:`` and the parts of the report that the text lacks, if any.

        The category is left out unless the report has no other part.
        """
        parts = {kind: self._parts[kind].rstrip(".") for kind in (*_PARTS, "cause") if kind in self._parts}
        if len(parts) > 1:
            parts.pop("category", None)  # each of the others says more
        news = ": ".join(text for text in parts.values() if text not in error)
        if not news:
            return error
        return f"{error}; CANN: {news}" if error else f"CANN: {news}"
