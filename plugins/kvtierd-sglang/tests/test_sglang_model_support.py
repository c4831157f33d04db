"""For which models the pool can hit, and what a change of their layers' grouping does to the keys."""

import pytest
from kvtierd_sglang.cpu import SglangCpuDriver
from kvtierd_sglang.driver import SglangDriver
from sglang_contexts import context

from kvtierd.plugin_api import ModelCache

SINGLE_CACHE = {"disable-hybrid-swa-memory": True}


@pytest.mark.parametrize(
    ("kind", "family", "changes", "can_hit"),
    [
        ("window", "gemma3_text", {"version": "1.0.1"}, False),
        ("window", "gemma3_text", {"version": "1.0.1", "args": SINGLE_CACHE}, True),
        ("window", "gemma3_text", {"version": "1.0.1", "file_args": SINGLE_CACHE}, True),
        ("window", "gemma3_text", {"version": "0.5.23"}, True),
        ("window", "llama4_text", {"version": "0.5.23"}, False),
        ("window", "gemma3n_text", {"version": "1.0.1"}, True),
        ("compressed", "deepseek_v4", {"version": "0.5.23"}, False),
        ("recurrent", "qwen3_next", {"version": "1.0.1"}, True),
    ],
)
def test_an_obstacle_is_named_and_the_launch_stays(kind, family, changes, can_hit):
    made = SglangDriver().launch(context(cache_by_config=ModelCache(kind=kind, family=family), **changes))
    assert (not made.pool_support.obstacle, made.refusals) == (can_hit, ())
    assert made.argv == SglangDriver().launch(context(**changes)).argv


def test_the_file_back_end_has_none_of_memcaches_obstacles():
    model = ModelCache(kind="window", family="gemma3_text")
    assert SglangDriver().pool_support(model, "1.0.1").obstacle
    assert not SglangCpuDriver().pool_support(model, "1.0.1").obstacle


@pytest.mark.parametrize("change", [{"env": {"SGLANG_PP_LAYER_PARTITION": "3,1"}}, {"args": SINGLE_CACHE}])
def test_the_grouping_of_layers_is_in_the_identity_only_where_it_is_set(change):
    usual = SglangDriver().launch(context()).kv_inputs
    changed = SglangDriver().launch(context(**change)).kv_inputs
    assert usual.options != changed.options
