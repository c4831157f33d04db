"""Generates docs/plugin-api.md from the signatures and docstrings of the plugin API and of its testing kit."""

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
UNEXPORTED_TYPES: Final[Mapping[str, Any]] = {"HttpTls": HttpTls}
_DOCSTRING_SECTION_PATTERN: Final = r"(?m)^(Attributes|Args|Raises|Returns):\n((?: {4}.*\n?)+)"


def render() -> str:
    """Returns the whole page as Markdown."""
    things = {name: getattr(plugin_api, name) for name in plugin_api.__all__} | dict(UNEXPORTED_TYPES)
    blocks = [INTRODUCTION, "## Hooks", "Mark each with `@hookimpl`."]
    del things["hookimpl"]
    for name, hook in vars(hookspecs).items():
        if inspect.isfunction(hook) and hasattr(hook, "kvtierd_spec"):
            blocks += _render_entry(name, hook)
    for heading, names in SECTIONS.items():
        blocks.append(f"## {heading}")
        for name in names.split():
            blocks += _render_entry(name, things.pop(name))
    blocks.append("## Helpers")
    for name in sorted(things, key=str.lower):
        blocks += _render_entry(name, things[name])
    blocks += ["## The testing kit", "Import these from `kvtierd.testing`."]
    for name in kvtierd.testing.__all__:
        blocks += _render_entry(name, getattr(kvtierd.testing, name))
    rules = [
        f"| `{rule.name}` | {_escape_table_cell(_rst_to_markdown_line(inspect.getdoc(rule.run) or ''))} |"
        for rule in CHECKS
    ]
    blocks += ["## Conformance rules", "\n".join(["| rule | what it asks |", "|---|---|", *rules])]
    return "\n\n".join(blocks) + "\n"


def parse_documented_names(thing: Any) -> dict[str, str]:
    """Returns the texts of a docstring's ``Attributes`` and ``Args``, by name or by comma-separated names."""
    parts = re.findall(_DOCSTRING_SECTION_PATTERN, inspect.getdoc(thing) or "")
    return dict(
        item
        for title, body in parts
        if title in {"Attributes", "Args"}
        for item in _parse_section_items(body)
    )


def list_public_fields(kind: type) -> dict[str, tuple[str, str]]:
    """Maps each public field of the class to the type as written and the default, which is "" if required.

    Includes inherited fields. Leaves out class variables, and fields that are declared outside kvtierd.
    """
    found = {}
    for home in reversed(kind.__mro__):
        if home.__module__.startswith("kvtierd."):
            for node in _parse_source_to_ast(home).body:
                if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
                    found[node.target.id] = (
                        ast.unparse(node.annotation),
                        _format_field_default(kind, node.target.id, node.value),
                    )
    return {name: row for name, row in found.items() if name[0] != "_" and not row[0].startswith("ClassVar")}


def _parse_source_to_ast(thing: Any) -> Any:
    return ast.parse(textwrap.dedent(inspect.getsource(thing))).body[0]


def _format_field_default(kind: type[Any], name: str, written: ast.expr | None) -> str:
    """Returns the default as written; for a call of ``field`` or ``Field``, the ``repr`` of the default value.

    Returns "" if nothing is written, or a pydantic field is required.
    """
    if isinstance(written, ast.Call) and ast.unparse(written.func).lower().endswith("field"):
        if issubclass(kind, BaseModel):
            field = kind.model_fields[name]
            return "" if field.is_required() else repr(field.get_default(call_default_factory=True))
        member = next(one for one in dataclasses.fields(kind) if one.name == name)
        return repr(member.default_factory() if callable(member.default_factory) else member.default)
    return ast.unparse(written) if written else ""


def _render_entry(name: str, thing: Any) -> Iterator[str]:
    yield f"### {name}"
    if inspect.isclass(thing) and not typing.get_origin(thing):
        yield from _render_class(thing)
    elif inspect.isfunction(function := inspect.unwrap(thing)):
        yield f"`{_format_signature(name, function)}`"
        yield from _render_docstring_prose(function)
        yield from _render_field_table({}, parse_documented_names(function))
        yield from _render_returns_and_raises(function)
    else:
        yield from _render_constant(name)


