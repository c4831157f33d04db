"""The driver vllm-ascend: arguments, versions, what it refuses and why."""

import subprocess
import sys
from importlib import metadata
from typing import Any

import pluggy
import pytest
from kvtierd_vllm.arguments import render_args
from kvtierd_vllm.ascend import VllmAscendDriver
from kvtierd_vllm.forms import FORMS, choose_form
from packaging.specifiers import SpecifierSet
from vllm_contexts import TWO_NODES, context, noted, option, refused, transfer

from kvtierd import hookspecs
from kvtierd.plan.engine import Remarks
from kvtierd.plan.engine_profile import argument_problems
from kvtierd.plan.model import HttpProbe, PoolPlan
from kvtierd.plan.model_cache import ModelCache

DRIVER = VllmAscendDriver()


SIDES = {"prefill": {"tp_size": 2}, "decode": {"tp_size": 2}}
TWO_RANKS = {"data-parallel-size": 2}
SIDE_OF_TWO_RANKS = {"dp_size": 2, "tp_size": 1}
DENSE = ModelCache(kind="full", family="qwen3")


def launch(**changes: Any) -> Any:
    return DRIVER.launch(context(**changes))


def with_args(**args: Any) -> Any:
    return launch(args={"tensor-parallel-size": 2, **{k.replace("_", "-"): v for k, v in args.items()}})


def with_transfer(table: dict[str, Any], **changes: Any) -> Any:
    return launch(args={"tensor-parallel-size": 2, "kv-transfer": table}, **changes)


def test_without_l3_it_has_no_connector_and_no_ranks() -> None:
    made = with_args(l3="off")
    assert "--kv-transfer-config" not in made.argv
    assert made.clients == 0
    assert refused(made) == []


def test_found_through_its_entry_point() -> None:
    (entry,) = metadata.entry_points(group=hookspecs.ENTRY_POINT_GROUP, name="vllm")
    manager = pluggy.PluginManager(hookspecs.PROJECT)
    manager.add_hookspecs(hookspecs)
    manager.register(entry.load())
    manager.check_pending()
    (drivers,) = manager.hook.kvtierd_engine_drivers()
    assert [(d.name, d.package) for d in drivers] == [("vllm-ascend", "vllm-ascend"), ("vllm-cpu", "vllm")]


@pytest.mark.slow
def test_importing_it_costs_little() -> None:
    heavy = {"torch", "numpy", "aiohttp", "prometheus_client", "vllm", "memcache_hybrid"}
    code = f"import sys, kvtierd_vllm.plugin; print(*({heavy!r} & set(sys.modules)))"
    found = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60
    )
    assert found.stdout.split() == []


def test_a_plain_engine() -> None:
    made = launch()
    assert (refused(made), noted(made)) == ([], [])
    assert made.clients == 2
    assert made.serves_http
    assert made.readiness.probes == (HttpProbe(url="http://127.0.0.1:8113/health"),)
    assert made.readiness.deadline_seconds == 1800
    assert DRIVER.metrics_url(context()) == "http://127.0.0.1:8113/metrics"
    assert DRIVER.metrics_url(context(host="::")) == "http://[::1]:8113/metrics"


# -- arguments


@pytest.mark.parametrize(
    ("value", "argv"),
    [
        (True, ("--x-y",)),
        (False, ("--no-x-y",)),
        (0, ("--x-y", "0")),
        (0.5, ("--x-y", "0.5")),
        ("a b", ("--x-y", "a b")),
        ("-1", ("--x-y=-1",)),
        (-1, ("--x-y=-1",)),
        (["a", "b"], ("--x-y", "a", "b")),
        ({"a": [1, True], "b": "ü"}, ("--x-y", '{"a":[1,true],"b":"ü"}')),
        ([{"a": 1}], ("--x-y", '[{"a":1}]')),
    ],
)
def test_values(value: Any, argv: tuple[str, ...]) -> None:
    remarks = Remarks()
    assert render_args({"x-y": value}, remarks) == argv
    assert remarks.refusals == []


