"""What plugins import: the modules that docs/plugin*.md name, by what can be had from each of them."""

import dis
import enum
import importlib
import inspect
import typing
from typing import Any

from pydantic import BaseModel

from tests.compat.words import MODULES, hints, parameters, plain, type_words


def python_api() -> dict[str, Any]:
    """Every public name that a module gives, also those that it has from elsewhere in kvtierd."""
    found = {}
    for name in (*MODULES, "kvtierd.plugin_api"):
        module = importlib.import_module(name)
        things = {n: getattr(module, n) for n in dir(module) if not n.startswith("_")}
        found[name] = {n: _described(one) for n, one in things.items() if one is not None and _is_ours(one)}
    return found


def _home(thing: Any) -> str | None:
    """The module that defines it; ``None`` for a constant and for another name of a type, which do not say."""
    return None if typing.get_origin(thing) else getattr(thing, "__module__", None)


def _is_ours(thing: Any) -> bool:
    if inspect.ismodule(thing) or isinstance(thing, typing.TypeVar) or thing is typing.TYPE_CHECKING:
        return False
    return (_home(thing) or "kvtierd").split(".")[0] in {"kvtierd", "pluggy"}


def _described(thing: Any) -> Any:
    if not inspect.isclass(thing):
        if inspect.isroutine(thing):
            return _function(thing)
        return {"type": sorted(type_words(thing if typing.get_origin(thing) else type(thing)))}
    if issubclass(thing, enum.Enum):
        return {"members": {member.name: {"value": plain(member.value)} for member in thing}}
    if issubclass(thing, BaseModel):
        thing.model_rebuild()  # a model that is built at its first use has no signature of its own before
    kinds = hints(thing)
    made = {**hints(thing.__init__), **kinds}
    attributes, methods = {n: sorted(type_words(k)) for n, k in kinds.items() if n[0] != "_"}, {}
    for home in (c for c in thing.__mro__ if _is_ours(c)):
        if inspect.isfunction(home.__init__):
            set_there = {i.argval for i in dis.get_instructions(home.__init__) if i.opname == "STORE_ATTR"}
            attributes |= {n: [] for n in set_there - attributes.keys() if n[0] != "_"}
        for name in (n for n in vars(home) if n[0] != "_" and n not in kinds):
            member = inspect.getattr_static(thing, name)
            if isinstance(member, property):
                attributes[name] = sorted(type_words(hints(member.fget).get("return", Any)))
            elif inspect.isroutine(getattr(thing, name)):
                methods[name] = _function(getattr(thing, name))
    return {"parameters": parameters(thing, made), "attributes": attributes, "methods": methods}


def _function(call: Any) -> dict[str, Any]:
    returns = sorted(type_words(hints(call).get("return", Any)))
    return {"parameters": parameters(call), "returns": returns, "async": inspect.iscoroutinefunction(call)}
