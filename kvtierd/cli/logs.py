"""kvtierctl logs: print or follow the output of a unit."""

from __future__ import annotations

import json
import sys
from typing import Annotated

import typer

from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    print_quoted,
    print_raw,
)
from kvtierd.cli.completion import UnitArgument, node_names


def logs(
    unit: UnitArgument,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines.")] = False,
    lines: Annotated[
        int, typer.Option("--last", "--lines", "-n", min=1, max=10_000, help="Number of past lines.")
    ] = 50,
    node: Annotated[
        str | None,
        typer.Option(
            "--node",
            metavar="NODE",
            help="Show the unit of this node of the cluster.",
            autocompletion=node_names,
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Show the captured output of a unit.

    On a terminal, control characters are escaped, such as \\x1b. A file or a pipe gets the lines as they are.
    Another node sends them without secrets and logged requests, and cuts long ones.

    JSON, one object per line: text.
    """
    show = print_quoted if sys.stdout.isatty() else print_raw
    with connect(settings, socket) as client:
        if node is None:
            output = client.logs(unit, lines=lines, follow=follow)
        else:
            output = client.node_logs(node, unit, lines=lines, follow=follow)
        for line in output:
            if as_json:
                print_raw(json.dumps({"text": line.text}))
            else:
                show(line.text)
