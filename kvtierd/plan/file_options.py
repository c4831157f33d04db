"""Finds the options that change KV in the text of an engine's YAML file of options."""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from typing import Any

MAX_PARSED_CHARS = 65_536


def kv_options_in(text: str, names: Collection[str]) -> dict[str, Any]:
    """The options that are among ``names``, abbreviate one, or are a key within one. NAME.KEY is a key of a table.

    A file that is not understood counts whole, since any part of it may change KV.
    """
    options = _parsed(text)
    if options is None:
        return {"": text}
    flat: dict[str, Any] = {}
    for written, value in options.items():
        option, dot, key = written.partition(".")
        name = option.replace("_", "-") + dot + key
        if isinstance(value, dict):
            flat |= {f"{name}.{inner}": item for inner, item in value.items()}
        elif value != "auto":
            flat[name] = value
    return {name: value for name, value in flat.items() if any(_means(name, full) for full in names)}


def paths_in(options: dict[str, Any]) -> list[str]:
    """The absolute paths in the values, such as those of adapters: PATH, NAME=PATH, or a text in JSON."""
    return re.findall(r'["=](/[^"\\]+)', json.dumps(options, sort_keys=True, ensure_ascii=False))


def _means(written: str, full: str) -> bool:
    written_option, _, written_key = written.partition(".")
    option, _, key = full.partition(".")
    is_other_key = bool(key and written_key) and key != written_key
    return option.startswith(written_option) and not is_other_key


def _parsed(text: str) -> dict[str, Any] | None:
    import yaml  # late, since few engines have such a file

    if len(text) > MAX_PARSED_CHARS:
        return None
    try:
        # Aliases can make a small file expand without bound.
        if any(isinstance(event, yaml.AliasEvent) for event in yaml.parse(text, yaml.BaseLoader)):
            return None
        options = yaml.load(text, yaml.BaseLoader) or {}  # noqa: S506 - it makes only texts, lists and tables
    except (yaml.YAMLError, RecursionError):
        return None
    return options if isinstance(options, dict) else None
