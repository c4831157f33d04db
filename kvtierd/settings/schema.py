"""Looks up keys in the settings model."""

import types
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from kvtierd.settings.locate import Path as KeyPath
from kvtierd.settings.model import Settings


def type_at(path: KeyPath) -> type:
    """Returns a setting's type: ``dict``, ``list``, ``str``, ``int``, ``float`` or ``bool``.

    It is ``object`` for an unknown key or a free value.

    The index of a list of tables may be left out, as in a table header.
    """
    annotation: Any = Settings
    for part in path:
        if get_origin(annotation) is tuple:
            annotation = _unwrap_annotation(get_args(annotation)[0])
            if isinstance(part, int):
                continue
        if get_origin(annotation) is dict:
            annotation = _unwrap_annotation(get_args(annotation)[1])
        elif part in getattr(annotation, "model_fields", {}):
            annotation = _unwrap_annotation(annotation.model_fields[part].annotation)
        else:
            return object
    if get_origin(annotation) is dict or hasattr(annotation, "model_fields"):
        return dict
    if get_origin(annotation) is tuple:
        return list
    return object if annotation is Any else annotation


def _unwrap_annotation(annotation: Any) -> Any:
    """Returns the type within ``Annotated`` or ``Literal``, or that of a union's last member other than ``None``."""
    origin = get_origin(annotation)
    members = get_args(annotation)
    if origin in {Union, types.UnionType}:
        return _unwrap_annotation([member for member in members if member is not types.NoneType][-1])
    if origin is Annotated:
        return _unwrap_annotation(members[0])
    return type(members[0]) if origin is Literal else annotation


def model_of(field: FieldInfo) -> type[BaseModel] | None:
    """Returns the model of a table, or of the tables in a list; ``None`` for any other field."""
    annotation = field.annotation
    candidates = [annotation, *getattr(annotation, "__args__", ())]
    for candidate in candidates:
        if isinstance(candidate, type) and issubclass(candidate, BaseModel):
            return candidate
    return None


def field_at(path: KeyPath) -> tuple[FieldInfo | None, type[BaseModel] | None]:
    """Returns the field at a path and the model that should have the path's last key; ``None`` where unknown."""
    model: type[BaseModel] | None = Settings
    parent: type[BaseModel] | None = Settings
    field: FieldInfo | None = None
    for part in path:
        if isinstance(part, int):
            continue
        parent = model
        field = model.model_fields.get(part) if model else None
        model = model_of(field) if field else None
    return field, parent
