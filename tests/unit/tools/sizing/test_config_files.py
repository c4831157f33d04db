"""A model's directory: config.json as people copy it, and the quantisation files beside it."""

import json

import pytest

from kvtierd.errors import WorkloadError
from kvtierd.tools.sizing.estimate import read_config_figure
from kvtierd.tools.sizing.from_config import Parallelism
from tests.support.mentions import Mentions

CONFIG = json.dumps(
    {"model_type": "qwen3", "num_hidden_layers": 2, "num_key_value_heads": 1, "dtype": "float16"}
)
SLIM = "quant_model_description.json"


def read(path, dtype=None):
    return read_config_figure(path, spread=Parallelism(), dtype=dtype)


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        (SLIM, {"kv_cache_type": "C8"}, 512),
        (SLIM, {"model_quant_type": "W8A8", "kv_cache_type": None, "fa_quant_type": ""}, 1024),
        ("quant_model_description_w8a8.json", {"kv_quant_type": "C8"}, 512),
        ("hf_quant_config.json", {"quantization": {"kv_cache_quant_algo": "FP8"}}, 512),
        (
            "hf_quant_config.json",
            {"quantization": {"quant_algo": "NVFP4", "kv_cache_quant_algo": None}},
            1024,
        ),
    ],
)
def test_quantisation_beside_a_linked_config(tmp_path, name, content, expected):
    (tmp_path / "blobs").mkdir()  # as in the Hugging Face cache
    (tmp_path / "blobs/1").write_text(CONFIG)
    (tmp_path / "config.json").symlink_to("blobs/1")
    (tmp_path / name).write_text(json.dumps(content))
    figure = read(tmp_path / "config.json")
    assert figure == read(tmp_path)
    assert figure.bytes_per_token == expected
    assert (Mentions(name) in figure.notes) == (expected == 512)


def test_only_the_latent_of_layers_with_a_scale_is_quantised(tmp_path):
    (tmp_path / "config.json").write_text('{"model_type": "deepseek_v3", "num_hidden_layers": 2}')
    tensors = {
        "model.layers.0.self_attn.o_proj.weight": "W8A8",
        "model.layers.1.self_attn.fa_k.scale": "FAQuant",
    }
    (tmp_path / SLIM).write_text(json.dumps({"fa_quant_type": "FAKQuant", **tensors}))
    assert read(tmp_path).bytes_per_token == 576 * 2 + 512 + 64 * 2


@pytest.mark.parametrize(
    ("text", "code"), [("{", "sizing.config"), ('{"kv_cache_type": "C3"}', "sizing.dtype")]
)
def test_a_bad_quantisation_file_is_named_and_dtype_gets_past_it(tmp_path, text, code):
    (tmp_path / "config.json").write_text(CONFIG)
    (tmp_path / SLIM).write_text(text)
    with pytest.raises(WorkloadError) as error:
        read(tmp_path)
    assert (error.value.stable_code, error.value.message) == (code, Mentions(SLIM))
    assert read(tmp_path, "bf16").bytes_per_token == 1024


@pytest.mark.parametrize(("above", "encoding"), [("", "utf-8"), ("", "utf-8-sig"), ("Hello\n", "ascii")])
def test_a_copy_that_no_engine_loads_is_sized_with_a_note(tmp_path, above, encoding):
    (tmp_path / "config.json").write_text(above + CONFIG, encoding=encoding)
    figure = read(tmp_path)
    assert figure.bytes_per_token == 1024
    assert (Mentions("config.json", "BOM") in figure.notes) == (encoding != "utf-8")


@pytest.mark.parametrize(
    "content", [None, b"", b"{", b"[1]", b"null", pytest.param(b"[" * 100_000, id="deep"), b"\xff\xfe\x00"]
)
def test_files_that_are_no_configuration(tmp_path, content):
    if content is not None:
        (tmp_path / "config.json").write_bytes(content)
    with pytest.raises(WorkloadError) as error:
        read(tmp_path)
    assert error.value.stable_code == ("sizing.unreadable" if content is None else "sizing.config")
