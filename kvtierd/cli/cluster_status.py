"""kvtierctl status --cluster: one line for each node, the cluster's hit rates, and all problems."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import typer

from kvtierd.base.wording import listed
from kvtierd.cli.common import connect, print_json
from kvtierd.control.messages import message_dict
from kvtierd.errors import UsageError
from kvtierd.quantities import format_size

if TYPE_CHECKING:
    from rich.console import RenderableType

    from kvtierd.control.v1 import control_pb2 as pb

MAX_ROWS = 20  # of nodes, and of problems
_STYLES = {"ok": "green", "too-old": "yellow"}


def cluster_status(settings: Path | None, socket: Path | None, *, watch: bool, as_json: bool) -> None:
    """Prints the status of all nodes, and exits with 1 unless each of them is known to be well."""
    if watch:
        raise UsageError("--watch shows only this node", hint="watch kvtierctl status --cluster")
    with connect(settings, socket) as client:
        reply = client.cluster_status()
    if as_json:
        print_json(message_dict(reply))
    else:
        from kvtierd.cli.console import Console

        Console().print(render(reply))
    if any(node.problems for node in reply.nodes):
        raise typer.Exit(1)


def render(reply: pb.ClusterStatusReply) -> RenderableType:
    """The cluster's status for a terminal. Of a large cluster it shows the nodes that matter most."""
    from rich.console import Group

    from kvtierd.cli.console import FittedTable, styled

    nodes = list(reply.nodes)
    if len(nodes) > MAX_ROWS:
        # False sorts first: the master, then this node, nodes with problems, and voters.
        nodes.sort(
            key=lambda node: (node.role != "master", not node.this_node, not node.problems, not node.voter)
        )
    table = FittedTable("NODE", "ROLE", "STATE", "ENGINES READY", "POOL", right=("ENGINES READY", "POOL"))
    for node in nodes[:MAX_ROWS]:
        state = styled(node.state.replace("-", " "), style=_STYLES.get(node.state, "bold red"))
        table.add_row(node.name + (" *" if node.this_node else ""), role_text(node), state, *_figures(node))
    parts: list[RenderableType] = [styled(_headline(reply)), "", table]
    if hidden := nodes[MAX_ROWS:]:
        unwell = sum(bool(node.problems) for node in hidden)
        parts.append(f"and {len(hidden)} more, {unwell} of them with problems; --json lists all")
    parts += ["", *_totals(reply), *(styled(f"! {line}", style="bold red") for line in _problems(nodes))]
    return Group(*parts)


def role_text(node: pb.Peer | pb.ClusterNode) -> str:
    """The node's role, and whether it only votes or only follows."""
    role = node.role or "-"
    if node.witness:
        return f"{role} (witness)"
    return role if node.voter else f"{role} (observer)"


def _headline(reply: pb.ClusterStatusReply) -> str:
    if reply.mode == "standalone":
        return "one host: there is no cluster"
    master = f"master {reply.master}, epoch {reply.epoch}" if reply.master else "no master is known"
    return f"cluster {reply.cluster} (mode {reply.mode}); {master}"


def _figures(node: pb.ClusterNode) -> tuple[str, str]:
    if not node.HasField("engines_planned"):
        return "?", "?"
    pool = format_size(node.pool_bytes)
    if node.pool_bytes != node.planned_pool_bytes:
        pool += f" of {format_size(node.planned_pool_bytes)}"
    engines = f"{node.engines_ready} of {node.engines_planned}"
    return engines if node.engines_planned else "-", pool if node.planned_pool_bytes else "-"


def _totals(reply: pb.ClusterStatusReply) -> list[str]:
    answering = [node for node in reply.nodes if node.HasField("engines_planned")]
    scope = "" if len(answering) == len(reply.nodes) else f" ({len(answering)} of {len(reply.nodes)} nodes)"
    rates = [f"{tier.name} {tier.hit_rate:.1%}" for tier in reply.tiers if tier.HasField("hit_rate")]
    lines = [
        f"engines{scope}: {sum(n.engines_ready for n in answering)} of {sum(n.engines_planned for n in answering)} ready",
        f"hit rate{scope}: {', '.join(rates) or 'no running engine has had a request'}",
    ]
    if reply.HasField("pool_capacity_bytes"):
        line = f"pool: {format_size(reply.pool_used_bytes)} of {format_size(reply.pool_capacity_bytes)} used"
        if (brought_bytes := sum(node.pool_bytes for node in answering)) != reply.pool_capacity_bytes:
            line += f" at the master's last look; these nodes bring {format_size(brought_bytes)} now"
        lines.append(line)
    return lines


def _problems(nodes: list[pb.ClusterNode]) -> list[str]:
    """Gives each problem one line, however many nodes have it."""
    names: dict[str, list[str]] = {}
    for node in nodes:
        for problem in node.problems:
            names.setdefault(problem, []).append(node.name)
    lines = [f"{listed(having)}: {problem}" for problem, having in names.items()]
    if len(lines) > MAX_ROWS:
        lines[MAX_ROWS:] = [f"and {len(lines) - MAX_ROWS} more; --json lists all"]
    return lines
