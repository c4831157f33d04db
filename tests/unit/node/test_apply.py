"""What an action changes beside the settings becomes part of the plan in force, or leaves everything as it was."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvtierd.act.adjusted import adjustments_file, read_adjustments, write_adjustments
from kvtierd.errors import KvtierError, PlanError, StateError
from kvtierd.events import EventLog
from kvtierd.node import apply as apply_module
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.state import Node
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, AddedHolder, Adjustments
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings
from kvtierd.state_formats import ADJUSTMENTS

HOLDER = AddedHolder(index=0, dram_bytes=8 << 20)


class World:
    """An emulated node of its own, without units that run."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self.file = directory / "s.toml"
        self.say(high=90)
        monkeypatch.setattr(apply_module, "prepare_emulation", lambda _: None)
        backend: Any = SimpleNamespace(name="shim")
        self.views: list[Any] = []
        self.running: dict[str, str] = {}
        supervisor: Any = SimpleNamespace(
            views=lambda: (
                self.views or [SimpleNamespace(id=u, pid=1, instance="1", kind="pool") for u in self.running]
            ),
            running_digests=lambda: self.running,
            wake=lambda: None,
            request_restart=lambda *_: None,
        )
        settings = load_settings(self.file)
        self.node = Node(
            self.file, settings, load_plugins(), EventLog(directory / "state"), backend, supervisor, None, None, None  # type: ignore[arg-type]
        )  # fmt: skip
        self.applier = SettingsApplier(self.node)

    def say(self, *, high: int, more: str = "") -> None:
        paths = "".join(f'{n} = "{self.directory}/{n}"\n' for n in ("state", "runtime", "logs"))
        self.file.write_text(
            f'[node]\nseries = "emulated"\n[paths]\n{paths}[pool]\ndram = "64MiB"\nhost_reserve = "1MiB"\n'
            f"evict_high = {high}\nevict_low = 60\n{more}"
        )

    def conf(self) -> str:
        assert self.node.plan is not None
        return Path(
            next(f.path for f in self.node.plan.files if f.path.endswith("mmc-meta.conf"))
        ).read_text()

    def on_disk(self) -> Adjustments:
        return read_adjustments(adjustments_file(self.node.state))

    def told(self, kind: str) -> list[str]:
        return [e.message for e in self.node.events.last() if e.kind == kind]


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    made = World(tmp_path, monkeypatch)
    await made.applier.reload(False)
    return made


def lower(before: Adjustments) -> Adjustments:
    return before.model_copy(update={"evict_high": 71, "evict_low": 51})


def more(before: Adjustments) -> Adjustments:
    return before.model_copy(update={"holders": (HOLDER,)})


async def test_it_is_in_the_plan_in_the_files_and_on_disk(world: World) -> None:
    assert "= 71" not in world.conf()
    plan = await world.applier.adjust(lower)
    assert plan is world.node.plan
    assert "evict_threshold_high = 71" in world.conf()
    assert "evict_threshold_low = 51" in world.conf()
    assert world.on_disk() == world.node.adjusted == lower(NO_ADJUSTMENTS)
    plan = await world.applier.adjust(more)
    assert plan.unit("kvtier-pool-added-0") is not None
    assert world.on_disk() == more(lower(NO_ADJUSTMENTS)), "one change does not take back another"
    plan = await world.applier.adjust(lambda _: NO_ADJUSTMENTS)
    assert plan.unit("kvtier-pool-added-0") is None
    assert not (world.node.state / ADJUSTMENTS.name).exists()
    assert "= 71" not in world.conf()


async def test_it_rests_on_the_settings_in_force_and_not_on_the_file(world: World) -> None:
    world.say(high=88)
    await world.applier.adjust(more)
    assert "evict_threshold_high = 90" in world.conf(), "an operator is about to write that"
    world.file.write_text("nonsense")
    await world.applier.adjust(lower)
    assert "evict_threshold_high = 71" in world.conf()


async def test_a_reload_keeps_what_was_changed(world: World) -> None:
    await world.applier.adjust(lower)
    world.say(high=88)
    await world.applier.reload(False)
    assert "evict_threshold_high = 71" in world.conf()
    assert world.node.adjusted == lower(NO_ADJUSTMENTS)