def _render_class(kind: type) -> Iterator[str]:
    """Yields the class's Markdown.

    Leaves out private members, and methods and properties that are inherited or have no docstring.
    """
    if inspect.isfunction(made := vars(kind).get("__init__")) and _is_written_in(made, kind):
        yield f"`{_format_signature(kind.__name__, made).removesuffix(' -> None')}`"
    yield from _render_docstring_prose(kind)
    yield from _render_field_table(list_public_fields(kind), parse_documented_names(kind))
    members = []
    for name, member in list(vars(kind).items()):
        function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        if name[0] != "_" and inspect.isfunction(function) and function.__doc__:
            shown = name if isinstance(member, property) else _format_signature(name, function)
            arguments = [f"`{key}`: {text}" for key, text in parse_documented_names(function).items()]
            text = " ".join(
                [
                    *_render_docstring_prose(function),
                    *map(_rst_to_markdown_line, arguments),
                    *_render_returns_and_raises(function),
                ]
            )
            members.append(f"| `{_escape_table_cell(shown)}` | {_escape_table_cell(text)} |")
    if members:
        yield "\n".join(["| member | meaning |", "|---|---|", *members])


def _is_written_in(function: Callable[..., Any], kind: type) -> bool:
    """Returns whether the function is defined in the class's file, unlike a dataclass's or protocol's ``__init__``."""
    return function.__code__.co_filename == inspect.getfile(kind)


def _format_signature(name: str, function: Callable[..., Any]) -> str:
    """Returns the signature as the source has it, under ``name`` and without ``self`` and ``cls``."""
    node = _parse_source_to_ast(function)
    node.args.args = [argument for argument in node.args.args if argument.arg not in {"self", "cls"}]
    arguments = re.sub(r"(?<=[\w\]])=", " = ", ast.unparse(node.args))
    waits = "async " if isinstance(node, ast.AsyncFunctionDef) else ""
    return f"{waits}{name}({arguments}) -> {ast.unparse(node.returns)}"


def _render_constant(name: str) -> Iterator[str]:
    """Yields a constant's assignment and docstring, found by following the imports of kvtierd.plugin_api.

    Raises ``LookupError`` if the imports lead to no assignment.
    """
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
                    yield from _render_paragraphs(str(following.value.value))
                return
        else:
            raise LookupError(f"{module} neither defines nor imports {name}")


def _parse_section_items(body: str) -> Iterator[tuple[str, str]]:
    for item in re.split(r"\n(?=\S)", textwrap.dedent(body).strip()):
        key, _, text = item.partition(": ")
        yield key, " ".join(text.split())


def _render_docstring_prose(thing: Any) -> Iterator[str]:
    """Returns the docstring's paragraphs as Markdown, without the sections Attributes, Args, Raises and Returns."""
    return _render_paragraphs(re.sub(_DOCSTRING_SECTION_PATTERN, "", inspect.getdoc(thing) or ""))


def _render_paragraphs(text: str) -> Iterator[str]:
    for paragraph in filter(str.strip, text.split("\n\n")):
        yield textwrap.fill(
            _rst_to_markdown_line(paragraph), 130, break_on_hyphens=False, break_long_words=False
        )


def _render_returns_and_raises(function: Callable[..., Any]) -> Iterator[str]:
    for title, body in re.findall(_DOCSTRING_SECTION_PATTERN, inspect.getdoc(function) or ""):
        if title == "Raises":
            yield from (
                f"Raises `{error}`: {_rst_to_markdown_line(text)}"
                for error, text in _parse_section_items(body)
            )
        elif title == "Returns":
            yield f"Returns: {_rst_to_markdown_line(body)}"


def _render_field_table(
    types_and_defaults: Mapping[str, tuple[str, str]], descriptions: Mapping[str, str]
) -> Iterator[str]:
    """Yields a table of the fields, or a list if none is described. Fields described together share a row."""
    explained = {name for names in descriptions for name in names.split(", ")}
    rows = []
    for names, text in (
        dict(descriptions) | {name: "" for name in types_and_defaults if name not in explained}
    ).items():
        shown = []
        for name in names.split(", "):
            kind, default = types_and_defaults.get(name, ("", ""))
            shown.append(f"`{name}{f': {kind}' if kind else ''}{f' = {default}' if default else ''}`")
        rows.append(("<br>".join(shown), _rst_to_markdown_line(text)))
    if descriptions:
        yield "\n".join(
            [
                "| name | meaning |",
                "|---|---|",
                *(f"| {_escape_table_cell(n)} | {_escape_table_cell(t)} |" for n, t in rows),
            ]
        )
    elif rows:
        yield "\n".join(f"- {name}" for name, _ in rows)


def _rst_to_markdown_line(text: str) -> str:
    return " ".join(re.sub(r":\w+:`(?:~[\w.]*\.)?", "`", text).replace("``", "`").split())


def _escape_table_cell(text: str) -> str:
    return text.replace("|", "\\|")
