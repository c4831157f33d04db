"""kvtierctl status: render the state of tiers, units and clients."""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.cli.common import JsonOption, SettingsOption, SocketOption, connect, print_json
from kvtierd.cli.units import unit_reason
from kvtierd.control.messages import message_dict
from kvtierd.quantities import format_duration, format_size

if TYPE_CHECKING:
    from rich.console import RenderableType

    from kvtierd.control.v1 import control_pb2 as pb

OLD_VIEW_SECONDS = 15.0
WATCH_SECONDS = 1.0
_STYLES = {
    "ready": "green",
    "in": "green",
    "joining": "cyan",
    "leaving": "cyan",
    "out": "yellow",
    "degraded": "yellow",
    "starting": "cyan",
    "stopping": "cyan",
    "backoff": "yellow",
    "failed": "bold red",
    "down": "bold red",
    "harms": "bold red",
}


def status(
    settings: SettingsOption = None,
    socket: SocketOption = None,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh every second until Ctrl-C.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Show tiers, units and problems of this node. Exit 1 when there is a problem.

    JSON: node, series, emulated, epoch, master, backend, version, memcache_version, tier_state, tier_reasons;
    tiers [{name, where, state, capacity_bytes, used_bytes, query_tokens, hit_tokens, hit_rate, hit_rate_5m,
    age_seconds, ...; for L4 read_share and disks [{name, written_bytes_per_day, life_left_days, ...}]}];
    units [{id, kind, name, state, reason, remark, pid, since, restarts, last_lines,
    other_parts [{node, state, reason}], ...}]; clients of the endpoint;
    hugepages; problems; notes; endpoint_mode; role ("master", "follower", "unknown", "" without a cluster), master_why,
    view_age_seconds (since the master confirmed it), paused; started and at (unix seconds); last_decision {rule, what,
    why, age_seconds, outcome}, next_decision {rule, what, why, outcome, in_seconds}, dry_run; pending_restarts;
    relay_processes, relay_failures;
    curve {reason, summary, points [{factor, pool_bytes, hit_rate, lower_bound}], measured_hit_rate, sampling_rate, error};
    benefits [{unit, verdict, reason, summary, advice, hit_saving_seconds, hit_share, net_saving_seconds, ...}];
    gateway {name, url, nodes, workers [{node, unit, url, role, state, reason, requests}]}. null is unknown.
    """
    with connect(settings, socket) as client:
        if watch and not as_json:
            _watch(client)
            return
        reply = client.status()
        if as_json:
            print_json(message_dict(reply))
        else:
            from kvtierd.cli.console import Console

            Console().print(render(reply))
    if reply.problems:
        raise typer.Exit(1)


def _watch(client: Any) -> None:
    from rich.live import Live

    from kvtierd.cli.console import Console

    if not os.isatty(1):
        # For a file or a pipe: one status after the other, each whole.
        while True:
            Console().print(render(client.status()), "")
            time.sleep(WATCH_SECONDS)
    with Live(render(client.status()), console=Console(), refresh_per_second=4, screen=False) as live:
        while True:
            time.sleep(WATCH_SECONDS)
            live.update(render(client.status()))


def render(reply: pb.StatusReply) -> RenderableType:
    """The status as tables for a terminal."""
    from rich.console import Group

    from kvtierd.cli.console import styled

    head = styled(
        (reply.node, "bold"),
        f"  {reply.series}" if reply.series else "",
        ("  EMULATED" if reply.emulated else "", "bold magenta"),
        f"  kvtierd {reply.version} ({reply.backend})",
        f"  MemCache {reply.memcache_version}" if reply.memcache_version else "",
        f"  up {format_duration(max(0.0, reply.at - reply.started))}",
    )
    parts: list[RenderableType] = [head]
    if reply.role:
        parts.append(styled(_role_line(reply), style="" if reply.master else "yellow"))
    parts += ["", _tiers(reply), *map(styled, _ssd_lines(reply)), "", _units(reply)]
    if reply.HasField("gateway"):
        parts += ["", styled(_gateway_line(reply.gateway)), _workers(reply.gateway)]
    if reply.clients:
        parts += ["", _clients(reply)]
    if reply.HasField("hugepages"):
        pages = reply.hugepages
        got = str(pages.got_pages) if pages.HasField("got_pages") else "unknown"
        parts.append(f"hugepages {format_size(pages.page_size_bytes)}: asked {pages.asked_pages}, got {got}")
    if reply.relay_processes or reply.relay_failures:
        failed = f", {reply.relay_failures} failed (kvtierctl logs endpoint)" if reply.relay_failures else ""
        parts.append(f"relay processes: {reply.relay_processes} running{failed}")
    if reply.endpoint_mode not in {"", "serve"}:
        parts.append(styled(f"the endpoint is in mode {reply.endpoint_mode}", style="yellow"))
    if reply.pending_restarts:
        parts.append(styled(f"restarts pending: {', '.join(reply.pending_restarts)}", style="cyan"))
    if reply.HasField("curve"):
        parts.append(styled(f"predicted hit rate by pool size: {reply.curve.summary}"))
    parts += [styled(_benefit_lines(b), style=_STYLES.get(b.verdict, "")) for b in reply.benefits]
    parts += [styled(line, style="cyan") for line in _decisions(reply)]
    parts += [styled(f"note: {note}", style="yellow") for note in reply.notes]
    parts += [styled(f"! {problem}", style="bold red") for problem in reply.problems]
    return Group(*parts)


def _benefit_lines(benefit: pb.PoolBenefit) -> str:
    advice = f". Advice: {benefit.advice}" if benefit.advice else ""
    return f"{benefit.unit.removeprefix('kvtier-')}: {benefit.summary}{advice}"


def _decisions(reply: pb.StatusReply) -> list[str]:
    """What the policy did last, and what it could do next."""
    lines = ["policy: dry run, nothing is done"] if reply.dry_run else []
    if reply.HasField("last_decision"):
        last = reply.last_decision
        ago = f" {format_duration(last.age_seconds)} ago" if last.HasField("age_seconds") else ""
        lines.append(f"last decision{ago}: {last.what} ({last.rule}): {last.outcome}")
    if reply.HasField("next_decision"):
        coming = reply.next_decision
        when = (
            "now"
            if not coming.in_seconds
            else f"in {format_duration(coming.in_seconds)} at the earliest, if it stays so"
        )
        lines.append(f"next possible: {coming.what} ({coming.rule}), {when}: {coming.why}")
    return lines


def _role_line(reply: pb.StatusReply) -> str:
    if not reply.master:
        return f"no master is known: {reply.master_why}"
    if reply.role == "master":
        return f"this node is the master, epoch {reply.epoch}"
    age = ""
    if reply.HasField("view_age_seconds") and reply.view_age_seconds > OLD_VIEW_SECONDS:
        age = f"; last heard of {format_duration(reply.view_age_seconds)} ago"
    return f"{reply.master} is the master, epoch {reply.epoch}{age}"


def _table(*columns: str, **layout: tuple[str, ...]) -> Any:
    from kvtierd.cli.console import FittedTable

    return FittedTable(*columns, **layout)


def _state(word: str) -> Any:
    from kvtierd.cli.console import styled

    return styled(word, style=_STYLES.get(word, ""))


def _tiers(reply: pb.StatusReply) -> Any:
    table = _table(
        "TIER", "WHERE", "STATE", "CAPACITY", "USED", "HIT RATE", "HIT / ASKED TOKENS", "LAST 5 MIN", "AGE",
        right=("CAPACITY", "USED", "HIT RATE", "HIT / ASKED TOKENS", "LAST 5 MIN", "AGE"),
        movable=("HIT / ASKED TOKENS", "LAST 5 MIN", "AGE", "WHERE"),
    )  # fmt: skip
    for tier in reply.tiers:
        capacity = "-"
        if tier.HasField("capacity_bytes"):
            capacity = format_size(tier.capacity_bytes)
        elif tier.HasField("capacity_tokens"):
            capacity = f"{tier.capacity_tokens} tokens"
        tokens = "-"
        if tier.HasField("hit_tokens") and tier.HasField("query_tokens"):
            tokens = f"{tier.hit_tokens} / {tier.query_tokens}"
        table.add_row(
            tier.name,
            tier.where,
            _state(tier.state),
            capacity,
            format_size(tier.used_bytes) if tier.HasField("used_bytes") else "-",
            f"{tier.hit_rate:.1%}" if tier.HasField("hit_rate") else "-",
            tokens,
            f"{tier.hit_rate_5m:.1%}" if tier.HasField("hit_rate_5m") else "-",
            format_duration(max(0.0, tier.age_seconds)) if tier.HasField("age_seconds") else "-",
        )
    return table


def _ssd_lines(reply: pb.StatusReply) -> list[str]:
    lines = []
    for tier in reply.tiers:
        if tier.name == "L4" and tier.reason:
            lines.append(f"L4: {tier.reason}")
        if tier.HasField("read_share"):
            lines.append(f"L4 served {tier.read_share:.0%} of the pool's reads; L3's hit rate includes them")
        lines += [f"SSD {disk.name}: {disk.summary}" for disk in tier.disks]
    return lines


def _units(reply: pb.StatusReply) -> Any:
    table = _table(
        "UNIT",
        "STATE",
        "PID",
        "SINCE",
        "RESTARTS",
        "WHY",
        right=("PID", "SINCE", "RESTARTS"),
        movable=("WHY",),
    )
    for unit in reply.units:
        why = unit_reason(unit)
        if unit.remark:
            why = f"{why}; " if why else ""
            why += unit.remark
        if unit.stale:
            why = f"{why}; " if why else ""
            why += "its specification changed: kvtierctl apply restarts it"
        table.add_row(
            unit.id.removeprefix("kvtier-"),
            _state(unit.state),
            str(unit.pid) if unit.HasField("pid") else "-",
            format_duration(max(0.0, reply.at - unit.since)) if unit.HasField("since") else "-",
            str(unit.restarts),
            why,
        )
        for part in unit.other_parts:
            table.add_row(f"  on {part.node}", _state(part.state), "-", "-", "-", part.reason)
    return table


def _gateway_line(gateway: pb.Gateway) -> str:
    groups: dict[str, list[bool]] = {}
    for worker in gateway.workers:
        name = " ".join(filter(None, (worker.model, worker.role.replace("both", ""))))
        groups.setdefault(name, []).append(worker.state == "in")
    routed = sum(map(sum, groups.values()))
    where = f"on {', '.join(gateway.nodes)}  {gateway.url}".strip()
    counts = [f"{name} {sum(group)} of {len(group)}" for name, group in sorted(groups.items()) if name]
    by_model = f": {', '.join(counts)}" if len(counts) > 1 else ""
    return f"gateway {gateway.name} {where}  {routed} of {len(gateway.workers)} engines in{by_model}"


def _workers(gateway: pb.Gateway) -> Any:
    table = _table(
        "WORKER", "NODE", "STATE", "MODEL", "ROLE", "URL", "REQUESTS", "WHY", right=("REQUESTS",),
        movable=("WHY", "URL", "MODEL"),
    )  # fmt: skip
    for worker in gateway.workers:
        table.add_row(
            worker.unit.removeprefix("kvtier-"),
            worker.node,
            _state(worker.state),
            worker.model or "-",
            worker.role or "-",
            worker.url or "-",
            str(worker.requests) if worker.HasField("requests") else "-",
            worker.reason,
        )
    return table


def _clients(reply: pb.StatusReply) -> Any:
    table = _table(
        "CLIENT", "PID", "KIND", "LOOKUPS", "HITS", "LOADS", "WRITES", "CONNECTED",
        right=("PID", "LOOKUPS", "HITS", "LOADS", "WRITES"), movable=("KIND", "PID"),
    )  # fmt: skip
    for client in reply.clients:
        table.add_row(
            client.process.removeprefix("kvtier-") or "?",
            str(client.pid) if client.HasField("pid") else "-",
            client.kind or "?",
            str(client.lookups),
            str(client.lookup_hits),
            str(client.loads),
            str(client.writes),
            "yes" if client.connected else "no",
        )
    return table
