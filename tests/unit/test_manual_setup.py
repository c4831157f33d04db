"""What the manual says of setting hosts up agrees with the planner: ports, the way to a cluster, prefill and decode."""

import itertools
import json
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from kvtierd.cli.app import app
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings

ROOT = Path(__file__).parents[2]
INVENTORY = ROOT / "tests/fixtures/inventory/a2-8cards.json"


def first_settings(page):
    return re.search(r"(?s)```toml\n(.*?)```", (ROOT / "docs" / page).read_text())[1]


def planned(file, node="host-a"):
    options = ["--settings", str(file), "--inventory", str(INVENTORY), "--node", node]
    return json.loads(CliRunner().invoke(app, ["plan", "--json", *options]).stdout)


def test_the_table_of_ports_has_every_port_with_its_default(tmp_path):
    file = tmp_path / "kvtierd.toml"
    file.write_text(first_settings("cluster.md") + 'placement = "standalone"\n[gateway]\n')
    settings = load_settings(file, {})
    defaults = {
        f"[{table}] {key}": [value]
        for table, values in settings.model_dump().items()
        if isinstance(values, dict)
        for key, value in values.items()
        if key.split("_")[-1] == "port"
    }
    # These have no default in the settings: the planner or the engine's driver chooses one.
    by_purpose = {use["purpose"]: [use["port"]] for use in planned(file)["ports"]}
    drivers = load_plugins().drivers
    defaults |= {
        "[meta] backend_port": by_purpose["MetaService behind the endpoint"],
        "[meta] backend_config_store_port": by_purpose["config store behind the endpoint"],
        "[meta] metrics_port": by_purpose["MetaService HTTP"],
        "[gateway] metrics_port": by_purpose["metrics"],
        "[gateway] door_port": by_purpose["other nodes' gateways"],
        "[[engine]] port": [drivers[name].default_port for name in ("vllm-ascend", "sglang")],
    }
    defaults["[observe] exporter"] = [int(settings.observe.exporter.rpartition(":")[2])]

    section = (ROOT / "docs/install.md").read_text().partition("\n## Ports\n")[2].partition("\n## ")[0]
    rows = re.findall(r"(?m)^\| ([^|]+) \| `([^`]+)` \|", section)
    assert {setting: list(map(int, re.findall(r"\d+", ports))) for ports, setting in rows} == defaults


@pytest.mark.slow
def test_the_quick_start_becomes_a_cluster_unless_its_metaservice_is_in_a_container(tmp_path):
    file = tmp_path / "kvtierd.toml"
    text = first_settings("quickstart.md") + first_settings("cluster.md").partition("[pool]")[0]
    file.write_text(text)
    assert planned(file)["refusals"] == []

    file.write_text(f'{text}[meta]\nrunner = "docker"\nimage = "vllm-memcache"\n')
    assert [refusal["code"] for refusal in planned(file)["refusals"]] == ["cluster.guard-container"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("node", "role", "kv_role"),
    [
        ("host-a", "prefill", "kv_producer"),
        ("host-b", "prefill", "kv_producer"),
        ("host-c", "decode", "kv_consumer"),
    ],
)
def test_the_example_of_prefill_and_decode_plans_on_each_host(node, role, kv_role):
    plan = planned(ROOT / "examples/prefill-decode-a2.toml", node)
    assert plan["refusals"] == []
    assert plan["gateway"]["disaggregated"]
    (worker,) = plan["gateway"]["workers"].values()
    assert (worker["role"], worker["served_name"], worker["handover"]) == (role, "qwen3", "transfer-params")
    assert not worker["local_only"]

    (argv,) = (unit["argv"] for unit in plan["units"] if unit["kind"] == "engine")
    value_after = dict(itertools.pairwise(argv))
    transfer = json.loads(value_after["--kv-transfer-config"])
    direct, store = transfer["kv_connector_extra_config"]["connectors"]
    assert (direct["kv_role"], store["kv_connector"]) == (kv_role, "AscendStoreConnector")
    assert direct["kv_connector_extra_config"][role] == {
        "dp_size": 1,  # its model has no experts, so it would not start with more
        "tp_size": int(value_after["--tensor-parallel-size"]),
    }
    assert "engine.kv-split" not in [note["code"] for note in plan["notes"]]
