"""kvtierctl logs: print or follow the output of a unit."""

import json
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.base.sanitize import sanitize
from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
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
            _print_lines(asyncio.run(stored.output(resolve_unit(unit, unit_ids), lines)), as_json=as_json)

    with show_without_daemon(settings, socket, show_stored), connect(settings, socket) as client:
        if node is None:
            output = client.logs(unit, lines=lines, follow=follow, batched=True)
        else:
            output = client.node_logs(node, unit, lines=lines, follow=follow, batched=True)
        for message in output:
            has_printed = True
            _print_lines([message.text, *message.further_lines], as_json=as_json)


def _print_lines(lines: Sequence[str], *, as_json: bool) -> None:
    if as_json:
        lines = [json.dumps({"text": line}) for line in lines]
    elif sys.stdout.isatty():
        lines = [sanitize(line) for line in lines]
    if lines:
        print_raw("\n".join(lines))
