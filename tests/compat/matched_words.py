"""Words that scripts and other programs match: error codes, environment variables, entry points, pytest's options."""

import ast
import importlib.metadata
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import kvtierd

VARIABLE = re.compile(r"KVTIERD_[A-Z0-9_]+")
TOLD_BY = re.compile(r"\bcode ?=|reraise_file_errors|KVTIERD_")


def codes_and_variables() -> dict[str, Any]:
    """From the source text of the whole package: each code with the exit codes of the errors that carry it."""
    codes: dict[str, set[int]] = {}
    variables: set[str] = set()
    exits: dict[str, int] = {}  # by the error's class
    given: list[tuple[str, Any]] = []
    constants: dict[str, set[str]] = {}
    for node in _nodes():
        if isinstance(node, ast.ClassDef) and node.name.endswith("Error"):
            own = {name: one.value.value for one in node.body for name in _constant_names(one)}
            exits[node.name] = own.get("exit_code", 1)
            codes.setdefault(own.get("code", ""), set()).add(exits[node.name])
        elif isinstance(node, ast.Call):
            name = getattr(node.func, "attr", getattr(node.func, "id", ""))
            given += [(name, one.value) for one in node.keywords if one.arg == "code"]
            if name == "reraise_file_errors":
                given += [(ast.unparse(node.args[0]), one) for one in node.args[1:2]]
        elif isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, ast.Constant):
            for name in filter(str.isupper, _constant_names(node)):
                constants.setdefault(name, set()).add(str(node.value.value))
        elif isinstance(node, ast.AnnAssign) and isinstance(
            node.value, ast.Dict
        ):  # a table, perhaps of codes
            for entry in node.value.values:
                constants.setdefault(ast.unparse(node.target), set()).update(_texts(entry, {}))
        elif (
            isinstance(node, ast.Constant) and isinstance(node.value, str) and VARIABLE.fullmatch(node.value)
        ):
            variables.add(node.value)
    for name, value in given:
        for code in _texts(value, constants):
            codes.setdefault(code, set()).update({exits[name]} if name in exits else ())
    codes.pop("", None)
    return {"codes": {code: sorted(found) for code, found in codes.items()}, "environment": sorted(variables)}


def _nodes() -> Iterator[Any]:
    for path in sorted(Path(kvtierd.__path__[0]).rglob("*.py")):
        text = path.read_text(encoding="utf-8")
        if "_pb2" not in path.name and TOLD_BY.search(text):
            yield from ast.walk(ast.parse(text))


def _constant_names(statement: Any) -> list[str]:
    """The names that get a constant in this statement of a class."""
    if not isinstance(getattr(statement, "value", None), ast.Constant):
        return []
    return [
        ast.unparse(one) for one in getattr(statement, "targets", [getattr(statement, "target", None)]) if one
    ]


def _texts(value: Any, constants: dict[str, set[str]]) -> set[str]:
    """The texts that an argument can be, as far as they are written down."""
    if isinstance(value, ast.IfExp):
        return _texts(value.body, constants) | _texts(value.orelse, constants)
    if isinstance(value, ast.Call) and getattr(value.func, "attr", "") == "get" and len(value.args) == 2:
        return _texts(value.func.value, constants) | _texts(
            value.args[1], constants
        )  # TABLE.get(key, default)
    if isinstance(value, ast.Name):
        return constants.get(value.id, set())
    return {value.value} if isinstance(value, ast.Constant) and isinstance(value.value, str) else set()


def entry_points() -> dict[str, list[str]]:
    """Of kvtierd and the plugins in its tree, by group; each can be loaded."""
    found: dict[str, set[str]] = {}
    for distribution in importlib.metadata.distributions():
        if distribution.name.startswith("kvtierd"):
            for point in distribution.entry_points:
                point.load()
                found.setdefault(point.group, set()).add(point.name)
    return {group: sorted(names) for group, names in found.items()}


def pytest_options() -> list[str]:
    """What kvtierd's plugin for pytest adds to its command line."""
    (plugin,) = importlib.metadata.entry_points(group="pytest11", name="kvtierd")
    parser = mock.MagicMock()
    plugin.load().pytest_addoption(parser)
    return [call.args[0] for call in parser.mock_calls if call.args and str(call.args[0]).startswith("--")]
