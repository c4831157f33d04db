"""What the search prints."""

import collections
import textwrap

from tests.faults.schedule import WINDOWS
from tests.faults.search import Outcome


def describe(outcome: Outcome) -> str:
    """Returns one line; after a failure also the cause, and the schedule to run again."""
    line = (
        f"{outcome.name}: {'FAILED' if outcome.failure else 'ok'} in {outcome.seconds:.0f} s, {outcome.hits:,} hits,"
        f" {outcome.landed.total()} faults landed, {outcome.missed} missed ({outcome.schedule.setup})"
    )
    if not outcome.failure:
        return line
    details = [
        f"episode {outcome.episodes}: {outcome.failure or type(outcome.failure).__name__}",
        textwrap.indent(str(outcome.schedule), "  "),
        f"logs: {outcome.logs}",
        f"again: python -m tests.faults --schedule {outcome.logs}/schedule.txt",
    ]
    return "\n".join([line, textwrap.indent("\n".join(details), "  ")])


def count_evidence(outcomes: list[Outcome]) -> dict[str, int]:
    """Returns the counts that must be above zero, since a search without them has shown nothing."""
    landed = sum((outcome.landed for outcome in outcomes), collections.Counter())
    return {
        "verified hits": sum(outcome.hits for outcome in outcomes),
        **{f"faults inside a {window}": landed[window] for window in WINDOWS},
    }


def table(outcomes: list[Outcome]) -> str:
    rows = {
        "minutes": round(sum(outcome.seconds for outcome in outcomes) / 60),
        "schedules": len(outcomes),
        "episodes": sum(outcome.episodes for outcome in outcomes),
        **count_evidence(outcomes),
        "faults that missed": sum(outcome.missed for outcome in outcomes),
        "failed schedules": sum(outcome.failure is not None for outcome in outcomes),
    }
    return "\n".join(f"{name:24}{count:>12,}" for name, count in rows.items())
