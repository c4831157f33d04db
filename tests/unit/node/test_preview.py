"""What apply says beforehand about a node with two engines, and what why can say afterwards."""

import asyncio
import dataclasses
from unittest import mock

import pytest

from kvtierd.base.state_formats import HISTORY
from kvtierd.cli.apply_text import cost_lines, dry_run_lines, outcome_lines, setting_lines
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.history.differences import describe_history, list_changes
from kvtierd.node.preview.key_cost import describe_key_change
from kvtierd.plan.model import KeyPlan
from kvtierd.settings import load_settings
from tests.support.mentions import Mentions
from tests.support.node_lab import event_messages, make_applier, unit_spec
from tests.unit.node.apply_lab import emulated_node, write_settings

pytestmark = pytest.mark.slow

A, B = "kvtier-engine-a", "kvtier-engine-b"
ENGINES = "".join(
    f'[[engine]]\nname = "{name}"\nplugin = "refengine"\nmodel = "/weights/{name}"\nport = {port}\n'
    f'env = {{ X_MODE = "{name}1", HF_TOKEN = "hunter-{name}" }}\n'
    for name, port in (("a", 18001), ("b", 18002))
)


class Lab:
    def __init__(self, node):
        self.node = node
        self.applier = make_applier(node)
        self.started = {}
        node.supervisor.running_spec = lambda planned: self.started.get(planned.id, planned)

    def start(self, *units):
        """These units, or all, now run as the plan in force says."""
        self.started |= {spec.id: spec for spec in self.node.plan.units if spec.id in units or not units}
        self.node.supervisor.run(self.started.values())

    def edit(self, old, new):
        file = self.node.settings_file
        file.write_text(file.read_text().replace(old, new))

    async def reload(self):
        return await self.applier.reload(False)

    async def restart_daemon(self):
        self.node = dataclasses.replace(self.node, settings=load_settings(self.node.settings_file))
        self.applier = make_applier(self.node)
        await self.reload()

    async def changed(self):
        return setting_lines((await self.applier.preview()).changed_settings)

    async def dry_run(self):
        return "\n".join(dry_run_lines(await self.applier.preview()))


@pytest.fixture
async def lab(tmp_path, monkeypatch):
    made = Lab(emulated_node(tmp_path, monkeypatch))
    write_settings(made.node.settings_file, more=ENGINES)
    await made.reload()
    made.start()
    return made


async def test_a_new_model_is_named_with_its_keys_and_name_until_the_engine_runs_with_it(lab):
    lab.edit("/weights/a", "/weights/new")
    for step in (lab.changed, lab.reload, lab.restart_daemon):
        await step()
        assert await lab.dry_run() == Mentions(
            'engine.a.model: "/weights/a" -> "/weights/new"',
            f"{A} gets new keys",
            "NOT FOUND",
            f"those for /weights/a, from then on: the served name of {A} changes to /weights/new",
        )
    lab.start(A)
    assert await lab.dry_run() == "there is nothing to apply\ndry run: nothing was changed"
    await lab.restart_daemon()
    (change,) = list_changes(lab.node.history.settings, A)
    assert [difference.key for difference in change.differences] == ["engine.a.model"]
    assert not list_changes(lab.node.history.settings, B)


async def test_the_old_value_is_the_one_that_each_engine_runs_with(lab):
    lab.edit('1", HF', '2", HF')
    await lab.reload()
    lab.start(A)
    lab.edit('2", HF', '3", HF')
    await lab.reload()
    assert await lab.changed() == ['engine.a.env.X_MODE: "a2" -> "a3"', 'engine.b.env.X_MODE: "b1" -> "b3"']
    assert "kept in the pool" in await lab.dry_run()


async def test_a_change_that_is_taken_back_before_its_restart_is_named_once(lab):
    lab.edit('"a1"', '"a2"')
    await lab.reload()
    lab.edit('"a2"', '"a1"')
    assert await lab.changed() == ['engine.a.env.X_MODE: "a2" -> "a1"']
    await lab.reload()
    assert await lab.changed() == []


async def test_a_secret_edited_while_the_daemon_was_down_is_named_but_not_sent(lab):
    lab.edit("hunter-a", "hunter-new")
    await lab.restart_daemon()
    assert await lab.changed() == [Mentions("engine.a.env.HF_TOKEN")]
    assert "hunter" not in str(await lab.applier.preview())
    assert "hunter" not in str(describe_history(lab.node.history.settings, lab.node.settings_file))