@pytest.mark.parametrize(("value", "word"), [("", ""), ([], "[]"), ({}, "{}")])
def test_empty_values_are_passed_on(value, word):
    assert render_args({"x-y": value}, Remarks()) == ("--x-y", word)


@pytest.mark.parametrize("value", [None, {"a": object()}, object()])
def test_values_without_a_form_on_a_command_line_are_refused(value: Any) -> None:
    remarks = Remarks()
    assert render_args({"x-y": value}, remarks) == ()
    assert [r.code for r in remarks.refusals] == ["engine.bad-argument"]


def test_spelling_is_kept_and_the_same_option_twice_is_refused() -> None:
    remarks = Remarks()
    assert render_args({"max-num_seqs": 20}, remarks) == ("--max-num_seqs", "20")
    render_args({"max-num_seqs": 20, "max_num_seqs": 30}, remarks)
    assert [r.code for r in remarks.refusals] == ["engine.argument-twice"]


@pytest.mark.parametrize("key", ["x y", "--x", "", "x=y", "x;y"])
def test_what_is_no_option_is_refused(key: str) -> None:
    remarks = Remarks()
    render_args({key: 1}, remarks)
    assert remarks.refusals


@pytest.mark.parametrize("key", ["port", "host", "model", "kv-transfer-config", "kv_transfer_config"])
def test_what_kvtierd_sets_is_refused_with_a_hint(key: str) -> None:
    made = launch(args={"tensor-parallel-size": 2, key: "1"})
    assert refused(made) == ["engine.owned-argument"]
    assert made.refusals[0].hint


# -- versions


@pytest.mark.parametrize(
    ("version", "key"),
    [
        ("0.13.0", "mooncake_rpc_port"),
        ("0.13.0rc2", "mooncake_rpc_port"),
        ("v0.13.1.post1", "mooncake_rpc_port"),
        ("0.17.0", "lookup_rpc_port"),
        ("0.23.0", "lookup_rpc_port"),
        ("0.27.1rc1+g12", "lookup_rpc_port"),
    ],
)
def test_the_version_decides_the_form(version: str, key: str) -> None:
    made = launch(version=version)
    assert transfer(made)["kv_connector_extra_config"] == {"backend": "memcache", key: "0"}
    assert noted(made) == []


@pytest.mark.parametrize("version", [None, "0.12.0", "0.15.1", "0.36.0", "1.0", "nightly"])
def test_an_unknown_version_is_said_with_what_is_assumed(version: str | None) -> None:
    made = launch(version=version)
    assert noted(made) == ["engine.version-unknown"]
    assert "lookup_rpc_port" in transfer(made)["kv_connector_extra_config"]
    newer = version in {"0.36.0", "1.0"}
    assert f"written as for {'0.35' if newer else '0.17 to 0.30'}" in made.notes[0].message
    assert (version or "the version") in made.notes[0].message


def test_the_declared_versions_are_those_of_the_table() -> None:
    declared = SpecifierSet(DRIVER.versions)
    for minor in range(10, 39):
        inside = any(f.first <= (0, minor) < f.before for f in FORMS)
        assert (f"0.{minor}.0" in declared) == inside
        remarks = Remarks()
        choose_form(f"0.{minor}.0", remarks)
        assert bool(remarks.notes) != inside


def test_a_dropped_switch_goes_when_it_is_off_and_is_left_to_the_profile_when_on() -> None:
    def launch_strict(table):
        return launch(version="0.27.1rc1", args={"tensor-parallel-size": 2, "additional-config": table})

    off = launch_strict({"ascend_scheduler_config": {"enabled": False}})
    assert noted(off) == ["engine.option-dropped"]
    assert "--additional-config" not in off.argv
    on = {"ascend_scheduler_config": {"enabled": True}, "x": False}
    assert option(launch_strict(on), "--additional-config") == '{"ascend_scheduler_config":{"enabled":true}}'
    old = launch(version="0.13.0", args={"tensor-parallel-size": 2, "additional_config": on})
    assert (refused(old), noted(old)) == ([], [])


