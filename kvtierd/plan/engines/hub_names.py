"""Writes the plan's one note on weights that are given by a name, whose files kvtierd cannot read."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from kvtierd.settings import EngineSettings

_HUB_NAME: Final = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)


def describe_named_weights(engine: EngineSettings, name: str, costs: list[str]) -> str:
    """Returns the note: what the name costs the engine, and how to turn it into a directory."""
    return (
        f"engine {engine.name}: {name!r} is only a name, so kvtierd cannot read its files: {'; '.join(costs)}."
        f" {_advise_directory(engine, name)}"
    )


def uses_modelscope(env: Mapping[str, str]) -> bool:
    """Returns whether an engine with these variables takes names from ModelScope instead of Hugging Face."""
    return any(
        variable.endswith("_USE_MODELSCOPE") and value.lower() in {"1", "true"}
        for variable, value in env.items()
    )


def _advise_directory(engine: EngineSettings, name: str) -> str:
    if name != engine.model or not _HUB_NAME.fullmatch(name):
        return "Write an absolute path, or weights_id"
    if uses_modelscope(engine.env):
        download = f"Run modelscope download --model {name} --local_dir DIR, and write that absolute path"
    elif engine.runner == "docker":  # the hub's cache has links that lead out of the mounted directory
        download = f"Run hf download {name} --local-dir DIR, and write that absolute path"
    else:
        download = f"Run hf download {name}, and write the directory that it prints"
    has_served_name = any(key.replace("_", "-") == "served-model-name" for key in engine.args)
    keep_name = "" if has_served_name else f'; args.served-model-name = "{name}" keeps the name for clients'
    return f"{download} as model{keep_name}"
