"""kvtierctl events: print or follow the event log."""

import contextlib
import datetime
import json
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    print_raw,
    print_text,
    warn,
    was_given,
)
from kvtierd.cli.completion import unit_names
from kvtierd.cli.from_disk import show_without_daemon
from kvtierd.control.messages import message_dict
from kvtierd.errors import UsageError
from kvtierd.quantities import parse_duration

if TYPE_CHECKING:
    from kvtierd.doctor.stored_node import StoredNode

NODE_WIDTH = 12  # lines are written as they come, so the longest name is not known


def events(
    ctx: typer.Context,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new events.")] = False,
    last: Annotated[int, typer.Option("--last", "-n", min=0, help="Number of past events; 0: all.")] = 50,
    cluster: Annotated[
        bool, typer.Option("--cluster", help="Events of all nodes, ordered by each node's own clock.")
    ] = False,
    unit: Annotated[
        list[str] | None,
        typer.Option("--unit", "-u", help="Only events of this unit; repeatable.", autocompletion=unit_names),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            metavar="TIME", help="All events since then: 10m (ago), 14:30 (today) or '2026-01-31 14:30'."
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Show the events of this node or the cluster: starts, exits, decisions, problems.

    Without the daemon, it shows this node's stored events and exits with 3.

    JSON, one object per line: id, at (unix seconds), severity (info, warning, error), kind, unit, message, node.
    """
    start = 0.0 if since is None else parse_since(since, time.time())
    # --since lifts the default limit, but not a --last that the operator has given.
    if since and not was_given(ctx, "last"):
        last = 0
    has_printed = False

    def show_stored(node: StoredNode) -> None:
        from kvtierd.control.event_messages import event_message
        from kvtierd.plan.units import resolve_unit

        past = [] if has_printed else [event_message(event) for event in node.events()]
        if not past:
            return
        if cluster:
            warn("the other nodes' events are unknown")
        ids = {resolve_unit(name, node.unit_ids()) for name in unit or ()}
        for event in [event for event in past if _matches(event, ids, start)][-last:]:
            _print_event(event, as_json=as_json)

    with show_without_daemon(settings, socket, show_stored), connect(settings, socket) as client:
        if unit or since:
            stream = _stream_matching_events(
                client, unit or [], start, last=last, follow=follow, cluster=cluster
            )
        else:
            stream = client.events(last=last, follow=follow, cluster=cluster)
        for event in stream:
            has_printed = True
            _print_event(event, as_json=as_json)


def _print_event(event: Any, *, as_json: bool) -> None:
    if as_json:
        print_raw(json.dumps(message_dict(event)))
        return
    stamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event.at))
    node = f" {event.node:<{NODE_WIDTH}}" if event.node else ""
    subject = f" {event.unit}:" if event.unit else ""
    print_text(f"{stamp}{node} {event.severity:<7}{subject} {event.message}")


def _matches(event: Any, unit_ids: set[str], start_unix_seconds: float) -> bool:
    return event.at >= start_unix_seconds and (not unit_ids or event.unit in unit_ids)


def parse_since(text: str, now_unix_seconds: float) -> float:
    """Converts a duration before now, a time of today or an ISO date to Unix seconds.

    A time without an offset is local. Raises ``UsageError`` for any other text.
    """
    with contextlib.suppress(ValueError):
        return now_unix_seconds - parse_duration(text)
    # A colon this early marks a time without a date. ISO needs two digits for the hour, so 9:30 becomes 09:30.
    if ":" in text[:3]:
        today = time.strftime("%Y-%m-%d", time.localtime(now_unix_seconds))
        stamp = f"{today} {'0' if text[1:2] == ':' else ''}{text}"
    else:
        stamp = text
    with contextlib.suppress(ValueError, OverflowError):
        return datetime.datetime.fromisoformat(stamp).timestamp()
    raise UsageError(f"--since {text!r} is not a time", hint="write 10m, 48h, 14:30 or '2026-01-31 14:30'")


def _stream_matching_events(
    client: Any, names: list[str], start_unix_seconds: float, *, last: int, follow: bool, cluster: bool
) -> Iterator[Any]:
    """Yields the ``last`` events (0: all) of these units since the start time; with ``follow``, new events too.

    Empty ``names`` match every event, and an unknown name raises.
    """
    past = list(client.events(last=0, cluster=cluster))
    ids = set()
    if names:
        from kvtierd.plan.units import resolve_unit

        # Units that were removed, or run on other nodes, are known from their events.
        unit_ids = sorted({e.unit for e in past if e.unit} | {u.id for u in client.status().units})
        ids = {resolve_unit(name, unit_ids) for name in names}

    def matches_time_and_unit(event: Any) -> bool:
        return _matches(event, ids, start_unix_seconds)

    # A ``last`` of 0 means all events: ``[-0:]`` is the whole list.
    yield from list(filter(matches_time_and_unit, past))[-last:]
    if follow:
        # The second stream begins with all past events again, so that none is lost between the two calls; those of the
        # first call are skipped. An id alone is no key: each node counts its own, from 1 again if its log is lost.
        past_keys = {(e.node, e.id, e.at) for e in past}
        stream = client.events(last=0, follow=True, cluster=cluster)
        yield from (e for e in stream if matches_time_and_unit(e) and (e.node, e.id, e.at) not in past_keys)
