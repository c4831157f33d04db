"""Which models and options get the pool, with which options, and in which blocks."""

import json

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from vllm_contexts import TWO_NODES, context, noted, option, refused

from kvtierd.models.cache import read_model_cache
from tests.support.model_configs import QWEN_3_5_27B, QWEN_3_5_35B

MANAGER_ON = "--no-disable-hybrid-kv-cache-manager"
LLAMA = {"model_type": "llama", "num_hidden_layers": 4}
RAY = {"tensor-parallel-size": 4, "distributed-executor-backend": "ray"}


def launch(args=None, config=None, **changes):
    cache = read_model_cache(json.dumps(config)) if config else None
    args = {"tensor-parallel-size": 2, **(args or {})}
    return VllmAscendDriver().launch(context(args=args, cache_by_config=cache, **changes))


@pytest.mark.parametrize(
    ("config", "version", "args", "block_tokens"),
    [
        (QWEN_3_5_27B, "0.23.0", {}, 1536),
        (QWEN_3_5_27B, "0.29.0rc1", {}, 1536),
        (QWEN_3_5_27B, "0.30.0rc2", {}, 896),
        (QWEN_3_5_35B, "0.23.0", {}, 2048),  # as in vllm-ascend's pull request 7103
        (QWEN_3_5_35B, "0.23.0", {"tensor-parallel-size": 4}, 1024),  # two cards hold each head
        (QWEN_3_5_27B, "0.23.0", {"block-size": 2048}, 2048),
        (QWEN_3_5_27B, "0.23.0", {"mamba-ssm-cache-dtype": "float16"}, None),
        (QWEN_3_5_27B, None, {}, None),
        ({"model_type": "deepseek_v4"}, "0.23.0", {}, 4096),
        ({"model_type": "deepseek_v4"}, "0.23.0", {"block-size": 128}, 16384),
        ({"model_type": "deepseek_v41"}, "0.30.0", {"block-size": 128}, None),
        ({"model_type": "qwen3", "num_hidden_layers": 4}, "0.23.0", {}, None),
        (LLAMA, "0.30.0", {"decode-context-parallel-size": 2}, 256),
        (LLAMA, "0.30.0", {"prefill-context-parallel-size": 2}, None),
        (LLAMA, "0.23.0", {"prefill-context-parallel-size": 2, "decode-context-parallel-size": 2}, 512),
        ({"model_type": "deepseek_v4"}, "0.30.0", {"decode-context-parallel-size": 2}, 8192),
    ],
)
def test_the_block(config, version, args, block_tokens):
    assert launch(args, config, version=version).pool_support.block_tokens == block_tokens


@pytest.mark.parametrize("model", [{"model": "/w/Qwen3.5-27B"}, {"model": "/w/m", "config": QWEN_3_5_27B}])
@pytest.mark.parametrize(
    ("version", "has_pool", "sets_manager"),
    [
        ("0.13.0", False, False),
        ("0.18.0", False, False),
        ("0.20.2rc1", True, True),
        ("0.23.0", True, False),
        ("0.1.dev7", True, False),
    ],
)
def test_recurrent_layers_need_the_hybrid_manager(model, version, has_pool, sets_manager):
    made = launch(version=version, **model)
    assert ("--kv-transfer-config" in made.argv, MANAGER_ON in made.argv) == (has_pool, sets_manager)
    assert ("engine.no-pool" not in noted(made), refused(made)) == (has_pool, [])


def test_a_name_gives_no_block_size():
    assert launch(model="/w/DeepSeek-V4-Flash").pool_support.block_tokens is None


@pytest.mark.parametrize("model", [{"model": "/w/DeepSeek-V4.1"}, {"config": {"model_type": "deepseek_v41"}}])
def test_the_successor_of_v4_stays_hybrid_and_keeps_its_keys(model):
    made = launch({"disable-hybrid-kv-cache-manager": True}, **model)
    assert "load_async" not in option(made, "--kv-transfer-config")
    assert made.kv_inputs.options["disable-hybrid-kv-cache-manager"] is True


@pytest.mark.parametrize(
    ("directory", "config", "version", "verdict"),
    [
        ("Qwen3.5-27B", QWEN_3_5_27B, "0.23.0", "refused"),
        ("Qwen3.6-27B", QWEN_3_5_27B, "0.30.0", "refused"),
        ("Qwen3.6-27B", QWEN_3_5_27B, None, "warned"),
        ("Qwen3.6-27B", QWEN_3_5_27B, "0.20.2rc1", "passed"),
        ("Qwen3.5-27B", None, "0.23.0", "warned"),
        ("Qwen3.5-distilled", LLAMA, "0.23.0", "passed"),
        ("flash", {"model_type": "deepseek_v4"}, "0.30.0", "passed"),
    ],
)
def test_recompute_is_refused_by_the_file_and_never_by_a_name(directory, config, version, verdict):
    args = {"kv-transfer": {"kv_load_failure_policy": "recompute"}}
    made = launch(args, config, model=f"/w/{directory}", version=version)
    assert ("engine.recompute-hybrid" in refused(made)) == (verdict == "refused")
    assert ("engine.recompute-hybrid" in noted(made)) == (verdict == "warned")


