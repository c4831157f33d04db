"""kvtierctl logs: print or follow the output of a unit."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    print_quoted,
    print_raw,
)
from kvtierd.cli.completion import NodeOption, UnitArgument
from kvtierd.cli.from_disk import show_without_daemon

if TYPE_CHECKING:
    from kvtierd.doctor.stored_node import StoredNode


def logs(
    unit: UnitArgument,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines.")] = False,
    lines: Annotated[
        int, typer.Option("--last", "--lines", "-n", min=1, max=10_000, help="Number of past lines.")
    ] = 50,
    node: NodeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show the captured output of a unit.

    On a terminal, control characters are escaped, such as \\x1b. A file or a pipe gets the lines as they are.
    Another node sends them without secrets and logged requests, and cuts long ones.
    Without the daemon, it shows the stored lines and exits with 3.

    JSON, one object per line: text.
    """
    has_printed = False

    def show_stored(stored: StoredNode) -> None:
        import asyncio

        from kvtierd.plan.units import resolve_unit

        if node is None and not has_printed and (unit_ids := stored.unit_ids()):
            for text in asyncio.run(stored.output(resolve_unit(unit, unit_ids), lines)):
                _print_line(text, as_json=as_json)

    with show_without_daemon(settings, socket, show_stored), connect(settings, socket) as client:
        if node is None:
            output = client.logs(unit, lines=lines, follow=follow)
        else:
            output = client.node_logs(node, unit, lines=lines, follow=follow)
        for line in output:
            has_printed = True
            _print_line(line.text, as_json=as_json)


def _print_line(text: str, *, as_json: bool) -> None:
    if as_json:
        print_raw(json.dumps({"text": text}))
    elif sys.stdout.isatty():
        print_quoted(text)
    else:
        print_raw(text)
