"""Runs what the search has found before."""

from pathlib import Path

import pytest

from tests.faults import report, search
from tests.faults.invariants import Violation
from tests.faults.release import product_of
from tests.faults.schedule import Schedule

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]
SCHEDULES = Path(__file__).with_name("schedules")


def run(name):
    return search.run(name, Schedule.parse((SCHEDULES / f"{name}.txt").read_text()), verbose=True)


@pytest.mark.parametrize("name", sorted(file.stem for file in SCHEDULES.glob("*.txt")))
def test_a_kept_schedule_breaks_no_invariant(name):
    outcome = run(name)
    assert outcome.failure is None, report.describe(outcome)
    assert outcome.missed == 0, "a fault has missed its recovery, so the schedule has shown nothing"


@pytest.mark.search
@pytest.mark.parametrize(
    ("name", "kind"),
    [("broken-replay", "wrong bytes"), ("open-copy", "wrong bytes"), ("lost-drain", "unreported outage")],
)
def test_control_release_0_4_breaks_an_invariant(name, kind):
    with product_of("0.4.0"):
        outcome = run(name)
    assert isinstance(outcome.failure, Violation), report.describe(outcome)
    assert outcome.failure.kind == kind
