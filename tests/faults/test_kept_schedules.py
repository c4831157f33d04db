"""Runs what the search has found before."""

from pathlib import Path

import pytest

from tests.faults import report, search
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
