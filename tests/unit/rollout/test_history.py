"""Which other engine can correct the failure of an engine, and what a renamed engine falls back on."""

import pytest

from kvtierd.cluster.peers.facts import Attempt
from kvtierd.rollout.records import RolloutRecord, UnitRolloutRecord, attempt_with
from kvtierd.rollout.revision import Revision
from kvtierd.rollout.turn import Stage
from tests.support.node_lab import unit_spec

FAILED = "kvtier-engine-failed"
OTHER = "kvtier-engine-other"


def make_revision(unit, x, y="0", model="m"):
    values = {".engine.env.X": x, ".engine.env.Y": y}
    return Revision(spec=unit_spec(unit, argv=(x, y)), values=values, model=model)


@pytest.fixture
def history():
    """A node whose engine has served with X=old, and has failed with X=bad."""
    history = RolloutRecord()
    engine = history.get_or_add(FAILED)
    engine.record_ready(make_revision(FAILED, "old"), "run-1")
    bad = make_revision(FAILED, "bad")
    attempt = attempt_with(Attempt("id", "a", FAILED, Stage.TRYING), Stage.TRYING, engine.change_to(bad))
    engine.record_start(bad, attempt, "run-1")
    engine.record_failure("exit 1")
    return history


def is_corrected(history):
    (failure,) = history.own_attempts
    return bool(failure.serves_with)


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param(None, {"x": "new"}, True, id="new engine"),
        pytest.param({"x": "old"}, {"x": "new"}, True, id="changed neighbour"),
        pytest.param(None, {"x": "old"}, False, id="the way back"),
        pytest.param(None, {"x": "bad"}, False, id="the failed value"),
        pytest.param(None, {"x": "new", "model": "n"}, False, id="another model"),
        pytest.param({"x": "own"}, {"x": "own"}, False, id="mere restart"),
        pytest.param({"x": "own"}, {"x": "own", "y": "1"}, False, id="change of another key"),
    ],
)
def test_only_new_values_for_the_failed_keys_correct_a_removed_engine(history, before, after, expected):
    if before:
        history.get_or_add(OTHER).record_ready(make_revision(OTHER, **before), "run-2")
    history.keep_only({OTHER})

    history.record_corrections(OTHER, make_revision(OTHER, **after))

    assert is_corrected(history) == expected


def test_an_engine_that_is_still_in_the_settings_must_correct_itself(history):
    history.record_corrections(OTHER, make_revision(OTHER, "new"))
    assert not is_corrected(history)


def test_an_engine_that_is_removed_and_added_again_can_correct_itself(history):
    history.keep_only(set())
    history.record_corrections(FAILED, make_revision(FAILED, "new"))
    assert is_corrected(history)


@pytest.mark.parametrize(
    ("other_values", "fallback_unit"),
    [
        pytest.param({}, OTHER, id="only the name"),
        pytest.param({".engine.port": "8001", ".engine.devices": "[1]"}, OTHER, id="port and cards"),
        pytest.param({".engine.env.X": "untried"}, FAILED, id="a value that other engines share"),
    ],
)
def test_a_renamed_engine_falls_back_on_its_first_start_unless_that_tried_a_change(
    other_values, fallback_unit
):
    old_values = {
        ".engine.name": "old",
        ".engine.port": "8000",
        ".engine.devices": "[0]",
        ".engine.env.X": "0",
    }
    new_values = old_values | {".engine.name": "new"} | other_values
    engine = UnitRolloutRecord(
        good=Revision(spec=unit_spec(FAILED), values=old_values),
        starting=Revision(spec=unit_spec(OTHER), values=new_values),
    )

    assert engine.fallback_for(OTHER).spec.id == fallback_unit
