"""The record from which examples/ansible/rollback.yml restores a host. tests/gateway/test_rollout.py runs the playbooks."""

import os
import runpy

import pytest

from tests.support.releases import CHECKOUT

# An import would leave bytecode among the examples, which are packaged.
MODULE = runpy.run_path(str(CHECKOUT / "examples/ansible/module_utils/kvtierd_record.py"))
Record = MODULE["Record"]


@pytest.fixture
def settings(tmp_path):
    for name in ("conf.d", "v1", "v2"):
        (tmp_path / name).mkdir()
    (tmp_path / "model").symlink_to("v1")
    (tmp_path / "real.toml").write_text("old")
    (tmp_path / "real.toml").chmod(0o640)
    (tmp_path / "kvtierd.toml").symlink_to("real.toml")
    return tmp_path / "kvtierd.toml"


def roll_out(settings):
    link = str(settings.parent / "model")
    Record(settings).begin(1.0, {link: "v1"}, {link: "v2"}, {})
    settings.write_text("new")
    (settings.parent / "conf.d/added.toml").write_text("added")
    MODULE["switch_links"]({link: "v2"})
    Record(settings).finish()


def test_only_what_the_rollout_changed_is_restored_and_no_file_is_lost(settings, tmp_path):
    own = tmp_path / "conf.d/own.toml"
    own.write_text("before")
    roll_out(settings)
    own.write_text("by hand")
    for _ in range(2):  # as after an interruption
        assert Record(settings).obstacles() == []
        Record(settings).restore()
    assert (settings.read_text(), settings.is_symlink(), os.readlink(tmp_path / "model")) == (
        "old",
        True,
        "v1",
    )
    drop_ins = {path.name: path.read_text() for path in own.parent.iterdir()}
    assert drop_ins == {"own.toml": "by hand", "added.toml.taken-back": "added"}
    modes = {path.suffix: path.stat().st_mode & 0o777 for path in tmp_path.glob("kvtierd.*")}
    assert modes == {".toml": 0o640, ".taken-back": 0o640, ".rollouts": 0o600}


def test_a_failed_rollout_takes_back_no_edit_that_came_while_it_waited(settings, tmp_path):
    Record(settings).begin(1.0, {}, {}, {})
    settings.write_text("new")
    Record(settings).seal()
    other = tmp_path / "conf.d/other.toml"
    other.write_text("by hand")
    settings.write_text("new, and more by hand")
    with pytest.raises(MODULE["RolloutError"], match="was changed after the rollout"):
        Record(settings).restore()
    assert settings.read_text() == "new, and more by hand"
    settings.write_text("new")
    Record(settings).restore()
    assert (settings.read_text(), other.read_text()) == ("old", "by hand")


def test_later_edits_and_missing_weights_are_obstacles(settings, tmp_path):
    roll_out(settings)
    settings.write_text("by hand")
    MODULE["switch_links"]({str(tmp_path / "model"): "v3"})
    (tmp_path / "v1").rmdir()
    assert Record(settings).obstacles() == [
        f"{settings} was changed after the rollout",
        f"{tmp_path}/model was changed after the rollout",
        f"{tmp_path}/model pointed to v1, which is gone",
    ]


@pytest.mark.parametrize(("reached_all_hosts", "rollout"), [(False, 2.0), (True, 1.0)])
def test_a_run_that_changes_nothing_continues_only_a_partial_rollout(settings, reached_all_hosts, rollout):
    roll_out(settings)
    if reached_all_hosts:
        Record(settings).mark_reached_all_hosts()
    Record(settings).begin(2.0, {}, {}, {})
    Record(settings).finish()
    assert [change.rollout for change in Record(settings).changes] == [rollout]


def test_removing_the_marker_gives_up_an_unfinished_change(settings):
    Record(settings).begin(1.0, {}, {}, {})
    assert Record(settings).latest.rollout == 1.0
    Record(settings).marker.unlink()
    assert Record(settings).latest is None


@pytest.mark.parametrize("text", ["", "[]", '{"format": 1}', '{"format": 2}'])
def test_a_record_that_cannot_be_read_says_what_to_do(settings, tmp_path, text):
    (tmp_path / "kvtierd.toml.rollouts").write_text(text)
    with pytest.raises(MODULE["RolloutError"], match="Remove it"):
        Record(settings)
