"""plan, apply and its dry run refuse the same: what this host lacks, and a changed gateway that would not start."""

import asyncio
import functools
import json
import os
from unittest import mock

import pytest

from kvtierd.cli import main
from kvtierd.doctor.gateway_precheck import gateway_refusals
from kvtierd.errors import KvtierError
from kvtierd.host.view import HostView
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.state import PlanState
from kvtierd.workload.demo import free_ports
from tests.support.mentions import Mentions
from tests.unit.node.apply_lab import emulated_node, write_settings

AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def applier(tmp_path, monkeypatch):
    node = emulated_node(tmp_path, monkeypatch)
    node.plan_state = PlanState.NOT_TRIED
    return SettingsApplier(
        node, mock.AsyncMock(), change_refusals=functools.partial(gateway_refusals, HostView())
    )


@pytest.fixture
def gateway():
    port, metrics_port = free_ports(2)
    return f"[gateway]\nport = {port}\nmetrics_port = {metrics_port}\n"


def planned_refusals(file, capsys):
    capsys.readouterr()
    with pytest.raises(SystemExit) as ended:
        main(["plan", "--settings", str(file), "--json"])
    return ended.value.code, [
        refusal["message"] for refusal in json.loads(capsys.readouterr().out)["refusals"]
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "code", "words"),
    [
        ('api_key_file = "/no/api.key"\n', "plan.refused", "/no/api.key does not exist"),
        pytest.param('[meta]\nuser = "nobody-here"\n', "host.no-user", "nobody-here", marks=AS_ROOT),
    ],
)
async def test_plan_dry_run_and_apply_refuse_alike(applier, gateway, capsys, mistake, code, words):
    node = applier.node
    await applier.reload(True)
    in_force = node.plan
    write_settings(node.settings_file, more=gateway + mistake)
    for attempt in (applier.preview, functools.partial(applier.reload, True)):
        with pytest.raises(KvtierError) as refused:
            await attempt()
        assert (refused.value.stable_code, refused.value.message) == (code, Mentions(words))
    assert node.plan is in_force
    assert node.plan_problem.text == Mentions(words, refused.value.hint)
    exit_code, messages = await asyncio.to_thread(planned_refusals, node.settings_file, capsys)
    assert (exit_code, Mentions(words) in messages) == (1, True)


@pytest.mark.slow
async def test_a_broken_gateway_holds_up_neither_a_boot_nor_another_change(applier, gateway):
    broken = gateway + 'api_key_file = "/no/api.key"\n'
    write_settings(applier.node.settings_file, more=broken)
    await applier.reload(False)
    write_settings(applier.node.settings_file, high=80, more=broken)
    await applier.reload(True)
    assert applier.node.settings.pool.evict_high == 80


@pytest.mark.slow
async def test_a_key_that_the_sandbox_hides_is_not_called_missing(applier, gateway, monkeypatch):
    await applier.reload(True)
    write_settings(applier.node.settings_file, more=gateway + 'api_key_file = "/var/tmp/unseen.key"\n')
    with pytest.raises(KvtierError, match="does not exist"):
        await applier.preview()
    monkeypatch.setattr("kvtierd.doctor.gateway_precheck.is_sandboxed", lambda view: True)
    assert "kvtier-gateway-main" in (await applier.preview()).new_units
