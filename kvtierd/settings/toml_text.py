"""Writes settings as TOML, in the layout of the manual's examples. Pure."""

import re
from collections.abc import Mapping
from typing import Any, Final

import tomli_w

from kvtierd.errors import SettingsError

MAX_LINE_CHARS: Final = 100

# tomli_w gives each item of a list a line. It escapes the line breaks in texts, so no text can match.
_LIST_ENTRY: Final = re.compile(r"^\S.*\[\n(?: .*\n)+\]$", re.MULTILINE)


def format_settings_toml(settings: Mapping[str, Any]) -> str:
    """Returns the text of a settings file with these tables. Empty tables and keys set to null are left out."""
    tables = {name: _without_empty_tables(_without_nulls(value)) for name, value in settings.items() if value}
    # Only invalid settings have anything else under this key.
    has_engines = isinstance(tables.get("engine"), list) and all(
        isinstance(e, dict) for e in tables["engine"]
    )
    engines = tables.pop("engine") if has_engines else []
    blocks = [tomli_w.dumps(tables)] if tables else []
    # One by one, since tomli_w writes a list of short tables inline, and no [[engine]] can be added to that.
    for engine in engines:
        block = tomli_w.dumps({"engine": _without_empty_tables(engine)})
        blocks.append("[[engine]]\n" + block.removeprefix("[engine]\n"))
    text = _LIST_ENTRY.sub(lambda entry: _on_one_line_if_short(entry[0]), "\n".join(blocks))
    # Imported texts may be another user's, and must not hide anything from the reader.
    return "".join(c if c.isprintable() or c == "\n" else f"\\U{ord(c):08x}" for c in text)


def format_toml_value(value: object) -> str:
    """Returns a value as TOML on one line."""
    # Within two lists, a table too is written inline.
    entry = _on_one_line(tomli_w.dumps({"value": [[value]]}))
    return entry.removeprefix("value = [[").removesuffix("]]\n")


def _without_nulls(value: Any) -> Any:
    """Returns a copy without the keys that imported JSON sets to null. Raises ``SettingsError`` for one in a list."""
    if value is None:
        raise SettingsError(
            "a list has a null, which TOML cannot express", hint="remove it, and import again"
        )
    if isinstance(value, Mapping):
        return {key: _without_nulls(inner) for key, inner in value.items() if inner is not None}
    return [_without_nulls(item) for item in value] if isinstance(value, list | tuple) else value


def _without_empty_tables(value: Any) -> Any:
    return {key: inner for key, inner in value.items() if inner != {}} if isinstance(value, dict) else value


def _on_one_line_if_short(entry: str) -> str:
    line = _on_one_line(entry)
    return line if len(line) <= MAX_LINE_CHARS else entry


def _on_one_line(entry: str) -> str:
    entry = re.sub(r"\[\n *", "[", entry)
    entry = re.sub(r",\n *\]", "]", entry)
    return re.sub(r",\n *", ", ", entry)
