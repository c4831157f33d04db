"""Records the defaults and aliases of transformers' configuration classes, for sizing by config.json.

    make model-classes

Writes kvtierd/data/model_classes.json, and tests/fixtures/models/resolved.json: what each class makes of a config.json
that has nothing but its model_type, and the size that vLLM gives its recurrent state. The unit tests compare with that.
Runs with the Python of an engine.
"""

from __future__ import annotations

import dataclasses
import json
import math
import re
import runpy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import transformers
from vllm.config import CacheConfig
from vllm.model_executor.models import ModelRegistry
from vllm.model_executor.models.config import NemotronHForCausalLMConfig

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "kvtierd/models"
MODELS = runpy.run_path(str(PACKAGE / "kinds.py"))
SIZING_FILES = [PACKAGE / name for name in ("kinds.py", "config.py", "layers.py")]
# A field is recorded if the sizing code names it.
FIELDS = {name for file in SIZING_FILES for name in re.findall(r'"(\w+)"', file.read_text())}


def declared(cls: Any) -> dict[str, Any]:
    """Defaults as declared, since those of an instance include values derived from other defaults."""
    aliases = {alias: name for alias, name in cls.attribute_map.items() if {alias, name} & FIELDS}
    defaults = {
        field.name: field.default
        for field in dataclasses.fields(cls)
        if field.name in {*FIELDS, *aliases.values()}
        and field.default
        and isinstance(field.default, int | str)
    }
    return {"defaults": defaults, "aliases": aliases}


def resolved(config: Any) -> dict[str, Any]:
    layer = config.per_layer_config[0] if getattr(config, "is_heterogeneous", False) else config
    names = ("num_hidden_layers", "num_attention_heads", "num_key_value_heads", "hidden_size", "head_dim")
    letters = "".join(kind[0] for kind in getattr(config, "layer_types", None) or [])
    return {name: getattr(layer, name, None) for name in names} | {"layer_type_initials": letters}


def state_bytes(config: Any) -> int | None:
    """One layer's state on two cards; None if vLLM has no such class or cannot load it on a CPU."""
    architecture = type(config).__name__.removesuffix("Config").removesuffix("Text") + "ForCausalLM"
    engine = SimpleNamespace(
        model_config=SimpleNamespace(hf_config=config, hf_text_config=config, dtype=torch.bfloat16),
        parallel_config=SimpleNamespace(tensor_parallel_size=2),
        cache_config=CacheConfig(),
        speculative_config=None,
        num_speculative_tokens=0,
    )
    if config.model_type == "nemotron_h":
        NemotronHForCausalLMConfig.verify_and_update_config(engine)
    if config.model_type == "kimi_linear":  # vLLM reads the published spelling only
        config.linear_attn_config = {
            "num_heads": config.linear_num_heads,
            "head_dim": config.linear_head_dim,
            "short_conv_kernel_size": config.linear_conv_kernel_dim,
        }
    if config.model_type == "lfm2":
        config.conv_dim = config.hidden_size
    try:
        cls = ModelRegistry.models[architecture].load_model_cls()
        shapes, dtypes = (
            cls.get_mamba_state_shape_from_config(engine),
            cls.get_mamba_state_dtype_from_config(engine),
        )
    except (KeyError, ImportError, AttributeError) as error:
        print(f"no state of {architecture}: {error!r}")
        return None
    return 2 * sum(math.prod(shape) * dtype.itemsize for shape, dtype in zip(shapes, dtypes, strict=True))


def write(path: str, rows: dict[str, Any]) -> None:
    lines = ",\n".join(
        f"{json.dumps(name)}: {json.dumps(rows[name], sort_keys=True)}" for name in sorted(rows)
    )
    (ROOT / path).write_text(
        f'{{"transformers": "{transformers.__version__}", "classes": {{\n{lines}\n}}}}\n'
    )


def main() -> None:
    transformers.logging.set_verbosity_error()
    classes, instances = {}, {}
    for key in transformers.CONFIG_MAPPING.keys():
        cls, name = transformers.CONFIG_MAPPING[key], key
        if set(cls.sub_configs) & set(MODELS["NESTED_CONFIG_KEYS"]):
            try:
                text_type = cls().get_text_config().model_type
            except Exception as error:  # some have no default text model, or need other packages
                print(f"left out {name}: {type(error).__name__}")
                continue
            if text_type in MODELS["KINDS"]:
                classes[name] = {"text_model": text_type}
                cls, name = type(cls().get_text_config()), text_type
        if name in MODELS["KINDS"]:
            classes[name], instances[name] = declared(cls), resolved(cls())
            if MODELS["KINDS"][name].state:
                instances[name]["state_bytes"] = state_bytes(cls())
    write("kvtierd/data/model_classes.json", classes)
    write("tests/fixtures/models/resolved.json", instances)
    print("without a class:", *sorted(set(MODELS["KINDS"]) - set(classes)))


if __name__ == "__main__":
    main()
