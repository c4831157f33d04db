"""Which of an operator's values may be shown."""

import pytest

from kvtierd.base.secrets.harmless import hidden_values, is_harmless, is_plain_name, mask_arguments
from kvtierd.base.secrets.redact import Redactor, redact
from kvtierd.plan.engine import NO_MEDIA_DOMAIN


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("ANY", "1"), ("any", True), ("any", 0.9), ("any", "64GiB"), ("ANY", "0-23,96-119"), ("ANY", "/data/w/Qwen3-32B"),
        ("HCCL_IF_IP", "10.0.0.1"), ("HCCL_SOCKET_IFNAME", "enp189s0f0"), ("HCCL_OP_EXPANSION_MODE", "AIV"),
        ("PYTORCH_NPU_ALLOC_CONF", "expandable_segments:True"), ("VLLM_WORKER_MULTIPROC_METHOD", "spawn"),
        ("LD_LIBRARY_PATH", "/ops/lib:$LD_LIBRARY_PATH"), ("ASCEND_MF_STORE_URL", "tcp://host-a:24667"),
        ("https_proxy", "http://proxy.example:3128"), ("no_proxy", "localhost,127.0.0.1,.example.org"),
        ("disable-access-log-for-endpoints", "/health,/metrics"),
        ("max-model-len", 131072), ("served-model-name", "deepseek"), ("cudagraph_mode", "FULL_DECODE_ONLY"),
        ("hicache-storage-prefetch-policy", "wait_complete"), ("api_key_file", "/keys/chat.key"),
    ],
)  # fmt: skip
def test_usual_tuning_is_harmless(name, value):
    assert is_harmless(name, value)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("ANY", "hunter"), ("ANY", "ab1"), ("ANY", 86753098), ("HCCL_ANY", "word"), ("password", 1234),
        ("ANY", "/services/T0/B0/x7Kq"), ("api_key_file", "x7Kq"), ("api_key_file", "/Zm9v+Ym=="), ("config", "x7Kq"),
        ("https_proxy", "http://me:x7Kq@proxy"), ("any-url", "https://host/x7Kq"), ("any-url", "https://host?x7Kq"),
        ("any-url", "x7Kq"), ("max-model-len", "x7Kq"), ("model", "hf_0123456789abcdefgh"), ("ANY", "fe80::1%x7Kq"),
    ],
)  # fmt: skip
def test_anything_else_is_not(name, value):
    assert not is_harmless(name, value)


def test_a_table_is_judged_by_its_own_names_also_as_json():
    assert list(hidden_values("any", '{"method": "mtp", "more": [{"any": "x7Kq"}]}')) == ["x7Kq"]
    assert list(hidden_values("credentials", {"method": "x7Kq"})) == ["x7Kq"]


def test_a_command_line_keeps_its_names():
    words = "serve /data/m --any a b -e ANY=c -e HCCL_BUFFSIZE=512 --env=ANY=d --dtype=half --any=e -x7Kq9zW2"
    masked = (
        "serve /data/m --any *** *** -e ANY=*** -e HCCL_BUFFSIZE=512 --env=ANY=*** --dtype=half --any=*** ***"
    )
    assert mask_arguments(words.split()) == masked.split()


def test_a_pasted_key_is_no_name():
    assert all(map(is_plain_name, ("max-model-len", "HCCL_IF_IP", "ock.mmc.log_level", "l3_switch", "fp8")))
    assert not any(map(is_plain_name, ("Zm9vYmFyYmF6cXV4", "sk-3f9a1c77d2e04b", "")))


@pytest.mark.parametrize("password", ["p@ss@w0rd", "a/b@c", "it's@x"])
def test_a_password_ends_at_the_last_at_sign(password):
    assert redact(f"via http://me:{password}@proxy:3128 now") == "via http://me:***@proxy:3128 now"


def test_an_at_sign_in_a_path_is_no_password():
    assert redact("http://host:8000/keys/a@b") == "http://host:8000/keys/a@b"


def test_a_short_value_is_masked_only_where_it_stands_alone():
    assert Redactor(["ab"])(["ab", "A=ab", '{"a":"ab"}', "about ab"]) == [
        "***",
        "A=***",
        '{"a":"***"}',
        "about ab",
    ]


def test_the_domains_that_an_engine_may_fetch_from_are_shown():
    assert is_harmless("--allowed-media-domains", "images.example.com")
    assert is_harmless("--allowed-media-domains", NO_MEDIA_DOMAIN)  # import takes it from a plan's script
    assert not is_harmless("--allowed-media-domains", "user:hunter2@images.example.com")
