"""Writes settings as TOML. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

_SUB_TABLES = frozenset({"args", "env", "kv-transfer", "conf", "local_conf"})


def format_settings_toml(settings: Mapping[str, Any]) -> str:
    """Returns the text of a settings file with these tables. Empty tables are left out."""
    # Only invalid settings have values outside tables.
    loose = {name: value for name, value in settings.items() if value and not _holds_tables(value)}
    blocks = [f"{_format_entry(name, value)}\n" for name, value in loose.items()]
    for name, value in settings.items():
        if name in loose:
            continue
        if isinstance(value, list):
            for table in value:
                blocks += _format_table(f"[[{name}]]", name, table)
        elif value:
            blocks += _format_table(f"[{name}]", name, value)
    return "\n".join(blocks)


def _holds_tables(value: Any) -> bool:
    """Returns whether the value is a table or a list of tables."""
    return all(isinstance(item, Mapping) for item in (value if isinstance(value, list) else [value]))


def _format_table(header: str, path: str, table: Mapping[str, Any]) -> Iterator[str]:
    """Yields the text of the table, and then that of each non-empty sub-table such as ``args`` or ``env``."""
    below = {key: value for key, value in table.items() if key in _SUB_TABLES and isinstance(value, dict)}
    yield "".join(
        f"{line}\n" for line in (header, *(_format_entry(k, v) for k, v in table.items() if k not in below))
    )
    for key, value in below.items():
        if value:
            yield from _format_table(f"[{path}.{key}]", f"{path}.{key}", value)


def _format_entry(key: str, value: Any) -> str:
    return f"{key if re.fullmatch(r'[A-Za-z0-9_-]+', key) else _format_value(key)} = {_format_value(value)}"


def _format_value(value: Any) -> str:
    if isinstance(value, Mapping):
        return f"{{ {', '.join(_format_entry(key, item) for key, item in value.items())} }}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format_value, value))}]"
    # JSON's texts, numbers and truth values are TOML's too.
    text = json.dumps(value, ensure_ascii=False)
    return "".join(c if c.isprintable() else f"\\U{ord(c):08x}" for c in text)
