"""kvtierctl apply and reload: put changed settings into effect."""

from __future__ import annotations

import dataclasses
import math
import sys
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.base.wording import merged_notes
from kvtierd.cli.common import JsonOption, SettingsOption, SocketOption, connect, print_json, print_text, warn
from kvtierd.control.messages import message_dict
from kvtierd.errors import DaemonUnreachableError, KvtierError, UsageError
from kvtierd.quantities import format_size

if TYPE_CHECKING:
    from kvtierd.cli.rollout.verdict import Thresholds
    from kvtierd.control.client import ControlClient
    from kvtierd.control.v1 import control_pb2 as pb

_BLOCKS = {"kept": "kept in the pool", "partly_lost": "PARTLY LOST", "lost": "LOST, all that this node holds"}
_WAIT_PANEL = "With --wait"
_DAY_SECONDS = 86400


def _wait_option(metavar: str, text: str, low: float, high: float) -> Any:
    """A numeric option that needs --wait. ``_check_usage`` recognizes these options by their help panel."""
    return typer.Option(metavar=metavar, help=text, min=low, max=high, rich_help_panel=_WAIT_PANEL)


def apply(
    context: typer.Context,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would change.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask before emptying the pool.")] = False,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the node is proven good or not.")] = False,
    timeout: Annotated[
        float, _wait_option("SECONDS", "Time for all units to become ready.", 1, _DAY_SECONDS)
    ] = 1800,
    window: Annotated[
        float, _wait_option("SECONDS", "Length of one measurement; 0: only wait for the units.", 0, 3600)
    ] = 60,
    warmup: Annotated[
        float, _wait_option("SECONDS", "Time for TTFT and hit rate to recover.", 0, _DAY_SECONDS)
    ] = 300,
    min_requests: Annotated[int, _wait_option("N", "Requests that a window needs.", 1, 1_000_000)] = 30,
    max_failure_increase: Annotated[
        float, _wait_option("RATE", "Allowed rise of the share of failed requests.", 0, 1)
    ] = 0.01,
    max_ttft_ratio: Annotated[
        float, _wait_option("FACTOR", "Allowed TTFT, as a multiple of before.", 1, 1000)
    ] = 1.5,
    max_hit_rate_drop: Annotated[float, _wait_option("RATE", "Allowed fall of the hit rate.", 0, 1)] = 0.1,
    as_json: JsonOption = False,
) -> None:
    """Apply the settings to this host, restarting the units that changed.

    First shows which units restart, whether cached blocks are lost and which requests fail. It returns while the restarts
    go on. On a terminal it asks before the pool is emptied,
    unless --yes or --json is given; exit 1 when the answer is no.

    With --wait it measures the traffic, applies, waits for the units and compares failed requests, TTFT and hit rate with
    before. Exit 1 when the verdict is "bad" or "unproven"; the new settings stay in force.

    JSON: changed_files, new_units, removed_units, stale_units (restarted now), changed_down_units, cached_blocks ("kept",
    "partly_lost", "lost"), cached_blocks_why, pool_before_bytes, pool_after_bytes, failing_requests, notes,
    known_notes (those that the earlier plan had too), dry_run. With --wait also
    verdict ("good", "bad", "unproven", "ready", "unchanged"), why, checks [{name, result, detail, before, after, limit}],
    thresholds.
    """
    _check_usage(context)
    with connect(settings, socket, needs_settings=True) as client:
        announced_lines: list[str] = []
        if not dry_run and not as_json:
            announced_lines = _announce(client, may_ask=not yes and _on_terminal())
        if wait:
            from kvtierd.cli.rollout.verdict import Thresholds

            # The arguments are in the order of the fields of ``Thresholds``.
            limits = Thresholds(
                timeout, window, warmup, min_requests, max_failure_increase, max_ttft_ratio, max_hit_rate_drop
            )
            raise typer.Exit(_apply_and_wait(client, limits, announced_lines, as_json=as_json))
        reply = client.preview_apply() if dry_run else client.reload(restart_changed=True)
    if as_json:
        print_json(message_dict(reply))
    elif dry_run:
        print_text(*_cost(reply) or ["the host is as planned"], "dry run: nothing was changed")
    else:
        _print_applied(reply, announced_lines)
        if reply.stale_units or reply.new_units or reply.removed_units:
            print_text(
                "this is still under way: kvtierctl status shows how far it is; apply --wait waits for it"
            )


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


