"""Writes settings as TOML. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

_OWN_TABLES = frozenset({"args", "env", "kv-transfer", "conf", "local_conf"})


def toml_text(settings: Mapping[str, Any]) -> str:
    """The text of a settings file with these tables."""
    blocks: list[str] = []
    for name, value in settings.items():
        if isinstance(value, list):
            for table in value:
                blocks += _blocks(f"[[{name}]]", name, table)
        elif value:
            blocks += _blocks(f"[{name}]", name, value)
    return "\n".join(blocks)


def _blocks(header: str, path: str, table: Mapping[str, Any]) -> Iterator[str]:
    below = {key: value for key, value in table.items() if key in _OWN_TABLES and isinstance(value, dict)}
    yield "".join(
        f"{line}\n" for line in (header, *(_entry(k, v) for k, v in table.items() if k not in below))
    )
    for key, value in below.items():
        if value:
            yield from _blocks(f"[{path}.{key}]", f"{path}.{key}", value)


def _entry(key: str, value: Any) -> str:
    return f"{key if re.fullmatch(r'[A-Za-z0-9_-]+', key) else _value(key)} = {_value(value)}"


def _value(value: Any) -> str:
    if isinstance(value, Mapping):
        return f"{{ {', '.join(_entry(key, item) for key, item in value.items())} }}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_value, value))}]"
    # JSON's texts, numbers and truth values are TOML's too.
    text = json.dumps(value, ensure_ascii=False)
    return "".join(c if c.isprintable() else f"\\U{ord(c):08x}" for c in text)
