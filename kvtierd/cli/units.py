"""kvtierctl start, stop, restart and drain: control the units of this node."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.base.wording import listed, state_sentence
from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    final_warnings,
    is_wait_bare,
    print_json,
    print_quoted,
    print_text,
)
from kvtierd.cli.completion import EngineArgument, UnitArgument, unit_names
from kvtierd.cli.interruption import if_interrupted
from kvtierd.cli.wait_option import WAIT_SECONDS
from kvtierd.control.messages import message_dict
from kvtierd.errors import KvtierError, PlanError, UsageError
from kvtierd.quantities import format_duration

if TYPE_CHECKING:
    from kvtierd.control.client import ControlClient
    from kvtierd.control.v1 import control_pb2 as pb

PLAN_POLL_SECONDS = 0.1

MoreUnits = Annotated[list[str] | None, typer.Argument(help="Further units.", autocompletion=unit_names)]
# The maximum is the daemon's limit for ``wait_seconds``: ``FIELD_LIMITS`` in ``kvtierd.control.handlers``.
WaitOption = Annotated[
    float,
    typer.Option(
        "--wait",
        metavar="[SECONDS]",
        min=0,
        max=3600,
        help="Wait until it has settled, up to 3600; 0: do not wait; without a number: as long as"
        f" a start takes, and {WAIT_SECONDS} more.",
    ),
]


def start(
    context: typer.Context,
    unit: UnitArgument = "",
    more: MoreUnits = None,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    all_units: Annotated[bool, typer.Option("--all", "-a", help="Start every unit of this node.")] = False,
    wait: WaitOption = 60.0,
    as_json: JsonOption = False,
) -> None:
    """Start units that were stopped or have failed. A follower's MetaService stays on standby, which counts as success.

    JSON: id, kind, name, state, reason, pid, since, restarts, next_try_in_seconds, last_lines, stale, last_exit, remark,
    standby, automatic_restarts; with several units or --all a list of them.
    """
    _check_usage(unit, all_units=all_units)
    follows_starts = is_wait_bare(context)
    if not all_units and not more:
        _control("start", unit, settings, socket, wait, as_json, follows_starts=follows_starts)
        return
    with connect(settings, socket) as client:
        ids = _resolve(client, [unit, *more], wait) if more else _all_units(client, wait)
        _if_start_is_interrupted(" ".join(ids) if more else "--all")
        _start_each(client, ids, 0.0)  # at once, since they wait for one another
        # The second round is there to wait for each unit.
        units = _as_they_are_now(client, _start_each(client, ids, wait, follows_starts=follows_starts))
    _show_all(units, as_json, wanted={"ready"} if wait > 0 else set())


def restart(
    context: typer.Context,
    unit: UnitArgument,
    more: MoreUnits = None,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    wait: WaitOption = 60.0,
    now: Annotated[
        bool, typer.Option("--now", help="Do not wait for other units. A halted change is left out.")
    ] = False,
    ignore_halt: Annotated[
        bool, typer.Option("--ignore-halt", help="Bring the unit's change even if that has failed before.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Both --now and --ignore-halt.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Restart units in the order given. An engine waits until no other of its model and role restarts.

    If a unit is not ready within --wait, the remaining ones are not restarted.

    JSON: as start.
    """
    # A daemon before 0.5.0 knows only ``force``.
    options = {"now": now, "ignore_halt": ignore_halt, "force": force or (now and ignore_halt)}
    follows_starts = is_wait_bare(context)
    if not more:
        _control("restart", unit, settings, socket, wait, as_json, follows_starts=follows_starts, **options)
        return
    units = []
    with connect(settings, socket) as client:
        remaining = _resolve(client, [unit, *more], wait)
        try:
            while remaining:
                # Taken off before the call, so that the warning below names only units that were never tried.
                unit_id = remaining.pop(0)
                _if_restart_is_interrupted(unit_id, remaining, options)
                reply = client.control_unit(
                    unit_id, "ACTION_RESTART", wait, follows_starts=follows_starts, **options
                )
                units.append(reply.unit)
                final_warnings.update(filter(None, [reply.note]))
                if wait > 0 and units[-1].state != "ready":
                    break
        except KeyboardInterrupt:
            remaining.clear()  # the report of the interruption names them
            raise
        finally:
            if remaining:
                final_warnings.add(f"not restarted: {', '.join(remaining)}")
        wanted = {"ready"}
        if all(restarted.state == "ready" for restarted in units):
            units = _as_they_are_now(client, units)
            wanted.add("degraded")  # a later restart, as of the MetaService, can cause that for a moment
    _show_all(units, as_json, wanted=wanted if wait > 0 else set())