async def test_a_refused_plan_leaves_all_as_it_was(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    before, conf = world.node.plan, world.conf()
    plan_this_host = apply_module.plan_this_host

    async def refused(*args: Any, **kwargs: Any) -> Any:
        plan, inventory = await plan_this_host(*args, **kwargs)
        return plan.model_copy(
            update={"refusals": (SimpleNamespace(message="no room for --api-key hush", hint="less"),)}
        ), inventory

    monkeypatch.setattr(apply_module, "plan_this_host", refused)
    with pytest.raises(PlanError, match=r"the plan is refused: no room for --api-key \*\*\*\n"):
        await world.applier.adjust(more)
    assert (world.on_disk(), world.node.adjusted, world.node.plan) == (NO_ADJUSTMENTS, NO_ADJUSTMENTS, before)
    assert world.conf() == conf
    assert world.node.problems == [], "the settings are as good as before"


async def test_it_is_on_disk_before_anything_is_done(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []
    sync_files = apply_module.sync_files
    monkeypatch.setattr(
        apply_module, "sync_files", lambda files: (seen.append(world.on_disk()), sync_files(files))[1]
    )
    await world.applier.adjust(lower)
    assert seen == [lower(NO_ADJUSTMENTS)]


async def test_what_cannot_be_kept_is_not_done(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: Any) -> None:
        raise StateError("no space", code="state.full")

    monkeypatch.setattr(apply_module, "write_adjustments", full)
    conf = world.conf()
    with pytest.raises(StateError, match="no space"):
        await world.applier.adjust(lower)
    assert (world.node.adjusted, world.conf()) == (NO_ADJUSTMENTS, conf)


async def test_what_cannot_be_taken_over_is_taken_back(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    await world.applier.adjust(more)
    conf = world.conf()

    def full(*_: Any) -> None:
        raise StateError("no space", code="state.full")

    with monkeypatch.context() as patch:
        patch.setattr(apply_module, "save_plan", full)  # after the files were written
        with pytest.raises(StateError, match="no space"):
            await world.applier.adjust(lower)
    assert world.on_disk() == world.node.adjusted == more(NO_ADJUSTMENTS)
    assert world.conf() == conf
    assert world.told("policy.half-done") == []


async def test_what_cannot_even_be_taken_back_is_said(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: Any) -> None:
        raise StateError("no space", code="state.full")

    monkeypatch.setattr(apply_module, "sync_files", full)
    with pytest.raises(StateError, match="no space"):
        await world.applier.adjust(lower)
    (said,) = world.told("policy.half-done")
    assert "stays until kvtierctl reload: no space" in said


async def test_an_action_does_not_hide_what_is_wrong_with_the_settings(world: World) -> None:
    world.file.write_text("nonsense")
    with pytest.raises(KvtierError):
        await world.applier.reload(False)
    problems = list(world.node.problems)
    assert problems
    await world.applier.adjust(lower)
    assert world.node.problems == problems
    world.say(high=90)
    await world.applier.reload(False)
    assert world.node.problems == []


async def test_a_damaged_file_is_said_once_and_its_change_is_not_lost_by_the_next(world: World) -> None:
    await world.applier.adjust(more)
    (world.node.state / ADJUSTMENTS.name).write_text("{")
    await world.applier.adjust(lower)
    assert world.on_disk() == more(lower(NO_ADJUSTMENTS)), "what is in force is known without the file"
    (world.node.state / ADJUSTMENTS.name).write_text("{")
    for _ in range(2):
        await world.applier.reload(False)
    (said,) = world.told("policy.adjustments")
    assert ": thresholds and pool holders are as the settings say" in said
    assert world.node.adjusted == NO_ADJUSTMENTS
    write_adjustments(adjustments_file(world.node.state), NO_ADJUSTMENTS)


async def test_a_preview_changes_nothing_and_says_what_apply_then_does(world: World) -> None:
    before, conf = world.node.plan, world.conf()
    world.say(high=88)
    preview = await world.applier.preview()
    assert preview.dry_run
    assert preview.changed_files
    assert (world.node.plan, world.conf()) == (before, conf)
    preview.dry_run = False
    assert await world.applier.reload(True) == preview
    world.file.write_text("nonsense")
    with pytest.raises(KvtierError):
        await world.applier.preview()
    assert world.node.problems == []


async def test_the_pool_keeps_its_size_only_while_it_runs(world: World) -> None:
    assert world.node.plan is not None
    world.running = {u.id: u.digest for u in world.node.plan.units}
    world.file.write_text(world.file.read_text().replace("64MiB", "32MiB"))
    assert (await world.applier.reload(False)).pool_pending
    assert (await world.applier.adjust(lower)).pool.capacity_bytes == 64 << 20
    keeper = world.node.keeper
    del world.running["kvtier-pool-0"]
    reply = await world.applier.reload(False)
    assert (reply.pool_pending, reply.pool_after_bytes) == (False, 32 << 20)
    assert reply.changed_down_units == ["kvtier-pool-0"]
    assert world.node.keeper is keeper


async def test_the_stored_plan_has_fields_of_a_resize_only_when_in_use(world: World) -> None:
    assert world.node.plan is not None
    stored = world.node.state / "plan.json"
    assert "extra_holders" not in stored.read_text()
    world.running = {u.id: u.digest for u in world.node.plan.units}
    world.file.write_text(world.file.read_text().replace("64MiB", "96MiB"))
    await world.applier.reload(True)
    assert "extra_holders" in stored.read_text()
    assert "pending_bytes" not in stored.read_text()