def test_one_host_keeps_its_command_until_vllm_serve_is_wanted() -> None:
    assert launch(version="0.30.0rc2").argv[1:3] == ("-m", "vllm.entrypoints.openai.api_server")
    assert launch(version="0.35.0rc1").argv[:3] == ("/venv/bin/vllm", "serve", context().model_link)


# -- the KV connector


def test_the_connector_s_options_are_typed_and_named() -> None:
    made = with_transfer({"load_async": True, "consumer_is_to_put": False})
    assert transfer(made)["kv_connector_extra_config"] == {
        "backend": "memcache",
        "lookup_rpc_port": "0",
        "load_async": True,
        "consumer_is_to_put": False,
    }
    misspelt = with_transfer({"load_asinc": True})
    (problem,) = argument_problems(misspelt.argv, context().profile)
    assert (refused(misspelt), problem.fatal, problem.hint) == ([], False, "did you mean load_async?")
    assert refused(with_transfer({"load_async": "yes"})) == ["engine.kv-transfer"]
    assert refused(launch(args={"tensor-parallel-size": 2, "kv-transfer": "x"})) == ["engine.kv-transfer"]


def test_what_the_engine_knows_is_passed_on() -> None:
    table = {"qos_priority": 3, "store_tp_size": 2, "use_scheduler_lookup": True}
    made = with_transfer(table, version="0.35.0rc1")
    assert refused(made) == []
    assert transfer(made)["kv_connector_extra_config"].items() >= table.items()


def test_renamed_options_of_decode_engines() -> None:
    table = {**SIDES, "consumer_is_to_put": True, "consumer_is_to_load": False}
    made = with_transfer(table, role="decode", version="0.35.0rc1")
    assert (refused(made), noted(made)) == ([], ["engine.option-renamed"] * 2)
    store = transfer(made)["kv_connector_extra_config"]["connectors"][1]["kv_connector_extra_config"]
    assert store.items() >= {"save_decode_cache": True, "enable_lookup": False}.items()
    assert "consumer_is_to_put" not in store
    both = with_transfer({"consumer_is_to_put": True}, version="0.35.0rc1")
    assert transfer(both)["kv_connector_extra_config"] == {"backend": "memcache", "lookup_rpc_port": "0"}


@pytest.mark.parametrize(
    ("driver", "version", "series", "opens"),
    [
        ("25.5.0", "0.35.0rc1", "800I-A2", False),
        ("26.0.rc1", "0.35.0rc1", "A3", False),
        ("26.1.0", "0.35.0rc1", "A3", True),
        ("25.5.0", "0.35.0rc1", "A5", True),
        ("25.5.0", "0.30.0rc2", "800I-A2", True),
        (None, "0.35.0rc1", "800I-A2", True),
        ("?", "0.35.0rc1", "800I-A2", True),
    ],
)
def test_decode_engines_open_the_pool_where_the_driver_can(
    driver: str | None, version: str, series: str, opens: bool
) -> None:
    host = context().inventory
    host = host.model_copy(update={"ascend": host.ascend.model_copy(update={"driver_version": driver})})
    changes = {
        "role": "decode",
        "version": version,
        "series": series,
        "inventory": host,
        "pool_placement": "standalone",
    }
    made = with_transfer(SIDES, **changes)
    assert refused(made) == []
    assert ("AscendStoreConnector" in option(made, "--kv-transfer-config")) == opens
    assert made.clients == (2 if opens else 0)
    assert ("engine.decode-pool" in noted(made)) != opens
    asked = with_transfer({**SIDES, "save_decode_cache": True}, **changes)
    assert (refused(asked), "engine.decode-pool" in noted(asked)) == ([], not opens)


def test_recompute_is_kept_unless_the_version_ignores_it() -> None:
    made = with_transfer({"kv_load_failure_policy": "recompute"}, version="0.22.1rc1")
    assert transfer(made)["kv_load_failure_policy"] == "recompute"
    assert refused(made) == []
    useless = with_transfer({"kv_load_failure_policy": "recompute"}, version="0.13.0")
    assert (refused(useless), noted(useless)) == ([], ["engine.option-dropped"])
    assert "kv_load_failure_policy" not in transfer(useless)


