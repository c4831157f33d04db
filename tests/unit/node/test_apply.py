"""What an action changes beside the settings becomes part of the plan in force, or leaves everything as it was."""

from pathlib import Path
from typing import Any

import pytest

from kvtierd.base.state_formats import ADJUSTMENTS
from kvtierd.errors import KvtierError, PlanError, StateError
from kvtierd.node import apply as apply_module
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.applying import candidate
from kvtierd.node.host_setup import HugepageState
from kvtierd.node.state import Node
from kvtierd.node.stores.adjustments import adjustments_file, write_adjustments
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, AddedHolder, Adjustments
from kvtierd.plan.model import Refusal
from tests.support.mentions import InOrder, raises_code
from tests.support.node_lab import (
    event_messages,
    make_applier,
)
from tests.unit.node.apply_lab import emulated_node, lower, meta_conf, on_disk, write_settings

pytestmark = pytest.mark.slow

HOLDER = AddedHolder(index=0, dram_bytes=8 << 20)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    return emulated_node(tmp_path, monkeypatch)


@pytest.fixture
async def applier(node: Node) -> SettingsApplier:
    made = make_applier(node)
    await made.reload(False)
    return made


def more(before: Adjustments) -> Adjustments:
    return before.model_copy(update={"holders": (HOLDER,)})


async def test_it_is_in_the_plan_in_the_files_and_on_disk(node: Node, applier: SettingsApplier) -> None:
    assert "= 71" not in meta_conf(node)
    plan = await applier.adjust(lower)
    assert plan is node.plan
    assert "evict_threshold_high = 71" in meta_conf(node)
    assert "evict_threshold_low = 51" in meta_conf(node)
    assert on_disk(node) == node.adjusted == lower(NO_ADJUSTMENTS)
    plan = await applier.adjust(more)
    assert plan.unit("kvtier-pool-added-0") is not None
    assert on_disk(node) == more(lower(NO_ADJUSTMENTS)), "one change does not take back another"
    plan = await applier.adjust(lambda _: NO_ADJUSTMENTS)
    assert plan.unit("kvtier-pool-added-0") is None
    assert not (node.state_dir / ADJUSTMENTS.name).exists()
    assert "= 71" not in meta_conf(node)


async def test_it_rests_on_the_settings_in_force_and_not_on_the_file(
    node: Node, applier: SettingsApplier
) -> None:
    write_settings(node.settings_file, high=88)
    await applier.adjust(more)
    assert "evict_threshold_high = 90" in meta_conf(node), "an operator is about to write that"
    node.settings_file.write_text("nonsense")
    await applier.adjust(lower)
    assert "evict_threshold_high = 71" in meta_conf(node)


async def test_a_reload_keeps_what_was_changed(node: Node, applier: SettingsApplier) -> None:
    await applier.adjust(lower)
    write_settings(node.settings_file, high=88)
    await applier.reload(False)
    assert "evict_threshold_high = 71" in meta_conf(node)
    assert node.adjusted == lower(NO_ADJUSTMENTS)


