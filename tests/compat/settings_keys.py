"""The keys of the settings: types, rules, and the values in force where a key is left out.

A key with several names (pydantic's ``AliasChoices``) counts under each.
"""

import typing
from collections.abc import Iterator
from typing import Any

from pydantic import AliasChoices, BaseModel

from kvtierd.settings import Settings

LEAST = {"pool": {"dram": "1GiB"}}
RULES = {
    "minimum": "min", "exclusiveMinimum": "min", "maximum": "max", "exclusiveMaximum": "max",
    "minLength": "min_length", "maxLength": "max_length", "minItems": "min_items", "maxItems": "max_items",
    "pattern": "pattern",
}  # fmt: skip


def settings_keys(settings: type[BaseModel] = Settings, least: Any = LEAST) -> dict[str, Any]:
    """Section by section; the keys of a table stand under it."""
    schema = settings.model_json_schema(by_alias=False)
    in_force = settings.model_validate(least).model_dump(mode="json")
    return _keys(schema, schema.get("$defs", {}) | {"names": dict(_names(settings))}, in_force)


def _names(kind: Any) -> Iterator[tuple[tuple[str, str], list[str]]]:
    """What a file may call each field that has not only its own name, by model and field."""
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        for name, field in kind.model_fields.items():
            if isinstance(field.validation_alias, AliasChoices):
                yield (kind.__name__, name), [str(one) for one in field.validation_alias.choices]
            yield from _names(field.annotation)
    for one in typing.get_args(kind):
        yield from _names(one)


def _keys(table: Any, definitions: Any, in_force: Any) -> dict[str, Any]:
    found = {}
    for name, key in table.get("properties", {}).items():
        value = in_force.get(name) if isinstance(in_force, dict) else key.get("default")
        entry: dict[str, Any] = {"type": set(), "keys": {}, "required": name in table.get("required", ())}
        _read(key, definitions, value, entry)
        entry["type"] = sorted(entry["type"])
        if not entry["keys"] and not entry["required"]:
            entry["default"] = value
        found |= dict.fromkeys(definitions["names"].get((table.get("title"), name), [name]), entry)
    return found


def _read(form: Any, definitions: Any, value: Any, entry: dict[str, Any], before: str = "") -> None:
    """Adds to the entry what a key may hold in this form."""
    if "$ref" in form:
        _read(definitions[form["$ref"].rpartition("/")[2]], definitions, value, entry, before)
    elif several := form.get("anyOf") or form.get("oneOf") or form.get("allOf"):
        for one in several:
            _read(one, definitions, value, entry, before)
    elif "enum" in form or "const" in form:
        entry["type"] |= {f"{before}{word!r}" for word in form.get("enum", [form.get("const")])}
    elif form.get("type") == "array":
        _read(form.get("items", {}), definitions, None, entry, f"{before}list of ")
    else:
        words = {"number", "integer"} if form.get("type") == "number" else {form.get("type", "any")}
        entry["type"] |= {before + word for word in words}
        entry["keys"] |= _keys(form, definitions, value)
    entry |= {ours: form[theirs] for theirs, ours in RULES.items() if theirs in form}
