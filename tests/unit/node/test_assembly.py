"""Looking at this host: who has a time limit is not kept waiting by an engine that is asked for its options."""

import os
import pwd
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from kvtierd.node.planning import inputs
from kvtierd.node.planning.inputs import inventory_of_this_host
from kvtierd.plan.inventory import Inventory
from kvtierd.plugins import load_plugins
from kvtierd.settings import Settings, load_settings

EXAMPLE = Path(__file__).parents[3] / "examples" / "emulation.toml"
BARE_HOST = Inventory(hostname="a", memory_total_bytes=1, memory_available_bytes=1)


async def test_the_caller_s_time_limit_holds_for_engines_too(monkeypatch):
    limits = []

    async def asked(*_, **options):
        limits.append(options.get("seconds"))
        return ()

    monkeypatch.setattr("kvtierd.host.software.engine_profiles.ask_engines", asked)
    for limit in (3.0, None):
        await inventory_of_this_host(load_settings(EXAMPLE), load_plugins(), command_seconds=limit)
    assert limits == [3.0, None]


@pytest.mark.parametrize(
    ("config", "hybrid"),
    [
        ('{"model_type": "qwen3", "num_hidden_layers": 4}', False),
        ('{"model_type": "qwen3_next", "num_hidden_layers": 4}', True),
        ('{"model_type": "gpt_oss", "num_hidden_layers": 4}', True),
        ('{"model_type": "next_year", "num_hidden_layers": 4}', None),
        ("[]", None),
        ("{", None),
    ],
)
async def test_config_json_tells_whether_a_model_is_hybrid(tmp_path, monkeypatch, config, hybrid):
    monkeypatch.setattr("kvtierd.host.inventory.take_inventory", AsyncMock(return_value=BARE_HOST))
    (tmp_path / "config.json").write_text(config)
    settings = load_settings(EXAMPLE)
    engine = settings.engine[0].model_copy(update={"model": str(tmp_path)})
    found = await inventory_of_this_host(settings.model_copy(update={"engine": [engine]}), load_plugins())
    assert found.hybrid_models.get(str(tmp_path)) is hybrid


@pytest.mark.root
@pytest.mark.parametrize(
    ("owners", "own_user"),
    [({}, True), ({"key": 1}, True), ({"key": 0}, False), ({"gateway/admin.key": 0}, False),
     ({"gateway/admin.key": 1, "key": 0}, True)],
)  # fmt: skip
def test_only_a_new_gateway_of_the_packages_gets_its_own_user(tmp_path, monkeypatch, owners, own_user):
    if os.geteuid() != 0:
        pytest.skip("only root can give files to another user")
    user = pwd.getpwuid(1).pw_name
    settings = Settings(
        pool={"dram": 1}, paths={"state": str(tmp_path)}, gateway={"api_key_file": f"{tmp_path}/key"}
    )
    (tmp_path / "gateway").mkdir()
    for name, uid in owners.items():
        (tmp_path / name).touch()
        os.chown(tmp_path / name, uid, -1)
    monkeypatch.setattr(inputs, "GATEWAY_USER", user)
    assert inputs.make_toolchain(settings).gateway_user is None
    monkeypatch.setattr(inputs, "is_packaged", lambda: True)
    assert inputs.make_toolchain(settings).gateway_user == (user if own_user else None)


@pytest.mark.slow
async def test_a_model_that_does_not_answer_is_named_and_keeps_its_last_answer(tmp_path, monkeypatch):
    monkeypatch.setattr("kvtierd.host.inventory.take_inventory", AsyncMock(return_value=BARE_HOST))
    config = tmp_path / "config.json"
    config.write_text('{"model_type": "qwen3", "num_hidden_layers": 4}')
    settings = load_settings(EXAMPLE)
    engine = settings.engine[0].model_copy(update={"model": str(tmp_path)})
    settings = settings.model_copy(update={"engine": [engine]})
    await inventory_of_this_host(settings, load_plugins())
    monkeypatch.setattr("kvtierd.host.mounted_paths.LOOK_SECONDS", 0.05)
    hanging = tmp_path / "hanging.py"
    hanging.write_text("import signal; signal.pause()")
    monkeypatch.setattr("kvtierd.host.read_path.__file__", str(hanging))
    found = await inventory_of_this_host(settings, load_plugins())
    assert found.problems[-1].startswith(f"{config} cannot be read: no answer")
    assert found.hybrid_models == {str(tmp_path): False}
