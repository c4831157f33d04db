"""What counts as a change."""

import pytest

from kvtierd.rollout.revision import Contents, Revision, change_between, hashed_options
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
