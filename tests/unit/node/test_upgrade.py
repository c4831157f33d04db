"""Which running units ``apply`` restarts after an upgrade: those whose settings changed, and no others."""

import os

import pytest

from kvtierd.errors import PlanError
from kvtierd.node.host_setup import load_stored_plan, save_plan
from kvtierd.node.planning.host_plan import plan_this_host
from kvtierd.plan.changes.upgrade import upgrade_notes
from tests.support.node_lab import make_applier, node_from_file
from tests.unit.node.apply_lab import emulated_node, lower, write_settings

pytestmark = pytest.mark.slow

ENGINES = "".join(
    f'[[engine]]\nname = "{n}"\nplugin = "refengine"\nport = {p}\n' for n, p in (("a", 28113), ("b", 28114))
)
A, B = "kvtier-engine-a", "kvtier-engine-b"


@pytest.fixture
async def node(tmp_path, monkeypatch):
    """Its units run with a variable that an earlier release set and this one does not."""
    emulated_node(tmp_path, monkeypatch)
    node = node_from_file(write_settings(tmp_path / "s.toml", more=ENGINES))
    await make_applier(node).reload(False)
    units = tuple(unit.model_copy(update={"env": unit.env | {"EARLIER": "1"}}) for unit in node.plan.units)
    node.plan = node.plan.model_copy(update={"units": units, "made_by": ""})
    save_plan(node.settings, node.plan)
    node.supervisor.run(units)
    return node


def queued(node):
    return [restart.unit for restart in node.restarts.requests]


async def test_an_upgrade_alone_restarts_nothing_also_under_the_next_daemon(node):
    for _ in range(2):
        reply = await make_applier(node).reload(True)
        assert (list(reply.stale_units), queued(node)) == ([], [])
        node.plan = load_stored_plan(node.settings, pytest.fail)
    assert all(unit.id in upgrade_notes(node.plan, node.supervisor.digests)[0] for unit in node.plan.units)


async def test_a_later_change_restarts_its_own_unit_only(node):
    applier = make_applier(node)
    await applier.reload(False)
    await applier.adjust(lower)
    node.settings_file.write_text(node.settings_file.read_text().replace("28114", "28115"))
    assert list((await applier.reload(True)).stale_units) == queued(node) == [B]


async def test_a_unit_that_was_stale_before_the_upgrade_stays_so(node):
    node.supervisor.digests[A] = "of older settings"
    await make_applier(node).reload(True)
    assert queued(node) == [A]


def save_before_upgrade(node, made_by, text):
    """Saves the settings file after the earlier release has stored its plan."""
    node.plan = node.plan.model_copy(update={"made_by": made_by})
    save_plan(node.settings, node.plan)
    node.settings_file.write_text(text)
    upgraded = node_from_file(node.settings_file)
    node.settings, node.history = upgraded.settings, upgraded.history
    os.utime(node.state_dir / "plan.json", (1, 1))


async def test_a_file_that_was_saved_with_the_same_values_restarts_nothing(node):
    save_before_upgrade(node, "kvtierd 0.4.0 in /usr", "# a comment\n" + node.settings_file.read_text())
    reply = await make_applier(node).reload(True)
    assert (list(reply.stale_units), queued(node)) == ([], [])


@pytest.mark.parametrize(
    ("made_by", "port"),
    [("kvtierd 0.4.0 in /usr", "28115"), ("kvtierd 0.3.0 in /usr", "28114"), ("", "28114")],
    ids=["another value", "0.3.0 records no values", "0.2.0 records no values"],
)
async def test_settings_that_may_have_changed_before_the_upgrade_are_not_passed_over(node, made_by, port):
    save_before_upgrade(node, made_by, node.settings_file.read_text().replace("28114", port))
    applier = make_applier(node)
    with pytest.raises(PlanError) as refused:
        await applier.reload(False)
    assert refused.value.stable_code == "plan.needs-apply"
    assert {A, B} <= set((await applier.reload(True)).stale_units)


async def test_without_an_upgrade_a_changed_host_makes_units_stale(node):
    earlier = node.plan
    await make_applier(node).reload(False)
    node.plan = earlier.model_copy(update={"made_by": node.plan.made_by})
    assert {A, B} <= set((await make_applier(node).reload(True)).stale_units)


async def test_back_on_the_version_that_started_the_units_nothing_needs_a_restart(node):
    other_version = node.plan
    await make_applier(node).reload(False)
    node.supervisor.run(node.plan.units)
    node.plan = other_version
    reply = await make_applier(node).reload(False)
    assert list(reply.stale_units) == []
    assert queued(node) == []


async def test_the_daemon_and_kvtierctl_plan_keep_a_port_of_the_stored_plan(tmp_path, monkeypatch):
    emulated_node(tmp_path, monkeypatch)
    prefill = (
        '[[engine]]\nname = "a"\nplugin = "vllm-ascend"\nmodel = "/m"\ndevices = [0]\nport = 28113\nrole = "prefill"\n'
        "[engine.args.kv-transfer]\nprefill.tp_size = 1\ndecode.tp_size = 1\n"
    )
    node = node_from_file(write_settings(tmp_path / "s.toml", more=f"{prefill}kv_port = 19001\n"))
    await make_applier(node).reload(False)
    write_settings(node.settings_file, more=prefill)
    await make_applier(node).reload(True)
    shown, _ = await plan_this_host(node.settings, node.plugins)
    assert node.plan.unit(A).ports == shown.unit(A).ports == (28113, 19001)
