"""The options that change KV, in an engine's YAML file."""

import pytest

from kvtierd.plan.engines.config_file import kv_options_in

NAMES = ("kv-cache-dtype", "hf-overrides", "additional-config.enable_kv_nz")


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("# nothing", {}),
        ("api-key: k\nhf-token: t\nkv-cache-dtype: auto", {}),
        ("x: &a {kv-cache-dtype: fp8}\n<<: *a", {"kv-cache-dtype": "fp8"}),
        ("kv_cache_dtype: fp8", {"kv-cache-dtype": "fp8"}),
        ("hf-override: {a: 1}", {"hf-override.a": 1}),
        ("additional-config: {enable_kv_nz: true, other: 1}", {"additional-config.enable_kv_nz": True}),
        ("additional-config: '{}'", {"additional-config": "{}"}),
    ],
)
def test_only_the_named_options_count(text, options):
    assert kv_options_in(text, NAMES) == options


@pytest.mark.parametrize("text", ["{", "- a", "a: &a [*a, *a]", "[a]: b"])
def test_a_file_that_is_not_understood_counts_whole(text):
    assert kv_options_in(text, NAMES) == {"": text}