def stop(
    unit: UnitArgument = "",
    more: MoreUnits = None,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    all_units: Annotated[
        bool, typer.Option("--all", "-a", help="Stop every unit of this node, engines first.")
    ] = False,
    wait: WaitOption = 60.0,
    as_json: JsonOption = False,
) -> None:
    """Stop units in the order given. They stay stopped until they are started again or the host reboots.

    JSON: as start; with several units or --all a list of them.
    """
    _check_usage(unit, all_units=all_units)
    if not all_units and not more:
        _control("stop", unit, settings, socket, wait, as_json)
        return
    with connect(settings, socket) as client:
        if more:
            ids = _resolve(client, [unit, *more], wait)
            units = []
            for number, unit_id in enumerate(ids):
                _if_stop_is_interrupted(ids[number:])
                units.append(client.control_unit(unit_id, "ACTION_STOP", wait).unit)
            units = _as_they_are_now(client, units)
        else:
            _planned_status(client, wait)  # waits until the daemon knows its units
            if_interrupted(
                "the stops that have begun go on, and the other units keep running", "kvtierctl stop --all"
            )
            units = list(client.stop_all(wait).units)
    _show_all(units, as_json, wanted={"stopped", "failed"} if all_units or wait > 0 else set())


def drain(
    unit: EngineArgument,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    deadline: Annotated[
        float,
        typer.Option(
            "--wait",
            "--deadline",
            metavar="SECONDS",
            min=0,
            max=600,
            help="Maximum time to wait for its requests.",
        ),
    ] = 60.0,
    as_json: JsonOption = False,
) -> None:
    """Turn new requests away from an engine, let the running ones finish, then stop it and report aborted requests.

    Only a gateway in the settings turns requests away. Remove the engine from any other load balancer yourself.

    JSON: as start, and note.
    """
    with connect(settings, socket) as client:
        if_interrupted(
            f"{unit} gets requests again, unless it was drained already and is stopping",
            f"kvtierctl drain {unit}",
        )
        reply = client.control_unit(unit, "ACTION_DRAIN", deadline)
    if as_json:
        print_json({**message_dict(reply.unit), "note": reply.note})
    else:
        print_text(reply.note)
        _print(reply.unit)
    if reply.unit.state != "stopped":
        raise typer.Exit(1)


def _check_usage(unit: str, *, all_units: bool) -> None:
    if unit and all_units:
        raise UsageError(
            f"--all means every unit, but {unit!r} is named too", hint="leave out one of the two"
        )
    if not unit and not all_units:
        raise UsageError("name one unit or several, or write --all")


def _if_start_is_interrupted(arguments: str) -> None:
    if_interrupted("what has begun to start goes on", f"kvtierctl start {arguments} --wait")


def _if_stop_is_interrupted(units: list[str]) -> None:
    if_interrupted(
        f"a stop that has begun goes on, but {listed(units)} may still run",
        f"kvtierctl stop {' '.join(units)}",
    )


def _if_restart_is_interrupted(unit: str, later_units: list[str], options: dict[str, bool]) -> None:
    remains = f"the restart of {unit} goes on"
    hint = f"kvtierctl why {unit} shows how far it is"
    if later_units:
        flags = [f"--{name.replace('_', '-')}" for name, is_given in options.items() if is_given]
        remains += f"; not restarted: {', '.join(later_units)}"
        hint += f"; when it is ready: kvtierctl restart {' '.join([*later_units, *flags])}"
    if_interrupted(remains, hint)


def _start_each(
    client: ControlClient, ids: list[str], wait_seconds: float, *, follows_starts: bool = False
) -> list[pb.Unit]:
    """Starts the units and returns them, without those that a reload has removed from the plan meanwhile."""
    units = []
    for unit_id in ids:
        try:
            reply = client.control_unit(unit_id, "ACTION_START", wait_seconds, follows_starts=follows_starts)
            units.append(reply.unit)
        except KvtierError as error:
            if error.stable_code != "unit.unknown":
                raise
    return units


