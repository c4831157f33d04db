"""kvtierctl import of engines that have no use for the pool, or a store of their own."""

import json
import tomllib
from types import SimpleNamespace

import pytest

from kvtierd.cli import main
from kvtierd.node.planning.inputs import plan_for
from kvtierd.plan.inventory import MemcacheInstall
from kvtierd.plan.model_cache import ModelCache
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings
from tests.support.plan_lab import host

pytestmark = pytest.mark.slow

SGLANG = "python3 -m sglang.launch_server --model-path /m"
EMBEDDING = "ASCEND_RT_VISIBLE_DEVICES=7 vllm serve /e --runner pooling --port 8170"
MOONCAKE = {
    "kv_connector": "AscendStoreConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {"backend": "mooncake", "lookup_rpc_port": "3"},
}
DIRECT = {"kv_connector": "MooncakeLayerwiseConnector", "kv_role": "kv_producer", "kv_port": "30001"}
PREFILL = {
    "kv_connector": "MultiConnector",
    "kv_role": "kv_producer",
    "kv_connector_extra_config": {"connectors": [DIRECT, MOONCAKE | {"kv_role": "kv_producer"}]},
}
STORAGE = {"master_server_address": "127.0.0.1:50051", "protocol": "ascend"}
SGLANG_MOONCAKE = (
    f"{SGLANG} --enable-hierarchical-cache --hicache-storage-backend mooncake"
    f" --hicache-storage-backend-extra-config '{json.dumps(STORAGE)}'"
)


def vllm_with(transfer):
    return (
        f"MOONCAKE_CONFIG_PATH=/mc.json /env/bin/vllm serve /m --kv-transfer-config '{json.dumps(transfer)}'"
    )


def host_with(version):
    """It has that vllm-ascend, and knows that the model could be recomputed."""
    install = MemcacheInstall(
        runtime="wheel",
        python="/env/bin/python3",
        memcache_version="1.2.0",
        packages={"vllm-ascend": version},
    )
    return host("a2-8cards", memcache=(install,), model_caches={"/m": ModelCache(kind="full")})


def value_of(unit, option):
    return json.loads(unit.argv[unit.argv.index(option) + 1])


@pytest.fixture
def move_in(tmp_path_factory, capsys):
    """Imports a script, and plans the file that was written. Nothing may be refused."""

    def move_in(script, *options, inventory=None):
        inventory = inventory or host("a2-8cards")
        directory = tmp_path_factory.mktemp("import")
        (directory / "host.json").write_text(inventory.model_dump_json())
        (directory / "serve.sh").write_text(script)
        output = directory / "kvtierd.toml"
        with pytest.raises(SystemExit) as ended:
            main(
                [
                    "import",
                    f"{directory}/serve.sh",
                    f"--inventory={directory}/host.json",
                    f"--output={output}",
                    *options,
                ]
            )
        printed = "".join(capsys.readouterr())
        assert not ended.value.code, printed
        plan = plan_for(load_settings(output, {}), inventory, load_plugins())
        assert plan.refusals == ()
        return SimpleNamespace(tables=tomllib.loads(output.read_text()), units=plan.units, printed=printed)

    return move_in


@pytest.mark.parametrize("series", ["a2-8cards", "a3-16dies"])
@pytest.mark.parametrize(
    ("script", "why"),
    [
        (EMBEDDING, "as --runner pooling shows"),
        ("vllm serve org/bge-large", "by its name"),
        (f"{SGLANG} --is-embedding", "as --is-embedding shows"),
        (f"{SGLANG} --disable-radix-cache", "with disable-radix-cache"),
    ],
)
def test_no_pool_is_proposed_that_nothing_uses(move_in, series, script, why):
    result = move_in(script, inventory=host(series))
    (unit,) = result.units
    assert list(result.tables) == ["engine"]
    assert why in result.printed
    assert f"kvtierctl verify {unit.name} --answer-only" in result.printed


def test_the_pool_has_the_size_and_the_memcache_of_the_engines_that_use_it(move_in):
    chat = "/env/bin/vllm serve /chat -tp 2"
    alone = move_in(chat, inventory=host_with("0.23.0"))
    both = move_in(f"{EMBEDDING.replace('vllm', '/other/bin/vllm')} &\n{chat}", inventory=host_with("0.23.0"))
    assert (both.tables["pool"], both.tables["meta"]) == (alone.tables["pool"], alone.tables["meta"])
    assert "kvtierctl verify e --answer-only" in both.printed
    assert "kvtierctl verify chat --yes" in both.printed


def test_sglang_keeps_its_l2_without_a_pool(move_in):
    (unit,) = move_in(f"{SGLANG} --is-embedding --enable-hierarchical-cache").units
    assert "--enable-hierarchical-cache" in unit.argv


@pytest.mark.parametrize(
    ("transfer", "added"),
    [
        # vLLM recomputes a synchronous load wrongly, and kvtierd does not change how another store loads.
        (MOONCAKE, {"kv_load_failure_policy": "fail"}),
        (
            MOONCAKE | {"kv_connector_extra_config": {"load_async": True}},
            {"kv_load_failure_policy": "recompute"},
        ),
        (MOONCAKE | {"kv_connector": "MooncakeStoreConnector", "kv_load_failure_policy": "recompute"}, {}),
        (PREFILL, {"kv_load_failure_policy": "fail", "kv_port": "30001"}),
    ],
)
def test_vllm_keeps_mooncake(move_in, transfer, added):
    result = move_in(vllm_with(transfer), "--keep-store", inventory=host_with("0.23.0"))
    (unit,) = result.units
    assert value_of(unit, "--kv-transfer-config") == transfer | added
    assert unit.env["MOONCAKE_CONFIG_PATH"] == "/mc.json"
    assert "--model=/m" in unit.argv  # its keys in the store have the model's name
    assert "which kvtierd does not manage" in result.printed


def test_sglang_keeps_mooncake(move_in):
    (unit,) = move_in(SGLANG_MOONCAKE, "--keep-store").units
    assert value_of(unit, "--hicache-storage-backend-extra-config") == STORAGE
    assert {"--enable-hierarchical-cache", "mooncake"} <= set(unit.argv)


@pytest.mark.parametrize("script", [vllm_with(MOONCAKE), SGLANG_MOONCAKE], ids=["vllm", "sglang"])
def test_without_the_option_it_gets_the_pool_and_the_offer(move_in, script):
    result = move_in(script, inventory=host_with("0.23.0"))
    assert result.units[-1].uses_pool
    assert "mooncake" not in " ".join(result.units[-1].argv)
    assert "its L3 is mooncake; it gets MemCache instead" in result.printed
    assert "--keep-store" in result.printed


def test_an_engine_that_cannot_use_the_pool_keeps_its_store_unasked(move_in):
    transfer = MOONCAKE | {"kv_connector": "MooncakeConnectorStoreV1"}
    result = move_in(vllm_with(transfer), inventory=host_with("0.11.0"))
    (unit,) = result.units
    assert value_of(unit, "--kv-transfer-config") == transfer
    assert "older than the pool's connector" in result.printed
