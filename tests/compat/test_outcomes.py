"""Exit codes stay as they were, and settings keep planning. What needs a running node is in test_releases.py."""

import itertools
import sys

import pytest

from tests.compat.outcomes import PARTS, RECORDS, recorded
from tests.compat.promises import ACCEPTED, changes, unaccepted_changes
from tests.compat.python_api import RELEASED
from tests.compat.stored_sample import STORED
from tests.support.releases import RELEASES


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("part", ["exits without a daemon", "plans"])
def test_outcomes_are_as_they_were(part):
    assert unaccepted_changes({part: PARTS[part](sys.executable)}) == []


def test_every_release_has_all_its_records():
    assert {file.stem for file in RELEASED} == RELEASES.keys()
    assert {file.stem for file in RECORDS.iterdir()} == RELEASES.keys()
    assert {sample.name for sample in STORED.iterdir()} == set(RELEASES.values())


def test_the_record_of_0_2_0_would_have_caught_the_exit_codes_of_0_3_0():
    found = {str(change) for change in changes(recorded("0.2.0"), recorded("0.3.0"))}
    for verb in ("why", "logs", "start", "stop", "restart", "drain", "l3 detach"):
        assert f"exits on a node > unknown unit > {verb} nobody: was 1, is 2" in found
    assert "exits on a node > all engines stopped > status: was 0, is 1" in found


def test_the_record_of_0_2_0_would_have_caught_the_refusals_of_0_3_0():
    found = {change.how for change in changes(recorded("0.2.0"), recorded("0.3.0"))}
    for code in ("engine.key-exposed", "card.two-containers", "engine.no-store"):
        assert f"was 'planned', is 'refused: {code}'" in found


def test_the_accepted_breaks_are_exactly_those_between_releases():
    """So no entry can excuse a change that is not released yet."""
    happened = {
        (later, change.what)
        for earlier, later in itertools.pairwise(RELEASES)
        for change in changes(recorded(earlier), recorded(later))
    }
    assert {(one["release"], place) for one in ACCEPTED["break"] for place in one["what"]} == happened


def test_undoing_a_released_break_is_a_break():
    observed = recorded(list(RELEASES)[-1])
    assert unaccepted_changes(observed) == []
    observed["exits on a node"]["unknown unit"]["stop nobody"] = 1
    assert "since 0.3.0: exits on a node > unknown unit > stop nobody: was 2, is 1" in unaccepted_changes(
        observed
    )


def test_a_settings_file_cannot_be_dropped():
    record = {"plans": {"host": {"a.toml": "planned", "b.toml": "refused: settings.invalid"}}}
    observed = {"plans": {"host": {"b.toml": "planned", "new.toml": "planned"}}}
    assert [change.what for change in changes(record, observed)] == ["plans > host > a.toml"]