async def test_a_refused_plan_leaves_all_as_it_was(
    node: Node, applier: SettingsApplier, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, conf = node.plan, meta_conf(node)
    plan_this_host = candidate.plan_this_host

    async def refused(*args: Any, **kwargs: Any) -> Any:
        plan, inventory = await plan_this_host(*args, **kwargs)
        return plan.model_copy(
            update={"refusals": (Refusal(code="x", message="no room for --api-key hush", hint="less"),)}
        ), inventory

    monkeypatch.setattr(candidate, "plan_this_host", refused)
    with raises_code(PlanError, "plan.refused", "--api-key ***") as raised:
        await applier.adjust(more)
    assert "hush" not in str(raised.value)
    assert (on_disk(node), node.adjusted, node.plan) == (NO_ADJUSTMENTS, NO_ADJUSTMENTS, before)
    assert meta_conf(node) == conf
    assert node.plan_problem is None, "the settings are as good as before"


async def test_it_is_on_disk_before_anything_is_done(
    node: Node, applier: SettingsApplier, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []
    sync_files = apply_module.sync_files
    monkeypatch.setattr(
        apply_module, "sync_files", lambda files: (seen.append(on_disk(node)), sync_files(files))[1]
    )
    await applier.adjust(lower)
    assert seen == [lower(NO_ADJUSTMENTS)]


async def test_what_cannot_be_kept_is_not_done(
    node: Node, applier: SettingsApplier, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any) -> None:
        raise StateError("no space", code="state.full")

    monkeypatch.setattr(apply_module, "write_adjustments", full)
    conf = meta_conf(node)
    with pytest.raises(StateError, match="no space"):
        await applier.adjust(lower)
    assert (node.adjusted, meta_conf(node)) == (NO_ADJUSTMENTS, conf)


async def test_what_cannot_be_taken_over_is_taken_back(
    node: Node, applier: SettingsApplier, monkeypatch: pytest.MonkeyPatch
) -> None:
    await applier.adjust(more)
    conf = meta_conf(node)

    def full(*_: Any) -> None:
        raise StateError("no space", code="state.full")

    with monkeypatch.context() as patch:
        patch.setattr(apply_module, "save_plan", full)  # after the files were written
        with pytest.raises(StateError, match="no space"):
            await applier.adjust(lower)
    assert on_disk(node) == node.adjusted == more(NO_ADJUSTMENTS)
    assert meta_conf(node) == conf
    assert event_messages(node, "policy.half-done") == []


async def test_what_cannot_even_be_taken_back_is_said(
    node: Node, applier: SettingsApplier, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any) -> None:
        raise StateError("no space", code="state.full")

    monkeypatch.setattr(apply_module, "sync_files", full)
    with pytest.raises(StateError, match="no space"):
        await applier.adjust(lower)
    (said,) = event_messages(node, "policy.half-done")
    assert said == InOrder("kvtierctl reload", "no space")


async def test_an_action_does_not_hide_what_is_wrong_with_the_settings(
    node: Node, applier: SettingsApplier
) -> None:
    node.settings_file.write_text("nonsense")
    with pytest.raises(KvtierError):
        await applier.reload(False)
    problems = node.plan_problem
    assert problems
    await applier.adjust(lower)
    assert node.plan_problem == problems
    write_settings(node.settings_file, high=90)
    await applier.reload(False)
    assert node.plan_problem is None


async def test_a_damaged_file_is_said_once_and_its_change_is_not_lost_by_the_next(
    node: Node, applier: SettingsApplier
) -> None:
    await applier.adjust(more)
    (node.state_dir / ADJUSTMENTS.name).write_text("{")
    await applier.adjust(lower)
    assert on_disk(node) == more(lower(NO_ADJUSTMENTS)), "what is in force is known without the file"
    (node.state_dir / ADJUSTMENTS.name).write_text("{")
    for _ in range(2):
        await applier.reload(False)
    (said,) = event_messages(node, "policy.adjustments")
    assert said == InOrder("thresholds", "holders", "settings")
    assert node.adjusted == NO_ADJUSTMENTS
    write_adjustments(adjustments_file(node.state_dir), NO_ADJUSTMENTS)


async def test_a_preview_changes_nothing_and_says_what_apply_then_does(
    node: Node, applier: SettingsApplier
) -> None:
    before, conf = node.plan, meta_conf(node)
    write_settings(node.settings_file, high=88)
    preview = await applier.preview()
    assert preview.dry_run
    assert preview.changed_files
    assert (node.plan, meta_conf(node)) == (before, conf)
    preview.dry_run = False
    assert await applier.reload(True) == preview
    node.settings_file.write_text("nonsense")
    with pytest.raises(KvtierError):
        await applier.preview()
    assert node.plan_problem is None


async def test_the_pool_keeps_its_size_only_while_it_runs(node: Node, applier: SettingsApplier) -> None:
    assert node.plan is not None
    node.supervisor.run(node.plan.units)
    node.settings_file.write_text(node.settings_file.read_text().replace("64MiB", "32MiB"))
    assert (await applier.reload(False)).pool_pending
    assert (await applier.adjust(lower)).pool.capacity_bytes == 64 << 20
    link = applier._on_plan.__self__
    keeper = link.controller
    del node.supervisor.digests["kvtier-pool-0"], node.supervisor.shown["kvtier-pool-0"]
    reply = await applier.reload(False)
    assert (reply.pool_pending, reply.pool_after_bytes) == (False, 32 << 20)
    assert reply.changed_down_units == ["kvtier-pool-0"]
    assert link.controller is keeper is not None


def set_dram(node, size):
    node.settings_file.write_text(node.settings_file.read_text().replace("64MiB", size))


async def test_a_size_whose_hugepages_cannot_be_had_changes_nothing(node, applier, monkeypatch):
    asked = []

    async def reserve(settings, *_):
        asked.append(settings.pool.dram >> 20)
        return HugepageState(3, "asked for 48 pages, got 3" if asked[-1] > 64 else "")

    monkeypatch.setattr("kvtierd.node.applying.hugepages.reserve_hugepages", reserve)
    node.supervisor.run(node.plan.units)
    before = node.plan
    set_dram(node, "96MiB")
    with raises_code(PlanError, "plan.hugepages-short", "got 3"):
        await applier.reload(True)
    assert (asked, node.plan, node.hugepages.problem, node.restarts.requests) == ([96, 64], before, "", [])


async def test_units_that_outlive_the_stored_plan_keep_their_ceilings(tmp_path, monkeypatch):
    node = emulated_node(tmp_path, monkeypatch)
    write_settings(node.settings_file, more='world_size = 16\nmax_rank_dram = "64MiB"\n')
    await make_applier(node).reload(False)
    before = node.plan
    node.supervisor.run(before.units)
    node.plan = None
    write_settings(node.settings_file)
    reply = await make_applier(node).reload(False)
    assert (node.plan.files, reply.stale_units) == (before.files, [])
    assert any(
        "16 ranks of up to 64 MiB" in note and "256 ranks of up to 1 TiB" in note for note in reply.notes
    )
