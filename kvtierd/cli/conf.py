"""kvtierctl conf check: validate a settings file or a MemCache conf file."""

import dataclasses
import enum
import re
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.cli.common import JsonOption, print_json, print_text, warn_of_ignored
from kvtierd.errors import KvtierError, UsageError

if TYPE_CHECKING:
    from kvtierd.settings import Settings, SettingsProblem

conf_app = typer.Typer(help="Check configuration files.", no_args_is_help=True)

DEFAULT_MEMCACHE_VERSION = "1.3.0"


class ConfKind(enum.StrEnum):
    """The kinds of file that ``conf check`` can check."""

    SETTINGS = "settings"
    META = "meta"
    LOCAL = "local"
    SGLANG_META = "sglang-meta"
    SGLANG_STORAGE = "sglang-storage"
    DROP_IN = "drop-in"


@conf_app.callback()
def _group_callback() -> None:
    """Check configuration files."""


@conf_app.command()
def check(
    context: typer.Context,
    file: Annotated[Path, typer.Argument(help="The file to check.")],
    kind: Annotated[
        ConfKind | None, typer.Option("--kind", help="File type; default: from its content.")
    ] = None,
    memcache_version: Annotated[
        str, typer.Option(help="MemCache version the file is for.")
    ] = DEFAULT_MEMCACHE_VERSION,
    as_json: JsonOption = False,
) -> None:
    """Check settings, a drop-in, a MemCache conf file or SGLang's JSON. Exit 1 when it has errors.

    JSON: ok, kind, problems [{file, line, key, code, message, hint, severity}].
    """
    file_kind = kind.value if kind else _detect_file_kind(file)
    if file_kind in {ConfKind.SETTINGS, ConfKind.DROP_IN}:
        warn_of_ignored(context, "for kvtierd's own settings", "memcache_version")
    if file_kind == ConfKind.SETTINGS:
        problems = _check_settings_file(file)
        if kind is None and any(p["code"] == "missing-key" and p["file"] == str(file) for p in problems):
            file_kind, problems = _classify_incomplete_settings(file, problems)
    elif file_kind == ConfKind.DROP_IN:
        problems = _check_drop_in_file(file)
    else:
        problems = _check_memcache_file(file, file_kind, memcache_version)
    ok = not any(p["severity"] == "error" for p in problems)
    if as_json:
        print_json({"ok": ok, "kind": file_kind, "problems": problems})
    else:
        for problem in problems:
            place = problem["file"] if problem["line"] is None else f"{problem['file']}:{problem['line']}"
            key = f" {problem['key']}:" if problem["key"] else ""
            word = "" if problem["severity"] == "error" else f" ({problem['severity']})"
            print_text(f"{place}:{word}{key} {problem['message']}")
            if problem["hint"]:
                print_text(f"    {problem['hint']}")
        print_text(f"{file}: {'ok' if ok else 'NOT OK'} ({file_kind})")
    if not ok:
        raise typer.Exit(1)


def _detect_file_kind(file: Path) -> str:
    """Returns the file's ``ConfKind``; settings in conf.d are a drop-in. Raises ``UsageError`` if unknown."""
    from kvtierd.memcache.conf_files import detect_file_kind
    from kvtierd.settings.sources import DROP_IN_DIRECTORY

    kind = detect_file_kind(file)
    if kind is None:
        what = "neither its content nor its name tells what it is" if file.exists() else "no such file"
        raise UsageError(f"{file}: {what}", hint="check the path, or write --kind meta or --kind local")
    is_drop_in = kind == ConfKind.SETTINGS and file.absolute().parent.name == DROP_IN_DIRECTORY
    return ConfKind.DROP_IN if is_drop_in else kind


def _to_error_findings(problems: tuple[SettingsProblem, ...]) -> list[dict[str, Any]]:
    return [{**dataclasses.asdict(p), "severity": "error"} for p in problems]


def _make_warning_finding(file: Path, code: str, message: str, hint: str) -> dict[str, Any]:
    place = {"file": str(file), "line": None, "key": None}
    return {**place, "code": code, "message": message, "hint": hint, "severity": "warning"}


