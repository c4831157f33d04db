"""A wrong switch is the operator's mistake in every bundled driver, and a failing ``profile()`` costs only its driver."""

import json

import pytest
import typer
from kvtierd_vllm.ascend import VllmAscendDriver

from kvtierd.cli.plugins import plugins
from kvtierd.host.software.environments import EnvironmentProber
from kvtierd.node.planning.inputs import installed_engines
from kvtierd.plan.inventory import MemcacheInstall
from kvtierd.plugins import load_plugins
from kvtierd.settings import Settings
from kvtierd.testing.contexts import engine_context
from tests.support.mocks import mock_of


@pytest.mark.parametrize("driver", ["vllm-ascend", "vllm-cpu", "sglang", "refengine"])
@pytest.mark.parametrize("value", [["on"], {"on": True}, "yes"])
def test_a_wrong_l3_is_refused(driver, value):
    launch = load_plugins().drivers[driver].launch(engine_context(args={"l3": value}))
    assert any("l3" in refusal.message for refusal in launch.refusals)


@pytest.fixture(params=[lambda *_: 1 / 0, lambda *_: None], ids=["raises", "lies"])
def broken_profile(request, monkeypatch):
    monkeypatch.setattr(VllmAscendDriver, "profile", request.param)


def test_the_other_engines_are_still_asked(broken_profile):
    engines = [{"name": name, "plugin": name, "model": "/m"} for name in ("vllm-ascend", "vllm-cpu")]
    asker = mock_of(EnvironmentProber, settings=Settings.model_validate({"engine": engines}))
    install = MemcacheInstall(
        runtime="wheel", python="/python", packages={"vllm-ascend": "0.13.0", "vllm": "0.32.0"}
    )
    inventory = engine_context().inventory.model_copy(update={"memcache": (install,)})
    asked = installed_engines(asker, load_plugins(), inventory, fallback_python="/python")
    assert [installation.package for installation in asked] == ["vllm"]


def test_the_list_of_plugins_names_the_fault(broken_profile, capsys):
    with pytest.raises(typer.Exit):
        plugins(as_json=True)
    (problem,) = filter(None, (plugin["problem"] for plugin in json.loads(capsys.readouterr().out)))
    assert "vllm-ascend's profile()" in problem
