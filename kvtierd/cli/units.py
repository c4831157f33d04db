"""kvtierctl start, stop, restart and drain: control the units of this node."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    UnitArgument,
    connect,
    print_json,
    print_text,
)
from kvtierd.control.messages import message_dict
from kvtierd.errors import UsageError
from kvtierd.quantities import format_duration

WaitOption = Annotated[
    float,
    typer.Option(
        "--wait", metavar="SECONDS", min=0, max=600, help="Wait until it has settled; 0: do not wait."
    ),
]


def start(
    unit: UnitArgument = "",
    settings: SettingsOption = None,
    socket: SocketOption = None,
    all_units: Annotated[bool, typer.Option("--all", help="Start every unit of this node.")] = False,
    wait: WaitOption = 60.0,
    as_json: JsonOption = False,
) -> None:
    """Start a unit that was stopped or has failed, or all of them.

    JSON: id, kind, name, state, reason, pid, since, restarts, next_try_in_seconds, last_lines, stale, last_exit, remark;
    with --all a list of them.
    """
    if all_units == bool(unit):
        raise UsageError("name one unit, or write --all")
    if not all_units:
        _control("start", unit, settings, socket, wait, as_json)
        return
    with connect(settings, socket) as client:
        ids = [u.id for u in client.status().units]
        for unit_id in ids:  # at once, since they wait for one another
            client.control_unit(unit_id, "ACTION_START", 0.0)
        units = [client.control_unit(unit_id, "ACTION_START", wait).unit for unit_id in ids]
    _show_all(units, as_json, wanted={"ready"} if wait > 0 else set())


def restart(
    unit: UnitArgument,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    wait: WaitOption = 60.0,
    force: Annotated[
        bool, typer.Option("--force", help="Do not wait for the other engines of its group.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Stop a unit and start it again. An engine waits until its group can do without it.

    JSON: as start.
    """
    _control("restart", unit, settings, socket, wait, as_json, force=force)


def stop(
    unit: UnitArgument = "",
    settings: SettingsOption = None,
    socket: SocketOption = None,
    all_units: Annotated[
        bool, typer.Option("--all", help="Stop every unit of this node, engines first.")
    ] = False,
    wait: WaitOption = 60.0,
    as_json: JsonOption = False,
) -> None:
    """Stop a unit, or all of them. It stays stopped until it is started again.

    JSON: as start; with --all a list of them.
    """
    if all_units == bool(unit):
        raise UsageError("name one unit, or write --all")
    if not all_units:
        _control("stop", unit, settings, socket, wait, as_json)
        return
    with connect(settings, socket) as client:
        units = list(client.stop_all(wait).units)
    _show_all(units, as_json, wanted={"stopped", "failed"})


def drain(
    unit: UnitArgument,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    deadline: Annotated[
        float,
        typer.Option(
            "--deadline", metavar="SECONDS", min=0, max=600, help="Maximum time to wait for its requests."
        ),
    ] = 60.0,
    as_json: JsonOption = False,
) -> None:
    """Wait until an engine is idle, then stop it and report aborted requests. Remove it from your load balancer first.

    JSON: as start, and note.
    """
    with connect(settings, socket) as client:
        reply = client.control_unit(unit, "ACTION_DRAIN", deadline)
    if as_json:
        print_json({**message_dict(reply.unit), "note": reply.note})
    else:
        print_text(reply.note)
        _print(reply.unit)
    if reply.unit.state != "stopped":
        raise typer.Exit(1)


def _show_all(units: list[Any], as_json: bool, *, wanted: set[str]) -> None:
    if as_json:
        print_json([message_dict(u) for u in units])
    else:
        for each in units:
            _print(each)
    if wanted and any(u.state not in wanted for u in units):
        raise typer.Exit(1)


def _control(
    action: str, unit: str, settings: Any, socket: Any, wait: float, as_json: bool, *, force: bool = False
) -> None:
    with connect(settings, socket) as client:
        answer = client.control_unit(unit, f"ACTION_{action.upper()}", wait, force=force).unit
    if as_json:
        print_json(message_dict(answer))
    else:
        _print(answer)
    wanted = {"stopped"} if action == "stop" else {"ready"}
    if wait > 0 and answer.state not in wanted:
        raise typer.Exit(1)


def unit_reason(unit: Any) -> str:
    """Why a unit is in its state; after a failure, also whether it will be tried again."""
    outlook = ""
    if unit.state == "failed":
        outlook = f"(failed for good: no further try until kvtierctl start {unit.id.removeprefix('kvtier-')})"
    elif unit.HasField("next_try_in_seconds"):
        outlook = f"(next try in {format_duration(max(0.0, unit.next_try_in_seconds))})"
    return f"{unit.reason} {outlook}".strip()


def _print(unit: Any) -> None:
    reason = unit_reason(unit)
    print_text(f"{unit.id} is {unit.state}{': ' if reason else ''}{reason}")
    if unit.state in {"failed", "backoff"}:
        for line in unit.last_lines[-5:]:
            print_text(f"  | {line}")
