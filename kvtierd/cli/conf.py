"""kvtierctl conf check: validate a settings file or a MemCache conf file."""

from __future__ import annotations

import enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.cli.common import JsonOption, print_json, print_text
from kvtierd.errors import KvtierError, UsageError

if TYPE_CHECKING:
    from kvtierd.settings import Settings

conf_app = typer.Typer(help="Check configuration files.", no_args_is_help=True)

DEFAULT_MEMCACHE_VERSION = "1.3.0"


class ConfKind(enum.StrEnum):
    """What kind of file it is."""

    SETTINGS = "settings"
    META = "meta"
    LOCAL = "local"
    SGLANG_META = "sglang-meta"


@conf_app.callback()
def _conf() -> None:
    """Check configuration files."""


@conf_app.command()
def check(
    file: Annotated[Path, typer.Argument(help="The file to check.")],
    kind: Annotated[
        ConfKind | None, typer.Option("--kind", help="File type; default: from its name.")
    ] = None,
    memcache_version: Annotated[
        str, typer.Option(help="MemCache version the file is for.")
    ] = DEFAULT_MEMCACHE_VERSION,
    as_json: JsonOption = False,
) -> None:
    """Check a settings file, or a hand-written MemCache file. Exit 1 when it has errors.

    JSON: ok, problems [{file, line, key, code, message, hint, severity}].
    """
    which = kind or _guess(file)
    problems = _settings(file) if which is ConfKind.SETTINGS else _memcache(file, which, memcache_version)
    ok = not any(p["severity"] == "error" for p in problems)
    if as_json:
        print_json({"ok": ok, "problems": problems})
    else:
        for problem in problems:
            place = problem["file"] if problem["line"] is None else f"{problem['file']}:{problem['line']}"
            key = f" {problem['key']}:" if problem["key"] else ""
            word = "" if problem["severity"] == "error" else f" ({problem['severity']})"
            print_text(f"{place}:{word}{key} {problem['message']}")
            if problem["hint"]:
                print_text(f"    {problem['hint']}")
        print_text(f"{file}: {'ok' if ok else 'NOT OK'} ({which.value})")
    if not ok:
        raise typer.Exit(1)


def _guess(file: Path) -> ConfKind:
    from kvtierd.memcache.conf_files import kind_of

    kind = kind_of(file.name)
    if kind is None and file.name.lower().endswith(".conf"):
        raise UsageError(
            f"{file}: the name does not tell what it is", hint="write --kind meta or --kind local"
        )
    return ConfKind(kind) if kind else ConfKind.SETTINGS


def _settings(file: Path) -> list[dict[str, Any]]:
    import dataclasses

    from kvtierd.settings import check_settings

    # The file alone: the environment of this shell is not what the daemon will have.
    settings, problems = check_settings(file, environment={})
    found = [{**dataclasses.asdict(p), "severity": "error"} for p in problems]
    return found if found or settings is None else _engine_arguments(file, settings)


def _engine_arguments(file: Path, settings: Settings) -> list[dict[str, Any]]:
    """Validates the engines' options against the plugins' recorded profiles, without probing a host."""
    from kvtierd.plan.engines import ARGUMENTS
    from kvtierd.plan.inventory import Inventory
    from kvtierd.plugins import load_plugins
    from kvtierd.provision.assembly import plan_for

    found: dict[str, dict[str, Any]] = {}
    plugins = load_plugins()
    nodes: list[str | None] = [peer.name for peer in settings.cluster.peers]
    for node in nodes or [None]:
        nowhere = Inventory(hostname=node or "host", memory_total_bytes=0, memory_available_bytes=0)
        try:
            plan = plan_for(settings, nowhere, plugins, node=node)
        except KvtierError:  # this one cannot be planned without its host
            continue
        said = [(r.code, r.message, r.hint, "error") for r in plan.refusals]
        said += [(n.code, n.message, "", "warning") for n in plan.notes]
        for code, message, hint, severity in said:
            if code == ARGUMENTS:
                found[message] = {"file": str(file), "line": None, "key": "", "code": code}
                found[message] |= {"message": message, "hint": hint, "severity": severity}
    return list(found.values())


def _memcache(file: Path, kind: ConfKind, version: str) -> list[dict[str, Any]]:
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
        for p in check_conf_file(file, kind.value, version)
    ]
