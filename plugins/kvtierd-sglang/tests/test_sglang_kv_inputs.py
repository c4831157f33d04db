"""What the driver puts into the identity, and how it reaches the keys of npu_memcache."""

import json

from kvtierd_sglang.driver import SglangDriver
from sglang_contexts import context, value_of

from kvtierd.plan.engine import IDENTITY_MARK

CONFIG = "hicache-storage-backend-extra-config"


def inputs(args):
    return SglangDriver().launch(context(args=args)).kv_inputs


def test_the_tag_has_the_identity_at_the_start_and_when_l3_is_attached():
    given = context(args={CONFIG: {"extra_backend_tag": "team"}}, l3_switch=True)
    text = value_of(SglangDriver().launch(given).argv, f"--{CONFIG}")
    assert json.loads(text)["extra_backend_tag"] == f"team{IDENTITY_MARK}"
    (attach,) = SglangDriver().l3_switch(given, on=True)
    assert text in attach.body.values()


def test_flags_that_change_kv_change_the_identity():
    variants = [
        {},
        {"dtype": "float16"},
        {"kv_cache_dtype": "fp8_e4m3"},
        {"quantization": "modelslim"},
        {"json-model-override-args": {"rope_theta": 1}},
        {"json-model-over": {"rope_theta": 2}},
        {"page-size": 64},
        {"hicache-mem-layout": "page_first"},
        {"tp": 1},
        {"lora-paths": ["a=/a"]},
    ]
    found = [inputs(args).options for args in variants]
    assert all(found.count(options) == 1 for options in found)


def test_other_flags_and_spellings_do_not():
    assert inputs({}) == inputs({"tensor-parallel-size": 2, "dtype": "auto", "max-running-requests": 4})


def test_adapters_are_weights():
    paths = ["/a", "b=/b", {"lora_name": "c", "lora_path": "/c"}]
    assert inputs({"lora-paths": paths}).weights == (context().model, "/a", "/b", "/c")
    assert inputs({"lora-path": "b=/b"}).weights == (context().model, "/b")


def test_a_variable_that_reorders_the_cache_counts():
    def options(value):
        return SglangDriver().launch(context(env={"SGLANG_USE_FIA_NZ": value})).kv_inputs.options

    assert options("1") == options("true") != options("0") == inputs({}).options


def test_files_count_in_place_of_their_paths():
    one = inputs({"config": "/a.yaml", "speculative-draft-model-path": "/a"})
    copy = inputs({"config": "/b.yaml", "speculative-draft-model": "/b"})
    assert one.options == copy.options
    assert (copy.option_file, copy.weights[-1], "dtype" in copy.file_options) == ("/b.yaml", "/b", True)
