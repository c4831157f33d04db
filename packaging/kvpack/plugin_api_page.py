"""Generates docs/plugin-api.md from the signatures and docstrings of the plugin API and of its testing kit."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import re
import sys
import textwrap
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from pydantic import BaseModel

import kvtierd.testing
from kvtierd import hookspecs, plugin_api
from kvtierd.plan.model import HttpTls
from kvtierd.testing.checks import CHECKS

INTRODUCTION: Final = """\
# Plugin API

<!-- Generated from the docstrings: UPDATE_GOLDENS=1 pytest tests/unit/packaging/test_plugin_api_page.py -->

This page lists every name of `kvtierd.plugin_api` and `kvtierd.testing`. [plugins.md](plugins.md) explains how to write a
plugin with them. A field without a default is required."""

# Heading -> its names, in the order in which an author meets them. All other names follow under "Helpers".
SECTIONS: Final[Mapping[str, str]] = {
    "Engine drivers": "EngineDriver API_VERSION EngineContext PrefillEngine HttpCall Tier TierTokens",
    "Launches": "EngineLaunch ENGINE_BASE_ENV FileSpec SECRET_MARK KvInputs IDENTITY_MARK Handover Readiness Probe"
    " HttpProbe HttpTls TcpProbe LogProbe RestartPolicy StopPolicy Remarks Note Refusal",
    "Observations": "EngineObservation read_samples Sample read_buckets only_samples StartFacts",
    "Profiles and command lines": "ProfileSource recorded_profile EngineProfile EngineCommand ImportedEngine"
    " split_options join_config_file JoinedOptions read_engine_line EngineLine version_of",
    "Gateway drivers": "GatewayDriver GatewayContext GatewayLaunch Worker WorkerState GatewayObservation",
    "Checks": "Group Check CheckContext Outcome ok note warn fail unknown absent CannotTellError CommandRule",
}
# Types of fields that kvtierd.plugin_api does not export.
ELSEWHERE: Final[Mapping[str, Any]] = {"HttpTls": HttpTls}
_PARTS: Final = r"(?m)^(Attributes|Args|Raises|Returns):\n((?: {4}.*\n?)+)"


def render() -> str:
    """The whole page."""
    things = {name: getattr(plugin_api, name) for name in plugin_api.__all__} | dict(ELSEWHERE)
    blocks = [INTRODUCTION, "## Hooks", "Mark each with `@hookimpl`."]
    del things["hookimpl"]
    for name, hook in vars(hookspecs).items():
        if inspect.isfunction(hook) and hasattr(hook, "kvtierd_spec"):
            blocks += _entry(name, hook)
    for heading, names in SECTIONS.items():
        blocks.append(f"## {heading}")
        for name in names.split():
            blocks += _entry(name, things.pop(name))
    blocks.append("## Helpers")
    for name in sorted(things, key=str.lower):
        blocks += _entry(name, things[name])
    blocks += ["## The testing kit", "Import these from `kvtierd.testing`."]
    for name in kvtierd.testing.__all__:
        blocks += _entry(name, getattr(kvtierd.testing, name))
    rules = [f"| `{rule.name}` | {_cell(_markdown(inspect.getdoc(rule.run) or ''))} |" for rule in CHECKS]
    blocks += ["## Conformance rules", "\n".join(["| rule | what it asks |", "|---|---|", *rules])]
    return "\n\n".join(blocks) + "\n"


def meanings(thing: Any) -> dict[str, str]:
    """What the ``Attributes`` and ``Args`` of a docstring say, by name, or by several names with commas between."""
    parts = re.findall(_PARTS, inspect.getdoc(thing) or "")
    return dict(item for title, body in parts if title in {"Attributes", "Args"} for item in _items(body))


def fields(kind: type) -> dict[str, tuple[str, str]]:
    """Name -> type as it is written, and default, which is empty for a required field."""
    found = {}
    for home in reversed(kind.__mro__):
        if home.__module__.startswith("kvtierd."):
            for node in _definition(home).body:
                if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
                    found[node.target.id] = (
                        ast.unparse(node.annotation),
                        _default(kind, node.target.id, node.value),
                    )
    return {name: row for name, row in found.items() if name[0] != "_" and not row[0].startswith("ClassVar")}


def _definition(thing: Any) -> Any:
    return ast.parse(textwrap.dedent(inspect.getsource(thing))).body[0]


def _default(kind: type[Any], name: str, written: ast.expr | None) -> str:
    if isinstance(written, ast.Call) and ast.unparse(written.func).lower().endswith("field"):
        if issubclass(kind, BaseModel):
            field = kind.model_fields[name]
            return "" if field.is_required() else repr(field.get_default(call_default_factory=True))
        member = next(one for one in dataclasses.fields(kind) if one.name == name)
        return repr(member.default_factory() if callable(member.default_factory) else member.default)
    return ast.unparse(written) if written else ""


def _entry(name: str, thing: Any) -> Iterator[str]:
    yield f"### {name}"
    if inspect.isclass(thing) and not typing.get_origin(thing):
        yield from _class(thing)
    elif inspect.isfunction(function := inspect.unwrap(thing)):
        yield f"`{_signature(name, function)}`"
        yield from _prose(function)
        yield from _table({}, meanings(function))
        yield from _ends(function)
    else:
        yield from _constant(name)


def _class(kind: type) -> Iterator[str]:
    if inspect.isfunction(made := vars(kind).get("__init__")) and _is_written_in(made, kind):
        yield f"`{_signature(kind.__name__, made).removesuffix(' -> None')}`"
    yield from _prose(kind)
    yield from _table(fields(kind), meanings(kind))
    members = []
    for name, member in list(vars(kind).items()):
        function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        if name[0] != "_" and inspect.isfunction(function) and function.__doc__:
            shown = name if isinstance(member, property) else _signature(name, function)
            arguments = [f"`{key}`: {text}" for key, text in meanings(function).items()]
            text = " ".join([*_prose(function), *map(_markdown, arguments), *_ends(function)])
            members.append(f"| `{_cell(shown)}` | {_cell(text)} |")
    if members:
        yield "\n".join(["| member | meaning |", "|---|---|", *members])


def _is_written_in(function: Callable[..., Any], kind: type) -> bool:
    """False for the ``__init__`` that a dataclass or a protocol makes."""
    return function.__code__.co_filename == inspect.getfile(kind)


def _signature(name: str, function: Callable[..., Any]) -> str:
    node = _definition(function)
    node.args.args = [argument for argument in node.args.args if argument.arg not in {"self", "cls"}]
    arguments = re.sub(r"(?<=[\w\]])=", " = ", ast.unparse(node.args))
    waits = "async " if isinstance(node, ast.AsyncFunctionDef) else ""
    return f"{waits}{name}({arguments}) -> {ast.unparse(node.returns)}"


def _constant(name: str) -> Iterator[str]:
    """Its assignment and the docstring below that, found by following the imports of kvtierd.plugin_api."""
    module = plugin_api.__name__
    while True:
        body = ast.parse(inspect.getsource(sys.modules[module])).body
        for node, following in zip(body, [*body[1:], None], strict=True):
            if isinstance(node, ast.ImportFrom) and name in {alias.name for alias in node.names}:
                module = str(node.module)
                break
            if (
                isinstance(node, ast.Assign | ast.AnnAssign)
                and node.value
                and re.match(rf"{name}\b", ast.unparse(node))
            ):
                yield f"`{name} = {ast.unparse(node.value)}`"
                if isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant):
                    yield from _paragraphs(str(following.value.value))
                return
        else:
            raise LookupError(f"{module} neither defines nor imports {name}")


def _items(body: str) -> Iterator[tuple[str, str]]:
    for item in re.split(r"\n(?=\S)", textwrap.dedent(body).strip()):
        key, _, text = item.partition(": ")
        yield key, " ".join(text.split())


def _prose(thing: Any) -> Iterator[str]:
    return _paragraphs(re.sub(_PARTS, "", inspect.getdoc(thing) or ""))


def _paragraphs(text: str) -> Iterator[str]:
    for paragraph in filter(str.strip, text.split("\n\n")):
        yield textwrap.fill(_markdown(paragraph), 130, break_on_hyphens=False, break_long_words=False)


def _ends(function: Callable[..., Any]) -> Iterator[str]:
    for title, body in re.findall(_PARTS, inspect.getdoc(function) or ""):
        if title == "Raises":
            yield from (f"Raises `{error}`: {_markdown(text)}" for error, text in _items(body))
        elif title == "Returns":
            yield f"Returns: {_markdown(body)}"


def _table(typed: Mapping[str, tuple[str, str]], told: Mapping[str, str]) -> Iterator[str]:
    """Fields that a docstring explains together share a row."""
    explained = {name for names in told for name in names.split(", ")}
    rows = []
    for names, text in (dict(told) | {name: "" for name in typed if name not in explained}).items():
        shown = []
        for name in names.split(", "):
            kind, default = typed.get(name, ("", ""))
            shown.append(f"`{name}{f': {kind}' if kind else ''}{f' = {default}' if default else ''}`")
        rows.append(("<br>".join(shown), _markdown(text)))
    if told:
        yield "\n".join(
            ["| name | meaning |", "|---|---|", *(f"| {_cell(n)} | {_cell(t)} |" for n, t in rows)]
        )
    elif rows:
        yield "\n".join(f"- {name}" for name, _ in rows)


def _markdown(text: str) -> str:
    return " ".join(re.sub(r":\w+:`(?:~[\w.]*\.)?", "`", text).replace("``", "`").split())


def _cell(text: str) -> str:
    return text.replace("|", "\\|")
