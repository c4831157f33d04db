"""One row a measurement, the table of them, and the exit status that follows from it."""

import dataclasses
import sys
from collections.abc import Iterable, Sequence
from typing import NoReturn

MISSED = "MISSED"
UNCLEAR = "UNCLEAR"


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    """A guard if it has a bound, else information. ``holds`` is ``None`` if the figure's interval allows both."""

    what: str
    measured: str
    bound: str = ""
    holds: bool | None = None

    @property
    def verdict(self) -> str:
        if not self.bound:
            return "information"
        if self.holds is None:
            return UNCLEAR
        return "holds" if self.holds else MISSED


def print_table(rows: Iterable[Row]) -> None:
    lines = [("WHAT", "MEASURED", "BOUND", "VERDICT")]
    lines += [(row.what, row.measured, row.bound, row.verdict) for row in rows]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for what, measured, bound, verdict in lines:
        print(f"{what:<{widths[0]}}  {measured:>{widths[1]}}  {bound:>{widths[2]}}  {verdict}", flush=True)


def exit_with_verdict(rows: Sequence[Row]) -> NoReturn:
    """Names the guards that are missed or unclear. Exits with 1 if one is missed."""
    guards = [row for row in rows if row.bound]
    not_held = [row for row in guards if not row.holds]
    print(f"\n{len(guards) - len(not_held)} of {len(guards)} guards hold.", flush=True)
    for row in not_held:
        print(f"{row.verdict}: {row.what.strip()}: {row.measured}; its bound is {row.bound}", file=sys.stderr)
    sys.exit(1 if any(row.verdict == MISSED for row in not_held) else 0)


def report_and_exit(rows: Iterable[Row]) -> NoReturn:
    rows = list(rows)
    print_table(rows)
    exit_with_verdict(rows)
