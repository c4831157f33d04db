"""kvtierctl apply and reload: put changed settings into effect."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.cli.common import JsonOption, SettingsOption, SocketOption, connect, print_json, print_text, warn
from kvtierd.control.messages import message_dict
from kvtierd.errors import DaemonUnreachableError, KvtierError
from kvtierd.quantities import format_size

if TYPE_CHECKING:
    from kvtierd.control.client import ControlClient
    from kvtierd.control.v1 import control_pb2 as pb

_BLOCKS = {"kept": "kept", "partly_lost": "PARTLY LOST", "lost": "LOST, this node's pool is emptied"}


def apply(
    settings: SettingsOption = None,
    socket: SocketOption = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would change.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask before emptying the pool.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Apply the settings to this host, restarting the units that changed.

    First shows which units restart and whether cached blocks are lost. On a terminal it asks before the pool is emptied,
    unless --yes or --json is given; exit 1 when the answer is no.

    JSON: changed_files, new_units, removed_units, stale_units (restarted now), changed_down_units, cached_blocks ("kept",
    "partly_lost", "lost"), cached_blocks_why, pool_before_bytes, pool_after_bytes, notes, dry_run.
    """
    with connect(settings, socket, needs_settings=True) as client:
        said: list[str] = []
        if not dry_run and not as_json:
            said = _announce(client, may_ask=not yes and _on_terminal())
        reply = client.preview_apply() if dry_run else client.reload(restart_changed=True)
    if as_json:
        print_json(message_dict(reply))
    elif dry_run:
        print_text(*_cost(reply) or ["the host is as planned"], "dry run: nothing was changed")
    else:
        print_text(*_outcome(reply, "unit restarting "), *(n for n in _notes(reply) if n not in said))


def reload(settings: SettingsOption = None, socket: SocketOption = None, as_json: JsonOption = False) -> None:
    """Reload the settings; units that changed are marked stale but not restarted.

    A running pool keeps its size until apply.

    JSON: changed_files, new_units, removed_units, stale_units (waiting for a restart), notes, pool_pending (a new size waits
    for apply), and the other fields of apply.
    """
    with connect(settings, socket, needs_settings=True) as client:
        reply = client.reload(restart_changed=False)
    if as_json:
        print_json(message_dict(reply))
        return
    print_text(*_outcome(reply, "restart needed  "), *_notes(reply))
    if reply.stale_units:
        print_text("to restart what changed: kvtierctl apply")


def _on_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty() and sys.stdout.isatty()


def _announce(client: ControlClient, *, may_ask: bool) -> list[str]:
    """Prints the cost and asks for confirmation if needed; returns the lines printed."""
    try:
        preview = client.preview_apply()
    except KvtierError as error:
        if error.stable_code == "control.unsupported":
            warn("the kvtierd that runs is older than this kvtierctl and cannot say first what apply costs")
        elif may_ask or isinstance(error, DaemonUnreachableError):
            raise
        return []  # a refusal comes again from apply itself, which also leaves it in status
    lines = _cost(preview)
    if lines:
        print_text(*lines, "")
    if may_ask and preview.cached_blocks == "lost" and not typer.confirm("Empty the pool and apply?"):
        raise KvtierError("not applied: nothing was changed", code="apply.declined")
    return lines


def _cost(reply: pb.ReloadReply) -> list[str]:
    """Empty when nothing would change."""
    lists = {
        "restarts": reply.stale_units,
        "starts": reply.new_units,
        "stops": reply.removed_units,
        "changed, down": reply.changed_down_units,
    }
    if not any(lists.values()) and not reply.changed_files:
        return []
    rows = {"restarts": "no unit"} | {label: ", ".join(units) for label, units in lists.items() if units}
    rows["files to write"] = str(len(reply.changed_files))
    if reply.pool_before_bytes != reply.pool_after_bytes:
        rows["pool"] = f"{format_size(reply.pool_before_bytes)} -> {format_size(reply.pool_after_bytes)}"
    why = f": {reply.cached_blocks_why}" if reply.cached_blocks_why else ""
    rows["cached blocks"] = _BLOCKS.get(reply.cached_blocks, reply.cached_blocks) + why
    return ["what apply costs:", *(f"  {label:<15}{text}" for label, text in rows.items()), *_notes(reply)]


def _outcome(reply: pb.ReloadReply, stale_label: str) -> list[str]:
    lines = [f"file written     {path}" for path in reply.changed_files]
    lines += [f"unit added       {unit}" for unit in reply.new_units]
    lines += [f"unit removed     {unit}" for unit in reply.removed_units]
    lines += [f"{stale_label} {unit}" for unit in reply.stale_units]
    lines += [
        f"unit changed     {unit} (down; its next start uses the new command line and files)"
        for unit in reply.changed_down_units
    ]
    if reply.pool_pending:
        lines.append("apply needed     for the pool's new size")
    return lines or ["nothing changed: the host is as planned"]


def _notes(reply: pb.ReloadReply) -> list[str]:
    return [f"note: {note}" for note in reply.notes]