async def test_a_resize_that_waits_is_still_named(lab):
    lab.edit("64MiB", "32MiB")
    assert (await lab.reload()).pool_pending
    await lab.restart_daemon()
    assert await lab.changed() == ['pool.dram: "64MiB" -> "32MiB"']
    waiting = pb.ReloadReply(pool_pending=True, notes=["a full restart brings it"])
    assert "\n".join(dry_run_lines(waiting)) == Mentions("has to wait", "a full restart brings it")


async def test_a_setting_of_the_daemon_alone_is_a_change(lab):
    lab.edit("[pool]", '[observe]\nexporter = "127.0.0.1:19999"\n[pool]')
    announced = cost_lines(await lab.applier.preview())
    reply = await lab.applier.reload(True)
    assert outcome_lines(reply, "") == [Mentions("observe.exporter", "19999")]
    assert outcome_lines(reply, "", announced) == ["the settings are applied; no unit restarts"]
    assert (
        len(
            list_changes(
                lab.node.history.settings,
            )
        )
        == 1
    )
    assert not list_changes(lab.node.history.settings, A)


async def test_a_failed_engine_is_named_when_nothing_changes(lab):
    lab.node.supervisor.show(A, "failed", pid=None)
    failed = f"not serving      {A} has failed: exit 1"
    assert failed in await lab.dry_run()
    assert outcome_lines(await lab.applier.reload(True), "") == ["nothing changed in what runs", failed]


async def test_a_record_that_cannot_be_read_or_written_refuses_no_settings(lab):
    file = lab.node.state_dir / HISTORY.name
    file.unlink()
    file.mkdir()
    await lab.restart_daemon()
    assert event_messages(lab.node, "state.damaged") == [Mentions(file.name)]
    lab.edit('"a1"', '"a2"')
    assert (await lab.reload()).changed_settings


async def test_a_halted_restart_is_not_said_to_be_under_way(lab):
    why_halted = mock.AsyncMock(return_value={A: "it failed on b"})
    lab.applier = SettingsApplier(lab.node, mock.AsyncMock(), why_halted=why_halted)
    lab.edit('"a1"', '"a2"')
    assert f"held back         {A}: it failed on b" in await lab.dry_run()
    lines = outcome_lines(await lab.applier.reload(True), "unit restarting")
    assert lines == [Mentions("engine.a.env.X_MODE"), Mentions("held back", "it failed on b")]


async def test_the_announced_reason_for_a_halt_is_not_repeated(lab):
    why_halted = mock.AsyncMock(return_value={A: "it failed on b"})
    lab.applier = SettingsApplier(lab.node, mock.AsyncMock(), why_halted=why_halted)
    lab.edit('"a1"', '"a2"')
    reply = await lab.applier.reload(True)
    assert outcome_lines(reply, "unit restarting", cost_lines(reply)) == [f"held back        {A}"]


async def test_the_preview_does_not_wait_for_weights_that_hang(lab, monkeypatch):
    monkeypatch.setattr("kvtierd.node.applying.changes.HALT_CHECK_SECONDS", 0)
    lab.applier = SettingsApplier(lab.node, mock.AsyncMock(), why_halted=lambda *_: asyncio.Future())
    lab.edit('"a1"', '"a2"')
    assert "was not found out" in await lab.dry_run()


@pytest.mark.parametrize(
    "trouble", [{"other_engines": ["trouble on b"]}, {"halts": [{"unit": A, "why": "trouble on b"}]}]
)
def test_no_promise_is_made_while_other_engines_are_in_trouble(trouble):
    assert "  failed requests   none" in cost_lines(pb.ReloadReply(stale_units=[A]))
    lines = cost_lines(pb.ReloadReply(stale_units=[A], **trouble))
    assert "\n".join(lines) == Mentions("trouble on b", "failed requests   POSSIBLE")


def engine(env=(), **keys):
    return unit_spec(A, uses_pool=True, env=dict(env), kv_keys=KeyPlan(**{"weights": ("/w",)} | keys))


@pytest.mark.parametrize(
    ("new", "said"),
    [
        (engine(env={"X": "1"}), None),
        (engine(stated="v2"), Mentions("weights_id")),
        (engine(options="other"), Mentions("option that shapes its KV")),
        (engine(env={"PYTHONHASHSEED": "7"}), Mentions("hash seed")),
        (engine(weights=("/w", "/adapter")), Mentions("new weights")),
        (engine(option_file="/o.yaml"), Mentions("file of options")),
        (engine(long_rope_options={"max-model-len": "9"}), Mentions("LongRoPE")),
    ],
)
def test_what_changes_the_keys(new, said):
    assert describe_key_change(engine(), new, has_other_model=False) == said
