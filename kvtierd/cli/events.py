"""kvtierctl events: print or follow the event log."""

from __future__ import annotations

import json
import time
from typing import Annotated

import typer

from kvtierd.cli.common import JsonOption, SettingsOption, SocketOption, connect, print_raw, print_text
from kvtierd.control.messages import message_dict

NODE_WIDTH = 12  # lines are written as they come, so the longest name is not known


def events(
    settings: SettingsOption = None,
    socket: SocketOption = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new events.")] = False,
    last: Annotated[int, typer.Option("--last", "-n", min=0, help="Number of past events; 0: all.")] = 50,
    cluster: Annotated[
        bool, typer.Option("--cluster", help="Events of all nodes, ordered by each node's own clock.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Show the events of this node or the cluster: starts, exits, decisions, problems.

    JSON, one object per line: id, at (unix seconds), severity (info, warning, error), kind, unit, message, node.
    """
    with connect(settings, socket) as client:
        for event in client.events(last=last, follow=follow, cluster=cluster):
            if as_json:
                print_raw(json.dumps(message_dict(event)))
                continue
            stamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event.at))
            node = f" {event.node:<{NODE_WIDTH}}" if event.node else ""
            unit = f" {event.unit}:" if event.unit else ""
            print_text(f"{stamp}{node} {event.severity:<7}{unit} {event.message}")