def test_a_model_with_full_attention_recomputes_under_any_name():
    made = launch(config=LLAMA, model="/w/DeepSeek-V4-distilled")
    assert '"load_async":true' in option(made, "--kv-transfer-config")


def test_the_operator_and_the_models_file_overrule_its_name():
    named = {"model": "/w/Qwen3.5-distilled", "version": "0.18.0"}
    assert launch({"l3": "on"}, **named).clients
    assert launch({"kv-transfer": {"hybrid": False}}, **named).clients
    assert launch(config=LLAMA, **named).clients


@pytest.mark.parametrize("args", [{"kv_offloading_size": 100}, RAY])
def test_an_option_that_defeats_the_pool_leaves_the_engine_without_it(args):
    client = launch(args, pool_placement="standalone")
    assert (client.clients, "engine.no-pool" in noted(client), refused(client)) == (0, True, [])


def test_an_engine_that_offloads_by_itself_still_holds_the_pools_memory():
    provider = launch({"kv_offloading_size": 100}, pool_placement="engine")
    assert (provider.clients, refused(provider)) == (2, [])
    assert provider.pool_support.obstacle


@pytest.mark.parametrize(("args", "placement"), [(RAY, "engine"), (RAY | {"l3": "on"}, "standalone")])
def test_rays_workers_on_other_hosts_get_no_pool_on_loopback(args, placement):
    assert refused(launch(args, pool_placement=placement)) == ["engine.pool-out-of-reach"]


@pytest.mark.parametrize("placement", ["engine", "standalone"])
@pytest.mark.parametrize(
    ("args", "changes"),
    [
        (RAY, TWO_NODES),
        (RAY | {"tensor-parallel-size": 2}, {}),
        (RAY | {"l3": "on"}, {"meta_service_url": "tcp://10.1.0.1:5000"}),
    ],
)
def test_ray_keeps_a_pool_that_its_workers_can_reach(placement, args, changes):
    made = launch(args, pool_placement=placement, **changes)
    assert (made.clients, refused(made)) == (2, [])


@pytest.mark.parametrize("place", ["args", "file_args"])
def test_sleep_mode_gets_no_expandable_segments(place):
    assert "PYTORCH_NPU_ALLOC_CONF" in launch().env
    assert "PYTORCH_NPU_ALLOC_CONF" not in launch(**{place: {"enable-sleep-mode": True}}).env


@pytest.mark.parametrize("version", ["0.13.0", "0.18.0", "0.23.0", "0.26.0rc1"])
def test_a_version_that_tolerates_unknown_keys_gets_every_switch(version):
    switches = {"enable_mlapo": False, "read_in_a_file_that_nobody_has_searched": False}
    made = launch({"additional-config": switches}, version=version)
    assert json.loads(option(made, "--additional-config")) == switches


@pytest.mark.parametrize("version", ["0.23.0", "0.26.0rc1"])
def test_the_profiles_have_the_keys_that_helpers_and_other_files_read(version):
    keys = VllmAscendDriver().profile(version).recorded.tables["additional-config"].keys
    assert keys >= {
        "enable_mlapo",
        "enable_flashcomm1",
        "enable_dsa_cp",
        "enable_fused_mc2",
        "weight_nz_mode",
    }
    assert keys >= {"enable_balance_scheduling", "enable_transpose_kv_cache_by_block", "msmonitor_use_daemon"}


@pytest.mark.parametrize(
    "change",
    [{"env": {"VLLM_PP_LAYER_PARTITION": "3,1"}}, {"args": {"disable-hybrid-kv-cache-manager": True}}],
)
def test_the_grouping_of_layers_is_in_the_identity_only_where_it_is_set(change):
    usual = launch(model="/w/gpt-oss").kv_inputs
    changed = launch(model="/w/gpt-oss", **change).kv_inputs
    assert usual.options != changed.options


def test_data_parallel_ranks_of_one_host_share_a_kv_port():
    def claim_port(rank):
        sides = {"prefill": {"tp_size": 2}, "decode": {"tp_size": 2}}
        args = {
            "data-parallel-size": 2,
            "data-parallel-rank": rank,
            "kv-transfer": {"kv_port": 36000, **sides},
        }
        made = launch(args | {"data-parallel-address": "10.1.0.1"}, role="prefill")
        assert '"kv_port":"36000"' in option(made, "--kv-transfer-config")
        return max(made.extra_ports.values())

    assert [claim_port(0), claim_port(1)] == [36000, 36002]
