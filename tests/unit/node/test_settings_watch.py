"""An edit of the settings is a note until it is in force, and a refusal ends when the edit is taken back."""

import pytest

from kvtierd.errors import KvtierError
from kvtierd.node.apply import REFUSED
from kvtierd.node.settings_watch import SettingsWatch
from tests.support.node_lab import make_applier
from tests.unit.node.apply_lab import emulated_node, write_settings


@pytest.fixture
async def watched(tmp_path, monkeypatch):
    monkeypatch.setattr("kvtierd.base.tasks.BRIEF_WAIT_SECONDS", 60)
    node = emulated_node(tmp_path, monkeypatch)
    applier, watch = make_applier(node), SettingsWatch(node)
    await applier.reload(False)

    async def note_after(**edit):
        write_settings(node.settings_file, **edit)
        await watch.refresh()
        return watch.note

    return node, applier, note_after


@pytest.mark.slow
async def test_an_edit_is_a_note_until_it_is_applied(watched):
    _, applier, note_after = watched
    assert await note_after(more="# only a comment") == ""
    assert "kvtierctl apply" in await note_after(high=80)
    await applier.reload(True)
    assert await note_after(high=80, more="\n") == ""
    assert "conf check" in await note_after(more="no TOML")


@pytest.mark.slow
async def test_a_refusal_ends_when_the_edit_is_taken_back(watched):
    node, applier, note_after = watched
    await note_after(more="no TOML")
    with pytest.raises(KvtierError):
        await applier.reload(True)
    assert (await note_after(more="no TOML either"), bool(node.plan_problem)) == ("", True)
    assert (await note_after(), node.plan_problem) == ("", None)
    node.plan_problem = REFUSED("a port is taken")
    await note_after(more="# the host is to blame, not the file")
    assert node.plan_problem


@pytest.mark.slow
async def test_new_settings_end_a_backoff(tmp_path, monkeypatch):
    node = emulated_node(tmp_path, monkeypatch)
    applier = make_applier(node)
    await applier.reload(False)
    node.supervisor.show("kvtier-pool-0", "backoff", pid=None)
    await applier.reload(False)
    assert node.supervisor.calls == []
    node.settings_file.write_text(node.settings_file.read_text().replace("64MiB", "32MiB"))
    await applier.reload(False)
    assert node.supervisor.calls == [("start", "kvtier-pool-0")]