def test_a_role_needs_the_split_of_both_sides() -> None:
    assert refused(launch(role="prefill")) == ["engine.kv-transfer"]
    made = with_transfer(
        {"prefill": {"tp_size": 2}, "decode": {"tp_size": 4, "dp_size": 2}, "kv_port": 30000}, role="decode"
    )
    assert refused(made) == []
    assert transfer(made)["kv_connector_extra_config"]["connectors"][0] == {
        "kv_connector": "MooncakeConnectorV1",
        "kv_role": "kv_consumer",
        "kv_port": "30000",
        "kv_connector_extra_config": {
            "prefill": {"dp_size": 1, "tp_size": 2},
            "decode": {"dp_size": 2, "tp_size": 4},
        },
    }
    assert list(made.extra_ports.values()) == [30000]
    assert noted(with_transfer({"kv_port": 30000})) == ["engine.option-dropped"]


def test_prefill_and_decode_on_several_hosts_use_their_links() -> None:
    sides = {"prefill": {"tp_size": 2}, "decode": {"tp_size": 2}}
    made = with_transfer(sides, role="prefill", **TWO_NODES)
    assert made.env["HCCL_IF_IP"] == "10.1.0.1"
    assert made.env["HCCL_SOCKET_IFNAME"] == "enp1s0"
    assert "HCCL_IF_IP" not in with_transfer(sides, role="prefill").env


@pytest.mark.parametrize(
    ("version", "args", "codes"),
    [
        ("0.13.0", {"compilation-config": {"cudagraph_mode": "FULL"}}, ["engine.layerwise-graphs"]),
        ("0.13.0", {"compilation-config": {"cudagraph_mode": "FULL"}, "enforce-eager": True}, []),
        ("0.13.0", {"compilation-config": {"cudagraph_mode": "FULL_DECODE_ONLY"}}, []),
        ("0.13.0", {}, []),
        ("0.30.0", {"compilation-config": {"cudagraph_mode": "FULL"}}, []),
        ("0.30.0", {}, []),
    ],
)
def test_layerwise_is_refused_only_where_graphs_would_skip_its_loads(version, args, codes):
    args = {"tensor-parallel-size": 2, "kv-transfer": {"use_layerwise": True}, **args}
    assert refused(launch(args=args, version=version)) == codes


# -- devices and hosts


def test_pipeline_parallelism_works_over_the_pool_since_0_23() -> None:
    args = {"tensor-parallel-size": 1, "pipeline-parallel-size": 2}
    assert refused(launch(args=args, version="0.18.0")) == ["engine.pipeline-parallel"]
    assert refused(launch(args={**args, "l3": "off"}, version="0.18.0")) == []
    for version in ("0.23.0", "0.30.0", None):
        made = launch(args=args, version=version)
        assert (refused(made), made.clients) == ([], 2)
        assert ("engine.pipeline-parallel" in noted(made)) == (version is None)


@pytest.mark.parametrize(
    ("args", "decode", "changes", "cause"),
    [
        ({"tensor-parallel-size": 2}, {"tp_size": 2}, {}, ""),
        ({"tensor-parallel-size": 2}, {"tp_size": 1}, {}, "tensor-parallel-size is 2, but"),
        ({"data-parallel-size": 2}, {"tp_size": 1}, {}, "data-parallel-size is 2, but"),
        ({"tensor-parallel-size": 4}, {"tp_size": 4}, {}, "from tp_size 2 to 4"),
        (TWO_RANKS, SIDE_OF_TWO_RANKS, {"cache_by_config": DENSE}, "only a model with experts"),
        (TWO_RANKS, SIDE_OF_TWO_RANKS, {"cache_by_config": DENSE, "version": "0.13.0"}, ""),
        (
            TWO_RANKS,
            SIDE_OF_TWO_RANKS,
            {"cache_by_config": DENSE.model_copy(update={"has_experts": True})},
            "",
        ),
        (TWO_RANKS, SIDE_OF_TWO_RANKS, {"cache_by_config": None}, ""),
    ],
)
def test_sizes_of_prefill_and_decode_that_end_the_start_get_a_note(
    args: dict[str, Any], decode: dict[str, int], changes: dict[str, Any], cause: str
) -> None:
    sides = {"prefill": {"tp_size": 2}, "decode": decode}
    made = launch(role="decode", args={**args, "kv-transfer": sides}, **{"version": "0.30.0", **changes})
    messages = [note.message for note in made.notes if note.code == "engine.kv-split"]
    assert [cause in message for message in messages] == ([True] if cause else [])


