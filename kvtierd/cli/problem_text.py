"""Arranges problems for the screen: the cause first, and its words only once. Pure. JSON has every problem in full."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvtierd.control.v1 import control_pb2 as pb

MIN_CAUSE_CHARS: Final = 30  # a shorter text is quicker to read again than to look up
ABOVE: Final = "see above"
BELOW: Final = "see below"


def deduplicate_causes(lines: Sequence[str], records: Iterable[pb.ProblemRecord]) -> dict[str, str]:
    """Maps each line to the text to show, in the order to show them.

    A line that quotes the cause of another comes after that one, and refers to it instead of repeating it.
    """
    long_causes = {record.text: record.cause for record in records if len(record.cause) >= MIN_CAUSE_CHARS}
    causes = {line: long_causes.get(line, "") for line in lines}

    def is_consequence(problem: str) -> bool:
        return any(cause and cause in problem and cause != causes[problem] for cause in causes.values())

    shown = {}
    said: list[str] = []
    for problem in sorted(causes, key=is_consequence):
        text = problem
        for cause in sorted(said, key=len, reverse=True):
            text = text.replace(cause, ABOVE)
        shown[problem] = text
        if causes[problem]:
            said.append(causes[problem])
    return shown


def reason_cell(reason: str, problems: Iterable[str]) -> str:
    """Returns "see below" if the reason is long and a problem already quotes it; otherwise the reason."""
    is_repeated = len(reason) >= MIN_CAUSE_CHARS and any(reason in problem for problem in problems)
    return BELOW if is_repeated else reason
