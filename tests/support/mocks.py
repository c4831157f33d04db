"""Mocks that have only the names of their class, so that a test notices a rename."""

import ast
import functools
import inspect
import sys
import types
from typing import Any, Union, cast, get_args, get_origin
from unittest import mock


def mock_of[T](cls: type[T], /, **attributes: Any) -> T:
    """A mock of an instance of ``cls`` that raises AttributeError for any name that the class lacks.

    Its attributes and the results of its methods are made on first use. They are as strict where the source
    tells that they are of one of kvtierd's classes, and plain mocks otherwise.
    """
    instance = _InstanceMock(spec_set=[*dir(cls), *_declared(cls)], name=cls.__name__)
    instance.__class__ = cls
    instance.configure_mock(**attributes)
    return cast("T", instance)


class _InstanceMock(mock.NonCallableMock):
    def _get_child_mock(self, /, **options: Any) -> Any:
        cls, name = self.__class__, options.get("name", "")
        child_class = _own_class(*_declared(cls)[name]) if name in _declared(cls) else None
        member = getattr(cls, name, None)
        if not callable(member):
            return mock_of(child_class) if child_class else mock.Mock(**options)
        kind = mock.AsyncMock if inspect.iscoroutinefunction(member) else mock.Mock
        return kind(return_value=mock_of(child_class) if child_class else mock.DEFAULT, **options)


@functools.cache
def _declared(cls: type) -> dict[str, tuple[ast.expr | None, str]]:
    """Each field, method and instance attribute, with the expression for its type and the module of that."""
    found: dict[str, tuple[ast.expr | None, str]] = {}
    for base in filter(_is_own, reversed(cls.__mro__)):
        hints: dict[str, ast.expr | None] = {}
        for node in ast.parse(inspect.getsource(base)).body[0].body:
            match node:
                case ast.AnnAssign(target=ast.Name(id=name)):
                    hints[name] = node.annotation
                case ast.FunctionDef() | ast.AsyncFunctionDef():
                    hints = _assigned_to_self(node) | hints
                    hints[node.name] = hints.get(node.name) or node.returns
        found |= {name: (hint, base.__module__) for name, hint in hints.items()}
    return found


def _assigned_to_self(method: ast.FunctionDef | ast.AsyncFunctionDef) -> dict[str, ast.expr | None]:
    parameters = {each.arg: each.annotation for each in method.args.args + method.args.kwonlyargs}
    hints: dict[ast.expr, ast.expr | None] = {}
    assigned: dict[str, ast.expr | None] = {}
    for node in ast.walk(method):  # yields an assignment before its targets
        match node:
            case ast.AnnAssign():
                hints[node.target] = node.annotation
            case ast.Assign(value=ast.Name(id=parameter)):
                hints |= dict.fromkeys(node.targets, parameters.get(parameter))
            case ast.Assign(value=ast.Call(func=ast.Name() as constructor)):
                hints |= dict.fromkeys(node.targets, constructor)
            case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                assigned.setdefault(node.attr, hints.get(node))
    return assigned


def _own_class(hint: ast.expr | None, module: str) -> type | None:
    """The class ``X`` of a hint ``X`` or ``X | None``, if it is one of ours."""
    try:
        value = hint and eval(ast.unparse(hint), vars(sys.modules[module]))
    except NameError:  # a local name, or one imported only for the type checker
        return None
    choices = get_args(value) if get_origin(value) in (Union, types.UnionType) else (value,)
    classes = [each for each in choices if each is not types.NoneType]
    return classes[0] if len(classes) == 1 and _is_own(classes[0]) else None


def _is_own(cls: object) -> bool:
    """Generated protobuf classes do not count: they have no source."""
    module = cls.__module__ if isinstance(cls, type) else ""
    return module.startswith("kvtierd") and not module.endswith("_pb2")