def test_a3_has_the_pool_in_a_process_of_its_own_since_0_35() -> None:
    made = launch(series="A3", version="0.35.0rc1")
    assert refused(made) == ["engine.pool-placement"]
    assert made.refusals[0].hint == '[pool] placement = "standalone"'
    assert refused(launch(series="A3", version="0.35.0rc1", pool_placement="standalone")) == []
    assert refused(launch(series="A3", version="0.30.0rc2")) == []


def test_deepseek_v4_keeps_the_hybrid_cache_manager() -> None:
    flag = "--no-disable-hybrid-kv-cache-manager"
    assert flag in launch(model="/w/DeepSeek-V4-Flash", version="0.35.0rc1").argv
    assert flag not in launch(version="0.35.0rc1").argv
    said = {"tensor-parallel-size": 2, "disable_hybrid_kv_cache_manager": True}
    assert flag not in launch(model="/w/DeepSeek-V4-Flash", version="0.35.0rc1", args=said).argv


def test_950_cards_are_told_how_they_reach_each_other() -> None:
    made = launch(series="A5", version="0.35.0rc1")
    assert made.env["ASCEND_LOCAL_COMM_RES"] == '{"version":"1.3"}'
    assert "ASCEND_GLOBAL_RESOURCE_CONFIG" not in made.env
    uboe = launch(series="A5", version="0.35.0rc1", pool=PoolPlan(protocol="device_uboe"))
    assert "uboe:device" in uboe.env["ASCEND_GLOBAL_RESOURCE_CONFIG"]
    own = launch(series="A5", version="0.35.0rc1", env={"ASCEND_GLOBAL_RESOURCE_CONFIG": "{}"})
    assert "ASCEND_LOCAL_COMM_RES" not in own.env


def test_workers_and_devices_must_fit() -> None:
    assert refused(launch(devices=())) == ["engine.no-devices"]
    assert refused(launch(devices=(0,))) == ["engine.too-few-devices"]
    assert noted(launch(devices=(0, 1, 2))) == ["engine.devices-unused"]
    assert launch(args={"data_parallel_size": 2}).clients == 2
    assert refused(launch(args={"tensor-parallel-size": "two"})) == ["engine.bad-argument"]


def spanning(**changes: Any) -> Any:
    args = {"tensor-parallel-size": 1, "data-parallel-size": 4, "data-parallel-size-local": 2}
    return context(**{"args": args, **TWO_NODES, **changes})


def test_ranks_start_where_the_node_s_place_says() -> None:
    follower = DRIVER.launch(spanning(node="b", node_index=1))
    assert option(follower, "--data-parallel-start-rank") == "2"
    assert option(follower, "--data-parallel-address") == "10.1.0.1"
    assert option(follower, "--data-parallel-rpc-port") == "13389"
    assert follower.env["HCCL_IF_IP"] == "10.1.0.2"
    assert not follower.serves_http
    assert DRIVER.metrics_url(spanning(node="b", node_index=1)) is None
    assert not any(isinstance(p, HttpProbe) for p in follower.readiness.probes)
    head = DRIVER.launch(spanning())
    assert "--headless" not in head.argv
    assert "--data-parallel-start-rank" not in head.argv
    assert list(head.extra_ports.values()) == [13389]
    assert head.serves_http


