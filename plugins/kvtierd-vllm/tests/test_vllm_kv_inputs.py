"""What the drivers put into the identity, and how it reaches vllm-ascend's keys."""

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from vllm_contexts import context, option, transfer

from kvtierd.plan.engine import IDENTITY_MARK

MODEL = "/data/weights/Qwen3-32B"


def launch(args=None, **changes):
    return VllmAscendDriver().launch(context(args=args or {}, **{"version": "0.35.0rc1"} | changes))


def test_the_last_part_of_the_path_is_the_identity_and_clients_keep_the_name():
    made = launch()
    assert made.argv[2] == f"/var/lib/kvtierd/engines/e1/link-to{MODEL}/{IDENTITY_MARK}"
    assert (option(made, "--served-model-name"), made.kv_inputs.weights) == (MODEL, (MODEL,))
    assert "--served-model-name" not in launch({"served_model_name": "q"}).argv
    assert launch({"l3": "off"}).argv[2] == MODEL


def test_a_hub_s_name_stays_and_only_the_guard_separates_its_keys():
    made = launch({"revision": "v2"}, model="Qwen/Qwen3-32B")
    assert (made.argv[2], made.kv_inputs.weights, made.kv_inputs.revision) == (
        "Qwen/Qwen3-32B",
        ("Qwen/Qwen3-32B",),
        "v2",
    )
    assert launch(model="Qwen/Qwen3-32B", allows_patches=False).kv_inputs is None


@pytest.mark.parametrize("table", [{"discard_partial_chunks": False}, {"save_decode_cache": True}])
def test_options_that_reorder_a_block_count_in_the_versions_that_do_so(table):
    usual, changed = launch().kv_inputs, launch({"kv-transfer": table}).kv_inputs
    assert usual.options != changed.options
    assert launch({"kv-transfer": table}, version="0.30.0").kv_inputs.options == usual.options


def test_a_decode_engine_that_saves_has_the_keys_of_a_prefill_engine_with_the_same_order():
    sides = {"prefill": {"tp_size": 1}, "decode": {"tp_size": 1}}
    decode = launch({"kv-transfer": sides | {"consumer_is_to_put": True}}, role="decode").kv_inputs
    assert decode != launch({"kv-transfer": sides}, role="prefill").kv_inputs
    assert decode == launch({"kv-transfer": sides | {"save_decode_cache": True}}, role="prefill").kv_inputs


def test_an_engine_whose_layers_share_memory_needs_the_pool_from_its_start():
    assert not launch({"kv-transfer": {"use_layerwise": True}}).kv_inputs.needs_pool
    assert launch(
        {"kv-transfer": {"use_layerwise": True, "layerwise_num_shared_buffers": 2}}
    ).kv_inputs.needs_pool


def test_a_pool_for_any_tensor_parallelism_has_the_identity_in_its_prefix():
    table = {"kv-transfer": {"store_tp_size": 2, "cache_prefix": "own"}}
    one, two = (launch(table | {"tensor-parallel-size": size}) for size in (1, 2))
    assert transfer(one)["kv_connector_extra_config"]["cache_prefix"] == f"own{IDENTITY_MARK}"
    assert one.kv_inputs == two.kv_inputs


def test_options_that_change_kv_change_the_identity():
    variants = [
        {},
        {"dtype": "float16"},
        {"kv_cache_dtype": "int8"},
        {"quantization": "ascend"},
        {"revision": "v2"},
        {"hf-overrides": {"rope_theta": 1}},
        {"hf-overrides": {"rope_theta": 2}},
        {"tensor-parallel-size": 2},
        {"additional-config": {"enable_kv_nz": True}},
        {"speculative-config": {"method": "mtp"}},
        {"calculate-kv-scales": True},
        {"default-mm-loras": {"image": "/a"}},
        {"attention-config": {"indexer_kv_dtype": "int8"}},
        {"hf-override": {"rope_theta": 3}},
        {"tensor-parallel": 4},
        {"hf-overrides": {"rope_type": "longrope"}, "max-model-len": 4096},
        {"hf-overrides": {"rope_type": "longrope"}, "max-model-len": 8192},
        {"lora-modules": ["a=/a"]},
        {"lora-modules": ["b=/a"]},
    ]
    found = [launch(args).kv_inputs.options for args in variants]
    assert all(found.count(options) == 1 for options in found)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({}, {"dtype": "auto", "max-num-seqs": 4, "data-parallel-size": 2, "tensor-parallel-size": 1}),
        ({"hf-overrides": {"a": 1}}, {"hf_overrides": '{"a": 1}'}),
        ({"hf-overrides": {"a": 1}}, {"hf-overrides.a": 1}),
        ({"lora-modules": ["a=/a", "b=/b"]}, {"lora-modules": ["b=/b", '{"name": "a", "path": "/a"}']}),
    ],
)
def test_other_options_and_spellings_do_not(one, other):
    assert launch(one).kv_inputs == launch(other).kv_inputs


def test_adapters_are_weights():
    assert launch({"lora-modules": "a=/data/a"}).kv_inputs.weights == (MODEL, "/data/a")


@pytest.mark.parametrize("option", ["default-mm-loras.image", "speculative-config.model", "hf-config-path"])
def test_the_files_that_an_option_names_count_in_place_of_their_path(option):
    one, copy = (launch({option: path}).kv_inputs for path in ("/a", "/copy"))
    assert (one.weights, one.options) == ((MODEL, "/a"), copy.options)


def test_an_abbreviation_is_its_option():
    short = launch({"hf-override": {"a": 1}, "calculate-kv": True}).kv_inputs
    assert short.options == launch({"hf-overrides.a": 1, "calculate-kv-scales": True}).kv_inputs.options


def test_what_depends_on_files_is_left_to_the_start():
    inputs = launch({"config": "/etc/a.yaml", "max-model-len": 8192}).kv_inputs
    assert inputs.options == launch().kv_inputs.options
    assert (inputs.option_file, inputs.long_rope_options) == ("/etc/a.yaml", {"max-model-len": 8192})
    assert {"dtype", "tensor-parallel-size", "lora-modules"} <= set(inputs.file_options)


def test_prefill_and_decode_engines_have_one_identity():
    table = {"kv-transfer": {"prefill": {"tp_size": 2}, "decode": {"tp_size": 1}}}
    prefill = launch(table | {"tensor-parallel-size": 2}, role="prefill")
    assert (
        prefill.kv_inputs == launch(table | {"tensor-parallel-size": 1}, role="decode").kv_inputs is not None
    )