def _classify_incomplete_settings(
    file: Path, problems: list[dict[str, Any]]
) -> tuple[str, list[dict[str, Any]]]:
    """Returns the kind of a settings file that lacks a required setting, and the findings for that kind.

    A drop-in and an incomplete main file look alike; only a name such as 90-mine.toml tells them apart. A main file
    keeps ``problems``, and gains a warning if it would pass as a drop-in and is not named kvtierd.toml.
    """
    as_drop_in = _check_drop_in_file(file)
    if re.match(r"\d+[-_]", file.name):
        return ConfKind.DROP_IN, as_drop_in
    if not as_drop_in and file.name != "kvtierd.toml":
        hint = "if it is one, put it into conf.d/ or check it with --kind drop-in"
        problems = [
            *problems,
            _make_warning_finding(file, "maybe-drop-in", "the file would be ok as a drop-in", hint),
        ]
    return ConfKind.SETTINGS, problems


def _check_drop_in_file(file: Path) -> list[dict[str, Any]]:
    """Returns the drop-in's errors, or else the findings for its main file, if any; empty if all is well.

    Adds a warning for a file name that kvtierd ignores.
    """
    from kvtierd.settings.load import check_drop_in

    main, problems = check_drop_in(file, environment={})
    findings = _to_error_findings(problems) if problems or main is None else _check_settings_file(main)
    if file.suffix != ".toml" or file.name.startswith("."):
        message = "kvtierd reads only drop-ins whose names end in .toml and do not begin with a dot"
        findings.append(_make_warning_finding(file, "ignored-drop-in", message, "rename the file"))
    return findings


def _check_settings_file(file: Path) -> list[dict[str, Any]]:
    """Returns the settings' errors, or else the findings about the engines' options; empty if all is well.

    Ignores settings from environment variables.
    """
    from kvtierd.settings import check_settings

    # The file alone: the environment of this shell is not what the daemon will have.
    settings, problems = check_settings(file, environment={})
    findings = _to_error_findings(problems)
    return findings if findings or settings is None else _check_engine_arguments(file, settings)


def _check_engine_arguments(file: Path, settings: Settings) -> list[dict[str, Any]]:
    """Returns what the drivers and the recorded profiles find in the engines' options, without probing a host.

    Refusals become errors, and notes become warnings. Skips a node that cannot be planned without its host.
    """
    from kvtierd.node.planning.inputs import plan_for
    from kvtierd.plan.engines.launch import ARGUMENT_CODES
    from kvtierd.plan.inventory import Inventory
    from kvtierd.plugins import load_plugins

    by_message: dict[str, dict[str, Any]] = {}
    plugins = load_plugins()
    for node in _list_distinct_nodes(settings):
        # An empty host causes refusals of its own, so only findings about the engines' arguments are kept below.
        nowhere = Inventory(hostname=node or "host", memory_total_bytes=0, memory_available_bytes=0)
        try:
            plan = plan_for(settings, nowhere, plugins, node=node)
        except KvtierError:  # this one cannot be planned without its host
            continue
        findings = [(r.code, r.message, r.hint, "error") for r in plan.refusals]
        findings += [(n.code, n.message, "", "warning") for n in plan.notes]
        for code, message, hint, severity in findings:
            if code in ARGUMENT_CODES:
                by_message[message] = {"file": str(file), "line": None, "key": "", "code": code}
                by_message[message] |= {"message": message, "hint": hint, "severity": severity}
    return list(by_message.values())


def _list_distinct_nodes(settings: Settings) -> list[str | None]:
    """Returns the first of each group of nodes whose engines get the same findings; ``[None]`` without peers.

    Nodes differ in the gateway and in their place in each engine: none, its head, its highest rank, or between these.
    """
    from kvtierd.plan.network.closed_ports import gateway_nodes

    names = tuple(peer.name for peer in settings.cluster.peers)
    engines_nodes = [engine.nodes or names for engine in settings.engine]
    first_by_kind: dict[object, str | None] = {}
    for name in names:
        places = tuple((name in nodes, name == nodes[0], name == nodes[-1]) for nodes in engines_nodes)
        is_witness = all(node.name != name for node in settings.cluster.nodes)
        has_gateway = name in gateway_nodes(settings, name)
        first_by_kind.setdefault((places, is_witness, has_gateway), name)
    return list(first_by_kind.values()) or [None]


def _check_memcache_file(file: Path, kind: str, version: str) -> list[dict[str, Any]]:
    """Returns a finding, with its severity, for each problem of the file; empty if all is well."""
    from kvtierd.memcache.conf_files import check_conf_file

    return [
        {
            "file": str(file),
            "line": p.line,
            "key": p.key,
            "code": p.code,
            "message": p.message,
            "hint": p.hint,
            "severity": p.severity,
        }
        for p in check_conf_file(file, kind, version)
    ]