def test_api_servers_are_for_the_head() -> None:
    args = {
        "tensor-parallel-size": 2,
        "data-parallel-size": 2,
        "data-parallel-size-local": 1,
        "api_server_count": 4,
    }
    assert "--api_server_count" in DRIVER.launch(spanning(args=args)).argv
    assert "--api_server_count" not in DRIVER.launch(spanning(args=args, node="b", node_index=1)).argv


def test_an_unknown_interface_is_said() -> None:
    made = DRIVER.launch(spanning(nic=None))
    assert noted(made) == ["engine.nic-unknown"]
    assert "HCCL_SOCKET_IFNAME" not in made.env
    assert made.env["HCCL_IF_IP"] == "10.1.0.1"


def test_ranks_that_do_not_add_up_are_refused() -> None:
    args = {"tensor-parallel-size": 2, "data-parallel-size": 3, "data-parallel-size-local": 1}
    assert refused(DRIVER.launch(spanning(args=args))) == ["engine.data-parallel"]
    assert "engine.head-address" in refused(DRIVER.launch(spanning(addresses={})))
    bad = {**args, "data-parallel-size": 2, "data-parallel-rpc-port": 99_999}
    assert refused(DRIVER.launch(spanning(args=bad))) == ["engine.bad-argument"]


def test_without_a_split_every_node_runs_an_engine_of_its_own() -> None:
    made = launch(node_index=1, **(TWO_NODES | {"node": "b"}))
    assert "--headless" not in made.argv
    assert DRIVER.metrics_url(context(node_index=1, **(TWO_NODES | {"node": "b"}))) is not None


# -- environment


@pytest.mark.parametrize("seed", ["random", ""])
def test_a_random_hash_seed_is_warned_of(seed):
    made = launch(env={"PYTHONHASHSEED": seed})
    assert (refused(made), noted(made)) == ([], ["engine.hash-seed"])


@pytest.mark.parametrize("seed", ["-1", "0x1", "4294967296", "١"])
def test_a_hash_seed_that_python_rejects_is_refused(seed: str) -> None:
    made = launch(env={"PYTHONHASHSEED": seed})
    assert refused(made) == ["engine.hash-seed"]


def test_a_hash_seed_of_the_operator_s_is_used() -> None:
    made = launch(env={"PYTHONHASHSEED": "1024", "HCCL_BUFFSIZE": "512"})
    assert refused(made) == []
    assert (made.env["PYTHONHASHSEED"], made.env["HCCL_BUFFSIZE"]) == ("1024", "512")


@pytest.mark.parametrize("name", ["MMC_LOCAL_CONFIG_PATH", "ASCEND_RT_VISIBLE_DEVICES"])
def test_variables_that_kvtierd_sets_are_refused(name: str) -> None:
    assert refused(launch(env={name: "x"})) == ["engine.owned-environment"]


def test_memcache_s_libraries_come_first_and_the_operator_s_last() -> None:
    made = launch(env={"LD_LIBRARY_PATH": "/mine"})
    libraries = made.env["LD_LIBRARY_PATH"].split(":")
    assert libraries[0] == "/wheel/lib"
    assert libraries[-1] == "/mine"
    assert made.env["PATH"].split(":")[0] == "/venv/bin"


# -- flush


def test_flushing_never_claims_l3() -> None:
    assert [c.path for c in DRIVER.flush(context(), frozenset({"L1"}))] == ["/reset_prefix_cache"]
    assert DRIVER.flush(context(), frozenset()) == ()
    with pytest.raises(ValueError, match="purge"):
        DRIVER.flush(context(), frozenset({"L1", "L3"}))
    with pytest.raises(ValueError, match="L2"):
        DRIVER.flush(context(), frozenset({"L2"}))


def test_vllm_waits_for_a_slow_start_as_long_as_kvtierd() -> None:
    name = "VLLM_ENGINE_READY_TIMEOUT_S"
    assert int(launch().env[name]) == launch().readiness.longest_seconds == 7200
    assert launch(ready_within_seconds=3600).env[name] == "14400"
    assert launch(ready_within_seconds=3600, env={name: "900"}).env[name] == "900"
