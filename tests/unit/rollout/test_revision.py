"""What counts as a change."""

import pytest

from kvtierd.plan.model import KeyPlan
from kvtierd.rollout.revision import Contents, Revision, change_between, hashed_options, lacks_weights
from tests.support.node_lab import unit_spec

SPEC = unit_spec("kvtier-engine-e")
OTHER_SPEC = unit_spec("kvtier-engine-e", argv=("other",))


def with_options(options):
    return Revision(spec=SPEC, contents=Contents(options=options and hashed_options(options)))


def test_an_edit_of_the_config_file_is_a_change_of_that_option():
    old = with_options({"dtype": "half", "seed": 1})
    change = change_between(old, with_options({"dtype": "wrong", "seed": 1}))
    assert (change.revision, len(change.values)) == (old.id, 1)


@pytest.mark.parametrize(("old", "new"), [(None, {"seed": 1}), ({"seed": 1}, None)])
def test_options_that_a_record_lacks_count_as_equal(old, new):
    assert change_between(with_options(old), with_options(new)) is None


def test_a_setting_that_an_earlier_release_lacked_is_not_among_the_changed_values():
    old = Revision(spec=SPEC, values={".engine.model": "m"})
    with_variable = Revision(spec=OTHER_SPEC, values=old.values | {".engine.env.X": "1"})
    with_both = Revision(spec=OTHER_SPEC, values=with_variable.values | {".engine.new_setting": "1"})
    assert len(change_between(old, with_variable).values) == 1
    assert change_between(old, with_both).values == change_between(old, with_variable).values


def test_an_engines_own_port_counts_only_if_nothing_else_changes():
    old = Revision(spec=SPEC, values={".engine.port": "1", ".engine.model": "m"})
    moved = change_between(old, Revision(spec=OTHER_SPEC, values=old.values | {".engine.port": "2"}))
    both = change_between(old, Revision(spec=OTHER_SPEC, values={".engine.port": "2", ".engine.model": "n"}))
    assert (len(moved.values), len(both.values)) == (1, 1)
    assert moved.values.keys().isdisjoint(both.values)


@pytest.mark.parametrize(("pool", "is_change"), [("same", True), ("another address", False)])
def test_a_holder_tries_only_what_it_can_try_alone(pool, is_change):
    old = Revision(spec=unit_spec("kvtier-pool-0"), pool="same", values={".meta.python": "1"})
    new = Revision(spec=unit_spec("kvtier-pool-0", argv=("new",)), pool=pool, values={".meta.python": "2"})
    assert (change_between(old, new) is not None) == is_change


def with_weights(weights, *empty_paths):
    paths = ("/model", "/draft")
    contents = Contents(real_paths={path: path for path in paths}, empty_paths=empty_paths, weights=weights)
    return Revision(spec=SPEC, weights=KeyPlan(weights=paths), contents=contents)


def test_weights_are_lacking_if_a_directory_has_lost_its_files():
    assert lacks_weights(with_weights("1"), with_weights("2", "/draft"))
    assert not lacks_weights(with_weights("1", "/draft"), with_weights("2", "/draft"))


def test_a_directory_that_was_empty_before_an_upgrade_is_no_change():
    assert change_between(with_weights("1"), with_weights("1", "/model")) is None
