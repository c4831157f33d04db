"""kvtierctl doctor: run the host checks and print their findings."""

import asyncio
import sys
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    print_json,
    settings_path,
    socket_path,
    warn_of_ignored,
)

if TYPE_CHECKING:
    from kvtierd.checks import Daemon
    from kvtierd.doctor.run import CheckResult

DAEMON_TIMEOUT_SECONDS = 1.5
# Each of these three tables needs a key for every severity in ``kvtierd.checks.SEVERITIES``.
_SEVERITY_LABELS = {"ok": "ok", "note": "note", "unknown": "?", "warn": "WARN", "fail": "FAIL"}
_SEVERITY_NOUNS = {
    "ok": "ok",
    "note": "note{s}",
    "unknown": "unknown",
    "warn": "warning{s}",
    "fail": "failed",
}
_STYLES = {"ok": "green", "note": "", "unknown": "", "warn": "yellow", "fail": "bold red"}


def doctor(
    ctx: typer.Context,
    engine: Annotated[
        list[str] | None,
        typer.Argument(metavar="[-- ENGINE COMMAND]", help="An engine's command line to check as well."),
    ] = None,
    root: Annotated[
        Path,
        typer.Option(help="Check the host whose / is this directory; its commands are in DIR/.commands."),
    ] = Path("/"),
    settings: SettingsOption = None,
    conf: Annotated[
        list[Path] | None,
        typer.Option("--conf", metavar="FILE", help="A hand-written MemCache file; repeatable."),
    ] = None,
    only: Annotated[
        list[str] | None, typer.Option("--only", metavar="GROUP|ID", help="Only these checks; repeatable.")
    ] = None,
    fix_hints: Annotated[
        bool, typer.Option("--fix-hints", help="Explain why each finding matters and how to fix it.")
    ] = False,
    show_all: Annotated[bool, typer.Option("--all", "-a", help="Also show passed checks.")] = False,
    known_issues: Annotated[
        bool, typer.Option("--known-issues", help="Show the table of known issues, and check nothing.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Check this host, its settings and files, without changing anything and without the daemon.

    Exit 1 when a check fails. JSON: ok, checks [{id, group, severity, title, found, why, fix, doc}]; with
    --known-issues: issues [{id, component, versions, when, severity, handled, title, advice, source}].
    """
    if known_issues:
        warn_of_ignored(ctx, "with --known-issues", "engine", "root", "conf", "only")
        _print_known_issues(as_json)
        return
    from kvtierd.doctor.context import build_context
    from kvtierd.doctor.registry import all_checks, select_checks
    from kvtierd.doctor.run import run_checks
    from kvtierd.plugins import load_plugins
    from kvtierd.tools.shell.pasted_command import find_broken_continuations, normalize_command_words

    plugins = load_plugins()
    checks = select_checks(all_checks(plugins), only or ())
    file, is_explicit = settings_path(settings)
    context = build_context(
        plugins,
        root=root.absolute(),
        # The default settings and the daemon belong to this host, so they are not used with another --root.
        settings_file=file if is_explicit or (root == Path("/") and file.exists()) else None,
        confs=tuple(conf or ()),
        engine_argv=normalize_command_words(engine or ()),
        engine_faults=find_broken_continuations(engine or ()),
        daemon=_fetch_daemon_report(settings) if root == Path("/") else None,
    )
    examined = asyncio.run(run_checks(context, checks))
    bad = any(e.severity == "fail" for e in examined)
    if as_json:
        print_json({"ok": not bad, "checks": [e.as_dict() for e in examined]})
    else:
        _print_results(examined, include_passed=show_all, hints=fix_hints)
    sys.stdout.flush()
    if bad:
        raise typer.Exit(1)


def _fetch_daemon_report(settings: Path | None) -> Daemon | None:
    """Returns the local daemon's status and peers; ``None`` if no daemon answers in time."""
    from kvtierd.control.client import ControlClient
    from kvtierd.doctor.context import fetch_daemon_report
    from kvtierd.errors import KvtierError

    try:
        path = socket_path(settings, None)
        if not path.exists():
            return None
        with ControlClient(path, call_seconds=DAEMON_TIMEOUT_SECONDS) as client:
            return fetch_daemon_report(client)
    except KvtierError, OSError:
        return None


def _print_known_issues(as_json: bool) -> None:
    from kvtierd.doctor.known_issues import CONDITIONS, load_known_issues

    issues = load_known_issues()
    if as_json:
        print_json({"issues": [issue.model_dump() for issue in issues]})
        return
    from rich.console import Group
    from rich.table import Table

    from kvtierd.cli.console import Console, styled_text

    console = Console()
    table = Table(box=None, pad_edge=False)
    table.add_column("COMPONENT", no_wrap=True)
    table.add_column("VERSIONS", max_width=None if console.piped else 17)
    table.add_column("ISSUE", ratio=1)
    for issue in issues:
        lines = [styled_text(issue.title, style=_STYLES[issue.severity])]
        if issue.when:
            lines.append(styled_text(f"if {', '.join(CONDITIONS[word] for word in issue.when)}", style="dim"))
        handled = "; kvtierd works around it" if issue.handled else ""
        lines += [
            styled_text(issue.advice),
            styled_text(f"{issue.id}, {issue.fix}, {issue.source}{handled}", style="dim"),
            styled_text(),
        ]
        table.add_row(issue.component, issue.versions.replace(",", ", ") or "all", Group(*lines))
    console.print(table)
    console.print(f"{len(issues)} known issues")


def _format_count(number: int, noun: str) -> str:
    return f"{number} {noun.format(s='' if number == 1 else 's')}"


def _print_results(examined: tuple[CheckResult, ...], *, include_passed: bool, hints: bool) -> None:
    from rich.padding import Padding

    from kvtierd.checks import SEVERITIES
    from kvtierd.cli.console import Console, styled_text
    from kvtierd.doctor.run import NO_SETTINGS

    console = Console()
    skipped = [] if include_passed else [result for result in examined if result.outcome == NO_SETTINGS]
    for result in examined:
        if (result.severity == "ok" and not include_passed) or result in skipped:
            continue
        word = f"{_SEVERITY_LABELS[result.severity]:<5}"
        title = f"  {result.check.title}"
        dim = "dim" if result.severity == "ok" else ""
        console.print(styled_text((word, _STYLES[result.severity]), (result.check.id, "bold"), (title, dim)))
        for line in result.outcome.found.split("\n"):
            console.print(Padding(line, (0, 0, 0, 5), expand=False))
        if hints and result.severity != "ok":
            about = result.as_dict()
            console.print(Padding(f"why: {about['why']}", (0, 0, 0, 5), expand=False))
            console.print(Padding(f"do:  {about['fix']}", (0, 0, 0, 5), expand=False))
            if not result.from_plugin:
                console.print(Padding(f"see: {about['doc']}", (0, 0, 0, 5), expand=False))
    if skipped:
        console.print(f"?    {_format_count(len(skipped), 'check{s}')}: {NO_SETTINGS.found}")
    counts = Counter(result.severity for result in examined)
    summary = ", ".join(
        _format_count(counts[s], _SEVERITY_NOUNS[s]) for s in reversed(SEVERITIES) if counts[s]
    )
    console.print(f"{_format_count(len(examined), 'check{s}')}: {summary}")
    if not hints and counts.total() > counts["ok"] + counts["note"]:
        console.print("kvtierctl doctor --fix-hints says why each matters and how to fix it")