def _check_usage(context: typer.Context) -> None:
    # The keys are the names of the parameters of ``apply``.
    given = context.params
    if given["wait"] and given["dry_run"]:
        raise UsageError("--dry-run changes nothing to wait for", hint="leave out --wait or --dry-run")
    for option in context.command.params:
        if getattr(option, "rich_help_panel", None) == _WAIT_PANEL and option.name:
            # "nan" passes the option's min and max, since every comparison with it is false.
            if math.isnan(given[option.name]):
                raise UsageError(f"{option.opts[0]} must be a number")
            if given[option.name] != option.default and not given["wait"]:
                raise UsageError(f"{option.opts[0]} needs --wait")
    if 0 < given["window"] < 1:
        raise UsageError("--window must be 0, or at least 1 second")


def _apply_and_wait(
    client: ControlClient, limits: Thresholds, announced_lines: list[str], *, as_json: bool
) -> int:
    """Returns the exit code."""
    from kvtierd.cli.progress import progress
    from kvtierd.cli.rollout.verdict import RolloutResult, RolloutVerdict
    from kvtierd.cli.rollout.watch import RolloutWatch

    with progress(quiet=as_json) as say:
        watch = RolloutWatch(client, limits, say)
        reply = watch.apply()
        if not as_json:
            # An empty message removes the progress line before other text is printed.
            say("")
            _print_applied(reply, announced_lines)
        verdict, checks = watch.wait()
    decisive = RolloutResult.FAIL if verdict == RolloutVerdict.BAD else RolloutResult.UNKNOWN
    why = "; ".join(f"{check.name}: {check.detail}" for check in checks if check.result == decisive)
    if as_json:
        report = {"verdict": verdict, "why": why, "checks": [dataclasses.asdict(check) for check in checks]}
        print_json(message_dict(reply) | report | {"thresholds": dataclasses.asdict(limits)})
    else:
        print_text(*(f"{check.result:<9}{check.name:<18}{check.detail}" for check in checks))
        print_text(f"verdict: {verdict}")
        if why:
            print_text("the settings stay in force; to go back, restore the old file and run kvtierctl apply")
    return 1 if verdict in {RolloutVerdict.BAD, RolloutVerdict.UNPROVEN} else 0


def _print_applied(reply: pb.ReloadReply, announced_lines: list[str]) -> None:
    print_text(*_outcome(reply, "unit restarting "), *(n for n in _notes(reply) if n not in announced_lines))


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
        "changed but down": reply.changed_down_units,
    }
    if not any(lists.values()) and not reply.changed_files:
        return []
    rows = {"restarts": "no unit"} | {label: ", ".join(units) for label, units in lists.items() if units}
    rows["files to write"] = str(len(reply.changed_files))
    if reply.pool_before_bytes != reply.pool_after_bytes:
        rows["pool"] = f"{format_size(reply.pool_before_bytes)} -> {format_size(reply.pool_after_bytes)}"
    why = f": {reply.cached_blocks_why}" if reply.cached_blocks_why else ""
    rows["cached blocks"] = _BLOCKS.get(reply.cached_blocks, reply.cached_blocks) + why
    table = [*rows.items()]
    for number, text in enumerate(reply.failing_requests or ["none"]):
        table.append(("" if number else "failed requests", text))
    return ["what apply costs:", *(f"  {label:<18}{text}" for label, text in table), *_notes(reply)]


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
        lines.append("not in force     the pool's new size; the note says what brings it")
    return lines or ["nothing changed: the host is as planned"]


def _notes(reply: pb.ReloadReply) -> list[str]:
    """Only what is new; kvtierctl plan shows all notes."""
    return [f"note: {note}" for note in merged_notes(n for n in reply.notes if n not in reply.known_notes)]
