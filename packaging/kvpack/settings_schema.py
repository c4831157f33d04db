"""Extracts tables and settings from the settings model, for the man page and the default settings file."""

import dataclasses
import types
import typing
from typing import Any, Literal, NamedTuple

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from kvtierd.quantities import format_size, parse_duration, parse_size
from kvtierd.settings import Settings
from kvtierd.settings.toml_text import format_toml_value


@dataclasses.dataclass(frozen=True, slots=True)
class SettingDoc:
    """One setting's documentation: the type in words, and the default (``None``: none) and examples as TOML."""

    name: str
    kind: str
    default: str | None
    required: bool
    description: str
    examples: tuple[str, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class SettingsTableDoc:
    """One table of the settings file: the TOML header, the purpose, and the settings."""

    header: str
    description: str
    keys: tuple[SettingDoc, ...]
    has_effect_when_empty: bool = False  # the header alone, without keys, is not the same as no header

    @property
    def is_repeatable(self) -> bool:
        """Whether the table may appear in the file several times."""
        return self.header.startswith("[[")


def describe_tables() -> tuple[SettingsTableDoc, ...]:
    """Returns all tables of the settings in the model's order, each nested table after its parent."""
    found: list[SettingsTableDoc] = []
    for name, field in Settings.model_fields.items():
        assert _find_table_model(field.annotation).model is not None, f"[{name}] is not a table"
        found += _describe_table_tree(name, field)
    return tuple(found)


def _describe_table_tree(path: str, field: FieldInfo) -> list[SettingsTableDoc]:
    """Returns the table of this field followed by the nested tables; an empty list if the field is no table."""
    model, repeated, optional = _find_table_model(field.annotation)
    if model is None:
        return []
    header = f"[[{path}]]" if repeated else f"[{path}]"
    text = " ".join((model.__doc__ or "").split()).split(": ", 1)[-1]
    keys = tuple(
        _describe_setting(name, inner)
        for name, inner in model.model_fields.items()
        if _find_table_model(inner.annotation).model is None
    )
    found = [SettingsTableDoc(header, text, keys, has_effect_when_empty=repeated or optional)]
    for name, inner in model.model_fields.items():
        found += _describe_table_tree(f"{path}.{name}", inner)
    return found


def _describe_setting(name: str, field: FieldInfo) -> SettingDoc:
    """Returns the setting's documentation. Raises ``AssertionError`` if the field has no description."""
    assert field.description, f"{name} has no description"
    default = None if field.is_required() else field.get_default(call_default_factory=True)
    size = _has_validator(field, parse_size)
    duration = _has_validator(field, parse_duration)
    return SettingDoc(
        name=name,
        kind=_describe_field_type(field, size=size, duration=duration),
        default=None if default is None else _format_default(default, size=size, duration=duration),
        required=field.is_required(),
        description=field.description,
        examples=tuple(format_toml_value(e) for e in field.examples or ()),
    )


def _format_default(value: Any, *, size: bool, duration: bool) -> str:
    """Formats a default as TOML on one line, a size or duration as text with a unit."""
    if size and isinstance(value, int):
        value = format_size(value).replace(" ", "")
    elif duration and isinstance(value, float):
        value = f"{value:g}s"
    return format_toml_value(value)


def _has_validator(field: FieldInfo, function: object) -> bool:
    """Returns whether this function, such as the parser of sizes or durations, validates the field."""
    if any(getattr(part, "func", None) is function for part in field.metadata):
        return True
    return any(
        getattr(part, "func", None) is function
        for each in _union_members(field.annotation)
        for part in getattr(each, "__metadata__", ())
    )


def _union_members(annotation: Any) -> tuple[Any, ...]:
    if typing.get_origin(annotation) in {typing.Union, types.UnionType}:
        return typing.get_args(annotation)
    return (annotation,)


class _TableModel(NamedTuple):
    """The model of a table, whether there can be several, and whether there can be none."""

    model: type[BaseModel] | None = None
    repeated: bool = False
    optional: bool = False


def _find_table_model(annotation: Any) -> _TableModel:
    """Returns the model that the annotation names, alone or in a tuple or union; else ``model`` is ``None``."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return _TableModel(annotation)
    if typing.get_origin(annotation) is tuple:
        inner = typing.get_args(annotation)[0]
        if isinstance(inner, type) and issubclass(inner, BaseModel):
            return _TableModel(inner, repeated=True)
    for each in _union_members(annotation):
        if each is not annotation and isinstance(each, type) and issubclass(each, BaseModel):
            return _TableModel(each, optional=True)
    return _TableModel()


def _describe_field_type(field: FieldInfo, *, size: bool, duration: bool) -> str:
    if size:
        return "size"
    if duration:
        return "duration"
    parts = [
        _describe_annotation(each) for each in _union_members(field.annotation) if each is not type(None)
    ]
    return _with_range(" or ".join(parts), field.metadata)


def _with_range(text: str, metadata: list[Any]) -> str:
    """Appends "from A to B" only if the metadata has both inclusive limits, ``ge`` and ``le``."""
    limits = {name: getattr(part, name) for part in metadata for name in ("ge", "le") if hasattr(part, name)}
    return f"{text} from {limits['ge']} to {limits['le']}" if {"ge", "le"} <= limits.keys() else text


def _describe_annotation(annotation: Any) -> str:
    origin = typing.get_origin(annotation)
    if origin is typing.Annotated:
        base, *metadata = typing.get_args(annotation)
        for part in metadata:
            if isinstance(part, FieldInfo):
                metadata += part.metadata
        return _with_range(_describe_annotation(base), metadata)
    if origin is Literal:
        return " | ".join(f'"{value}"' for value in typing.get_args(annotation))
    if origin is tuple:
        return f"list of {_pluralize_type_name(_describe_annotation(typing.get_args(annotation)[0]))}"
    if origin is dict:
        return "table"
    return {bool: "true or false", int: "number", float: "number", str: "text"}[annotation]


def _pluralize_type_name(kind: str) -> str:
    if kind.startswith("list of "):
        return "such lists"
    return kind.replace("text", "texts").replace("number", "numbers", 1)
