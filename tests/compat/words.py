"""Types, defaults and signatures of Python names as plain words that do not depend on where a name is defined."""

import annotationlib
import builtins
import collections.abc
import contextlib
import enum
import functools
import importlib
import inspect
import itertools
import types
import typing
from pathlib import Path
from typing import Any
from unittest import mock

MODULES = (
    "kvtierd.hookspecs",
    "kvtierd.drivers",
    "kvtierd.plan.engine",
    "kvtierd.plan.engine_start",
    "kvtierd.plan.gateway",
    "kvtierd.plan.model",
    "kvtierd.plan.inventory",
    "kvtierd.mmc_conf.model",
    "kvtierd.checks",
    "kvtierd.testing",
)
"""What plugins import from: the modules that docs/plugin*.md name."""


def type_words(kind: Any) -> set[str]:
    """What a value may be, a word for each member of a union: a wider type has all the words of a narrower one."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Annotated:
        return type_words(arguments[0])
    if origin in {typing.Union, types.UnionType}:
        return set().union(*(type_words(member) for member in arguments))
    if origin is typing.Literal:
        return {repr(value) for value in arguments}
    if isinstance(kind, list):  # the parameters of a Callable
        return {f"({', '.join(one)})" for one in _combined(kind)}
    if origin is not None:
        return {f"{_names(origin)[0]}[{', '.join(one)}]" for one in _combined(arguments)}
    return {"float", "int"} if kind is float else set(_names(kind))


def _combined(kinds: Any) -> Any:
    return itertools.product(*(sorted(type_words(kind)) for kind in kinds))


def _names(kind: Any) -> list[str]:
    """All names that a plugin can call a type by. kvtierd's own types that it cannot import have none to keep."""
    if kind is types.NoneType or isinstance(kind, typing.TypeVar):
        return ["None" if kind is types.NoneType else "Any"]
    if known := _importable()[0].get(kind):
        return sorted(known)
    inner = str(getattr(kind, "__module__", "")).split(".")[0] == "kvtierd"
    return ["(inner type)" if inner else "..." if kind is Ellipsis else getattr(kind, "__name__", str(kind))]


@functools.cache
def _importable() -> tuple[dict[Any, set[str]], dict[str, Any]]:
    """The classes that plugins can import: their names, and by name."""
    names: dict[Any, set[str]] = {}
    classes = {}
    for module in map(importlib.import_module, MODULES):
        for name in dir(module):
            thing = getattr(module, name)
            if inspect.isclass(thing) and thing.__module__.startswith("kvtierd"):
                names.setdefault(thing, set()).add(name)
                classes[name] = thing
    return names, classes


def hints(thing: Any) -> dict[str, Any]:
    """Its annotations, also where a name is imported for type checkers only."""
    with contextlib.ExitStack() as patches:
        while True:
            try:
                return typing.get_type_hints(thing, include_extras=True)
            except NameError as error:
                inner = type(error.name, (), {"__module__": "kvtierd"})
                found = _importable()[1].get(error.name, inner)
                patches.enter_context(mock.patch.object(builtins, error.name, found, create=True))


def plain(value: Any) -> Any:
    """A default as JSON; ``"(made)"`` for what is made anew or has no JSON form."""
    if isinstance(value, enum.Enum):
        return plain(value.value)
    if isinstance(value, Path):
        return str(value)
    if isinstance(value, collections.abc.Set):
        return sorted(map(plain, value), key=str)
    if type(value) in {list, tuple}:
        return [plain(one) for one in value]
    return value if value is None or isinstance(value, str | int | float) else "(made)"


def parameters(call: Any, known: dict[str, Any] | None = None) -> dict[str, Any]:
    """How it is called: each parameter's type and default, and whether it can be given by name and by place."""
    kinds = hints(call) if known is None else known
    found: dict[str, Any] = {}
    try:
        signature = inspect.signature(call, annotation_format=annotationlib.Format.STRING)
    except ValueError:  # an exception without an __init__ of its own
        return found
    for place, one in enumerate(signature.parameters.values()):
        if one.name == "self":
            continue
        many = one.kind in {one.VAR_POSITIONAL, one.VAR_KEYWORD}
        needed = one.default is one.empty and not many
        found[one.name] = {
            "type": sorted(type_words(kinds.get(one.name, Any))),
            "required": needed,
            "default": None if needed or many else plain(one.default),
            "given": _ways(one, place),
        }
    return found


def _ways(one: inspect.Parameter, place: int) -> list[str]:
    if one.kind is one.VAR_POSITIONAL:
        return ["any places"]
    if one.kind is one.VAR_KEYWORD:
        return ["any names"]
    by_place = [] if one.kind is one.KEYWORD_ONLY else [f"place {place}"]
    return [*([] if one.kind is one.POSITIONAL_ONLY else ["by name"]), *by_place]
