"""kvtierctl start, stop, restart and drain: control the units of a node."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.base.wording import join_names, state_sentence
from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    final_warnings,
    is_interactive,
    is_wait_bare,
    print_json,
    print_quoted,
    print_text,
    warn,
    with_advised_node,
)
from kvtierd.cli.completion import EngineArgument, NodeOption, UnitArgument, unit_names
from kvtierd.cli.interruption import set_interrupt_notice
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
    all_units: Annotated[bool, typer.Option("--all", "-a", help="Start every unit of the node.")] = False,
    wait: WaitOption = 60.0,
    node: NodeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Start units that were stopped or have failed. A follower's MetaService stays on standby, which counts as success.

    JSON: id, kind, name, state, reason, pid, since, restarts, next_try_in_seconds, last_lines, stale, last_exit, remark,
    standby, automatic_restarts; with several units or --all a list of them.
    """
    _require_either_unit_or_all(unit, all_units=all_units)
    follows_starts = is_wait_bare(context)
    if not all_units and not more:
        _control_unit(
            "start", unit, settings, socket, wait, as_json, node=node, follows_starts=follows_starts
        )
        return
    with connect(settings, socket, node=node) as client:
        ids = _resolve_unit_ids(client, [unit, *more], wait) if more else _fetch_all_unit_ids(client, wait)
        _set_start_interrupt_notice(" ".join(ids) if more else "--all")
        _start_units(client, ids, 0.0)  # at once, since they wait for one another
        # The second round is there to wait for each unit.
        units = _refetch_units(client, _start_units(client, ids, wait, follows_starts=follows_starts))
    _print_and_check_units(units, as_json, wanted={"ready"} if wait > 0 else set())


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
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
    node: NodeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Restart units in the order given. An engine waits until no other of its model and role restarts.

    It says what a restart waits for. If a unit is not ready within --wait, the remaining ones are not restarted.

    A restart does not read the settings files; apply does. If they were edited, it says so first. On a terminal it then
    asks, unless --yes or --json is given; exit 1 when the answer is no.

    JSON: as start.
    """
    from kvtierd.cli.restart_progress import show_restart_progress

    options = {"now": now, "ignore_halt": ignore_halt, "force": force}
    follows_starts = is_wait_bare(context)
    units = []
    with connect(settings, socket, node=node) as client:
        status = _wait_for_first_plan(client, wait)
        remaining = _resolve_unit_ids(client, [unit, *more], wait) if more else [unit]
        _confirm_without_edit(status.edit_note, may_ask=not yes and not as_json and is_interactive())
        try:
            while remaining:
                # Taken off before the call, so that the warning below names only units that were never tried.
                unit_id = remaining.pop(0)
                _set_restart_interrupt_notice(unit_id, remaining, options)
                with show_restart_progress(client, unit_id, quiet=as_json or wait == 0):
                    reply = client.control_unit(
                        unit_id, "ACTION_RESTART", wait, follows_starts=follows_starts, **options
                    )
                units.append(reply.unit)
                note = reply.loss_note if status.edit_note else reply.note  # an edit is named only once
                final_warnings.update(filter(None, [with_advised_node(note)]))
                if wait > 0 and units[-1].state != "ready":
                    break
        except KeyboardInterrupt:
            remaining.clear()  # the report of the interruption names them
            raise
        finally:
            if remaining:
                final_warnings.add(f"not restarted: {', '.join(remaining)}")
        wanted = {"ready"}
        if more and all(restarted.state == "ready" for restarted in units):
            units = _refetch_units(client, units)
            wanted.add("degraded")  # a later restart, as of the MetaService, can cause that for a moment
    if wait == 0 and not as_json:
        _print_queued_restarts(units, status)
    else:
        _print_and_check_units(units, as_json, wanted=wanted if wait > 0 else set(), as_list=bool(more))


def stop(
    unit: UnitArgument = "",
    more: MoreUnits = None,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    all_units: Annotated[
        bool, typer.Option("--all", "-a", help="Stop every unit of the node, engines first.")
    ] = False,
    wait: WaitOption = 60.0,
    node: NodeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Stop units in the order given. They stay stopped until they are started again or the host reboots.

    In a cluster it warns if that takes a model's last engine, and so does drain.

    JSON: as start; with several units or --all a list of them.
    """
    _require_either_unit_or_all(unit, all_units=all_units)
    if not all_units and not more:
        _control_unit("stop", unit, settings, socket, wait, as_json, node=node)
        return
    with connect(settings, socket, any_release=all_units, node=node) as client:
        if more:
            ids = _resolve_unit_ids(client, [unit, *more], wait)
            units = []
            for number, unit_id in enumerate(ids):
                _set_stop_interrupt_notice(ids[number:])
                reply = client.control_unit(unit_id, "ACTION_STOP", wait)
                _warn_of_unserved(reply.sole_models, unit_id)
                units.append(reply.unit)
            units = _refetch_units(client, units)
        else:
            _wait_for_first_plan(client, wait)  # waits until the daemon knows its units
            set_interrupt_notice(
                "the stops that have begun go on, and the other units keep running", "kvtierctl stop --all"
            )
            stopped = client.stop_all(wait)
            _warn_of_unserved(stopped.sole_models, "--all")
            units = list(stopped.units)
    _print_and_check_units(units, as_json, wanted={"stopped", "failed"} if all_units or wait > 0 else set())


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
    node: NodeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Turn new requests away from an engine, let the running ones finish, then stop it and report aborted requests.

    Only a gateway in the settings turns requests away. Remove the engine from any other load balancer yourself.

    JSON: as start, and note.
    """
    with connect(settings, socket, node=node) as client:
        set_interrupt_notice(
            f"{unit} gets requests again, unless it was drained already and is stopping",
            f"kvtierctl drain {unit}",
        )
        reply = client.control_unit(unit, "ACTION_DRAIN", deadline)
    _warn_of_unserved(reply.sole_models, unit)
    if as_json:
        print_json({**message_dict(reply.unit), "note": reply.note})
    else:
        print_text(reply.note)
        _print_unit_state(reply.unit)
    if reply.unit.state != "stopped":
        raise typer.Exit(1)


def _warn_of_unserved(models: Sequence[str], start_arguments: str) -> None:
    if models:
        remedy = with_advised_node(f"kvtierctl start {start_arguments} brings it back")
        final_warnings.add(f"no host in service serves {join_names(models)} any more; {remedy}")


def _require_either_unit_or_all(unit: str, *, all_units: bool) -> None:
    """Raises ``UsageError`` unless exactly one of ``unit`` and ``all_units`` is given."""
    if unit and all_units:
        raise UsageError(
            f"--all means every unit, but {unit!r} is named too", hint="leave out one of the two"
        )
    if not unit and not all_units:
        raise UsageError("name one unit or several, or write --all")


def _confirm_without_edit(edit_note: str, *, may_ask: bool) -> None:
    """Warns if a restart would leave out an edit, and asks with ``may_ask``. Raises ``KvtierError`` on a no."""
    if not edit_note:
        return
    warn(f"this restart leaves an edit out: {edit_note}")
    if may_ask and not typer.confirm("Restart without the edit?"):
        raise KvtierError(
            "not restarted: nothing was changed",
            hint="kvtierctl apply brings the edit, and restarts the units that it changes",
            code="restart.declined",
        )


def _print_queued_restarts(units: list[pb.Unit], status: pb.StatusReply) -> None:
    """Prints that each restart is queued. A suspended unit does not run on this node, so its state is printed."""
    suspended = {unit.id for unit in status.units if unit.suspended}
    for unit in units:
        if unit.id in suspended:
            _print_unit_state(unit)
        else:
            print_text(f"the restart of {unit.id} is queued; kvtierctl why {unit.id} shows how far it is")


def _set_start_interrupt_notice(arguments: str) -> None:
    set_interrupt_notice("what has begun to start goes on", f"kvtierctl start {arguments} --wait")


def _set_stop_interrupt_notice(units: list[str]) -> None:
    set_interrupt_notice(
        f"a stop that has begun goes on, but {join_names(units)} may still run",
        f"kvtierctl stop {' '.join(units)}",
    )


def _set_restart_interrupt_notice(unit: str, later_units: list[str], options: dict[str, bool]) -> None:
    """Sets the Ctrl-C notice. ``options`` only become flags of the command advised for ``later_units``."""
    remains = f"the restart of {unit} goes on"
    hint = f"kvtierctl why {unit} shows how far it is"
    if later_units:
        flags = [f"--{name.replace('_', '-')}" for name, is_given in options.items() if is_given]
        remains += f"; not restarted: {', '.join(later_units)}"
        hint += f"; when it is ready: kvtierctl restart {' '.join([*later_units, *flags])}"
    set_interrupt_notice(remains, hint)


def _start_units(
    client: ControlClient, ids: list[str], wait_seconds: float, *, follows_starts: bool = False
) -> list[pb.Unit]:
    """Starts the units and returns them, without those that a reload has removed from the plan meanwhile.

    ``wait_seconds`` applies to each unit in turn.
    """
    units = []
    for unit_id in ids:
        try:
            reply = client.control_unit(unit_id, "ACTION_START", wait_seconds, follows_starts=follows_starts)
            units.append(reply.unit)
        except KvtierError as error:
            if error.stable_code != "unit.unknown":
                raise
    return units


def _refetch_units(client: ControlClient, units: list[pb.Unit]) -> list[pb.Unit]:
    """Returns the units with their present state; a unit on standby, or no longer listed, is returned as given.

    A unit may have crashed, or been started or stopped, while later units were waited for.
    """
    now = {unit.id: unit for unit in client.status().units}
    return [unit if unit.standby else now.get(unit.id, unit) for unit in units]


def _wait_for_first_plan(client: ControlClient, wait_seconds: float) -> pb.StatusReply:
    """Polls until the daemon has units or has ended planning, and returns the status, which may have no units.

    Raises ``PlanError`` at the timeout.

    At its first start, the daemon answers before it has planned the units.
    """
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


def _fetch_all_unit_ids(client: ControlClient, wait_seconds: float) -> list[str]:
    """Waits for the first plan, and returns the ids of all units.

    Raises ``PlanError`` if no plan is in force, except on a witness, which has a role and never a plan.
    """
    status = _wait_for_first_plan(client, wait_seconds)
    if status.problems and not (status.units or status.node or status.role):
        raise PlanError(
            "this node has no units, because no plan is in force",
            why="\n".join(status.problems),
            hint="remove the cause, then run kvtierctl apply",
            code="plan.none",
        )
    return [unit.id for unit in status.units]


def _resolve_unit_ids(client: ControlClient, names: list[str], wait_seconds: float) -> list[str]:
    """Waits for the first plan, and returns the ids of the named units without duplicates.

    Called before any action, so that a misspelled name raises before anything changes.
    """
    from kvtierd.plan.units import resolve_unit

    unit_ids = [unit.id for unit in _wait_for_first_plan(client, wait_seconds).units]
    return list(dict.fromkeys(resolve_unit(name, unit_ids) for name in names))


def _print_and_check_units(
    units: list[pb.Unit], as_json: bool, *, wanted: set[str], as_list: bool = True
) -> None:
    """Prints the units. Exits 1 unless each is in a ``wanted`` state or on standby; an empty set accepts any state."""
    if as_json:
        print_json([message_dict(u) for u in units] if as_list else message_dict(units[0]))
    elif not units:
        print_text("the node has no units")
    else:
        for unit in units:
            _print_unit_state(unit)
    if wanted and any(u.state not in wanted and not u.standby for u in units):
        raise typer.Exit(1)


def _control_unit(
    action: str,
    unit: str,
    settings: Path | None,
    socket: Path | None,
    wait: float,
    as_json: bool,
    *,
    node: str | None,
    follows_starts: bool = False,
) -> None:
    """Starts or stops one unit and prints its state. Exits with 1 if a wait ends in the wrong state.

    First waits for the daemon's first plan. A unit on standby counts as a success.
    """
    with connect(settings, socket, node=node) as client:
        _wait_for_first_plan(client, wait)  # waits until the daemon knows its units
        if action == "start":
            _set_start_interrupt_notice(unit)
        else:
            _set_stop_interrupt_notice([unit])
        reply = client.control_unit(unit, f"ACTION_{action.upper()}", wait, follows_starts=follows_starts)
    final_warnings.update(filter(None, [with_advised_node(reply.note)]))
    _warn_of_unserved(reply.sole_models, unit)
    wanted = {"stopped"} if action == "stop" else {"ready"}
    _print_and_check_units([reply.unit], as_json, wanted=wanted if wait > 0 else set(), as_list=False)


def unit_reason(unit: pb.Unit) -> str:
    """Returns the reason for a unit's state; after a failure, with when or whether the next try comes."""
    outlook = ""
    if unit.state == "failed" and not unit.advised:
        outlook = f"(no further try until kvtierctl start {unit.id})"
    elif unit.HasField("next_try_in_seconds"):
        outlook = f"(next try in {format_duration(max(0.0, unit.next_try_in_seconds))})"
    return f"{unit.reason} {outlook}".strip()


def _print_unit_state(unit: pb.Unit) -> None:
    """Prints the unit's state and reason; in state failed or backoff, also the last lines of the unit's output."""
    state = "on standby" if unit.standby or unit.suspended else unit.state
    print_text(state_sentence(unit.id, state, unit_reason(unit)))
    if unit.state in {"failed", "backoff"}:
        for line in unit.last_lines[-5:]:
            print_quoted(f"  | {line}")