def _as_they_are_now(client: ControlClient, units: list[pb.Unit]) -> list[pb.Unit]:
    """Asks again: a unit may have crashed, or been started or stopped, while the later ones were waited for."""
    now = {unit.id: unit for unit in client.status().units}
    return [unit if unit.standby else now.get(unit.id, unit) for unit in units]


def _planned_status(client: ControlClient, wait_seconds: float) -> pb.StatusReply:
    """The status, once the daemon knows its units: at its first start it answers before it has planned them."""
    deadline = time.monotonic() + wait_seconds
    status = client.status()
    while status.planning and not status.units:
        if time.monotonic() >= deadline:
            raise PlanError(
                "this node has no units yet",
                why="kvtierd is still making its first plan",
                hint="try again, or allow more time with --wait",
                code="plan.none",
            )
        time.sleep(PLAN_POLL_SECONDS)
        status = client.status()
    return status


def _all_units(client: ControlClient, wait_seconds: float) -> list[str]:
    """The ids of all units. Without a plan that is an error, except on a witness, which has a role and never a plan."""
    status = _planned_status(client, wait_seconds)
    if status.problems and not (status.units or status.node or status.role):
        raise PlanError(
            "this node has no units, because no plan is in force",
            why="\n".join(status.problems),
            hint="remove the cause, then run kvtierctl apply",
            code="plan.none",
        )
    return [unit.id for unit in status.units]


def _resolve(client: ControlClient, names: list[str], wait_seconds: float) -> list[str]:
    """The units' ids, each once. Called before any action, so that a misspelled name changes nothing."""
    from kvtierd.plan.units import resolve_unit

    unit_ids = [unit.id for unit in _planned_status(client, wait_seconds).units]
    return list(dict.fromkeys(resolve_unit(name, unit_ids) for name in names))


def _show_all(units: list[pb.Unit], as_json: bool, *, wanted: set[str]) -> None:
    """Prints the units. Exits 1 unless each is in a ``wanted`` state or on standby; an empty set accepts any state."""
    if as_json:
        print_json([message_dict(u) for u in units])
    else:
        for unit in units:
            _print(unit)
    if wanted and any(u.state not in wanted and not u.standby for u in units):
        raise typer.Exit(1)


def _control(
    action: str,
    unit: str,
    settings: Path | None,
    socket: Path | None,
    wait: float,
    as_json: bool,
    *,
    follows_starts: bool = False,
    **options: bool,
) -> None:
    with connect(settings, socket) as client:
        _planned_status(client, wait)  # waits until the daemon knows its units
        if action == "start":
            _if_start_is_interrupted(unit)
        elif action == "stop":
            _if_stop_is_interrupted([unit])
        else:
            _if_restart_is_interrupted(unit, [], options)
        reply = client.control_unit(
            unit, f"ACTION_{action.upper()}", wait, follows_starts=follows_starts, **options
        )
    answer = reply.unit
    final_warnings.update(filter(None, [reply.note]))
    if as_json:
        print_json(message_dict(answer))
    else:
        _print(answer)
    wanted = {"stopped"} if action == "stop" else {"ready"}
    if wait > 0 and answer.state not in wanted and not answer.standby:
        raise typer.Exit(1)


def unit_reason(unit: pb.Unit) -> str:
    """Why a unit is in its state; after a failure, also whether it will be tried again."""
    outlook = ""
    if unit.state == "failed":
        advised = unit.advised or "kvtierctl start" in unit.reason  # up to 0.3.0, only the words tell
        outlook = "" if advised else f"(no further try until kvtierctl start {unit.id})"
    elif unit.HasField("next_try_in_seconds"):
        outlook = f"(next try in {format_duration(max(0.0, unit.next_try_in_seconds))})"
    return f"{unit.reason} {outlook}".strip()


def _print(unit: pb.Unit) -> None:
    print_text(state_sentence(unit.id, unit.state, unit_reason(unit)))
    if unit.state in {"failed", "backoff"}:
        for line in unit.last_lines[-5:]:
            print_quoted(f"  | {line}")
