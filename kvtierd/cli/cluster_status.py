"""kvtierctl status --cluster: one line for each node, the cluster's hit rates, and all problems and notes."""

from collections.abc import Hashable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from kvtierd.base.clock import UNCONFIRMED_SECONDS
from kvtierd.base.wording import join_names
from kvtierd.cli.cluster_view import connect_to_cluster
from kvtierd.cli.common import print_json
from kvtierd.cli.problem_text import deduplicate_causes
from kvtierd.control.messages import message_dict
from kvtierd.quantities import format_duration, format_size

if TYPE_CHECKING:
    from rich.console import RenderableType

    from kvtierd.control.v1 import control_pb2 as pb

MAX_ROWS = 20  # of nodes, of problems, and of notes
WATCH_SECONDS = 3.0  # each refresh calls every node
_STYLES = {"ok": "green", "stopped": "yellow", "maintenance": "yellow"}


def show_cluster_status(
    settings: Path | None, socket: Path | None, ca: Path | None, *, watch: bool, as_json: bool
) -> None:
    """Prints the status of all nodes, and exits with 1 unless every node is known to be healthy.

    With ``watch`` and without ``as_json``, refreshes the status until Ctrl-C.
    """
    with connect_to_cluster(settings, socket, ca) as client:
        if watch and not as_json:
            from kvtierd.cli.console import refresh_until_interrupted

            refresh_until_interrupted(lambda: render(client.cluster_status()), WATCH_SECONDS)
        reply = client.cluster_status()
    if as_json:
        print_json(message_dict(reply))
    else:
        from kvtierd.cli.console import Console

        Console().print(render(reply))
    if any(node.problems for node in reply.nodes):
        raise typer.Exit(1)


def render(reply: pb.ClusterStatusReply) -> RenderableType:
    """Returns the cluster's status for a terminal; of a large cluster, only the nodes that matter most."""
    from rich.console import Group

    from kvtierd.cli.console import FittedTable, styled_text
    from kvtierd.cli.model_table import model_table
    from kvtierd.cli.team_table import team_table

    nodes = list(reply.nodes)
    if len(nodes) > MAX_ROWS:
        nodes.sort(key=_importance_sort_key)
    table = FittedTable("NODE", "ROLE", "STATE", "ENGINES READY", "POOL", right=("ENGINES READY", "POOL"))
    for node in nodes[:MAX_ROWS]:
        shown_state = "stopped" if node.stopped and not _is_out(node) else node.state
        state = styled_text(shown_state.replace("-", " "), style=_STYLES.get(shown_state, "bold red"))
        table.add_row(
            node.name + (" *" if node.this_node else ""),
            role_text(node),
            state,
            *_format_engine_and_pool_cells(node),
        )
    head = styled_text(_format_headline(reply), ("  EMULATED" if reply.emulated else "", "bold magenta"))
    parts: list[RenderableType] = [head]
    parts += ["", model_table(reply.models)] if reply.models else []
    parts += ["", team_table(reply.teams[:MAX_ROWS])] if reply.teams else []
    if further_teams := reply.teams[MAX_ROWS:]:
        parts.append(f"and {len(further_teams)} more with fewer tokens; --json lists them")
    parts += ["", table]
    if hidden := nodes[MAX_ROWS:]:
        unwell = sum(bool(_problems_to_show(node)) for node in hidden)
        parts.append(f"and {len(hidden)} more, {unwell} of them with problems; --json lists all")
    parts += ["", *_format_totals(reply)]
    parts += [
        styled_text(f"! {line}", style="bold red") for line in _truncate_to_max_rows(_problem_lines(nodes))
    ]
    notes = [*reply.notes, *_note_lines(nodes)]
    parts += [styled_text(f"note: {line}", style="yellow") for line in _truncate_to_max_rows(notes)]
    return Group(*parts)


def _importance_sort_key(node: pb.ClusterNode) -> tuple[bool, ...]:
    """Returns a sort key for this order: the master, this node, nodes with problems, stopped nodes, voters."""
    return (
        node.role != "master",
        not node.this_node,
        not _problems_to_show(node),
        not (node.stopped or _is_out(node)),
        not node.voter,
    )


def role_text(node: pb.Peer | pb.ClusterNode) -> str:
    """Returns the node's role, with "(witness)" if the node only votes or "(observer)" if it only follows."""
    role = node.role or "-"
    if node.witness:
        return f"{role} (witness)"
    return role if node.voter else f"{role} (observer)"


def last_heard_text(view_age_seconds: float) -> str:
    """Returns when this node has last heard of the master."""
    if view_age_seconds >= UNCONFIRMED_SECONDS:
        return "not heard of since this kvtierd started"
    return f"last heard of {format_duration(view_age_seconds)} ago"


def _format_headline(reply: pb.ClusterStatusReply) -> str:
    if reply.mode == "standalone":
        return "one host: there is no cluster"
    master = f"master {reply.master}, epoch {reply.epoch}" if reply.master else "no master is known"
    return f"cluster {reply.cluster} (mode {reply.mode}); {master}"


def _format_engine_and_pool_cells(node: pb.ClusterNode) -> tuple[str, str]:
    if _is_shut_down(node) or (_is_out(node) and not node.HasField("engines_planned")):
        return "-", "-"
    if not node.HasField("engines_planned"):
        return "?", "?"
    pool = format_size(node.pool_bytes)
    if node.pool_bytes != node.planned_pool_bytes:
        pool += f" of {format_size(node.planned_pool_bytes)}"
    engines = f"{node.engines_ready} of {node.engines_planned}"
    return engines if node.engines_planned else "-", pool if node.planned_pool_bytes else "-"


def _format_totals(reply: pb.ClusterStatusReply) -> list[str]:
    answering = [node for node in reply.nodes if node.HasField("engines_planned")]
    expected = [node for node in reply.nodes if node.HasField("engines_planned") or not _is_out(node)]
    scope = "" if len(answering) == len(expected) else f" ({len(answering)} of {len(expected)} nodes)"
    planned = sum(node.engines_ready if _is_out(node) else node.engines_planned for node in answering)
    rates = [_format_hit_rate(tier) for tier in reply.tiers if tier.HasField("hit_rate")]
    lines = [
        f"engines{scope}: {sum(n.engines_ready for n in answering)} of {planned} ready",
        f"hit rate{scope}: {', '.join(rates) or 'no running engine has had a request'}",
    ]
    if reply.HasField("pool_capacity_bytes"):
        line = f"pool: {format_size(reply.pool_used_bytes)} of {format_size(reply.pool_capacity_bytes)} used"
        if (brought_bytes := sum(node.pool_bytes for node in answering)) != reply.pool_capacity_bytes:
            line += f" at the master's last look; these nodes bring {format_size(brought_bytes)} now"
        lines.append(line)
    return lines


def _format_hit_rate(tier: pb.ClusterTier) -> str:
    whole = "all tokens" if tier.name == "L1" else "the rest"
    return f"{tier.name} {tier.hit_rate:.1%} of {whole}"


def _is_out(node: pb.ClusterNode) -> bool:
    return node.state == "maintenance"


def _is_shut_down(node: pb.ClusterNode) -> bool:
    """Returns whether the node was stopped on purpose, including its kvtierd.

    The node's only problem then says so, and is shown as a note.
    """
    return node.stopped and node.state == "no-answer"


def _problems_to_show(node: pb.ClusterNode) -> Sequence[str]:
    """Returns the node's problems; none for a node that was shut down on purpose."""
    return () if _is_shut_down(node) else node.problems


def _notes_to_show(node: pb.ClusterNode) -> Sequence[str]:
    """Returns the node's notes; for a node that was shut down on purpose, its problems too."""
    return [*node.notes, *node.problems] if _is_shut_down(node) else node.notes


def _problem_lines(nodes: list[pb.ClusterNode]) -> list[str]:
    """Returns a line for each distinct fault, with the names of the nodes that have it.

    The master's problems come first, since they often cause those of the followers.
    """
    records = [record for node in nodes for record in node.problem_records]
    faults = {
        record.text: (record.code, record.unit, record.subject) for record in records if record.cluster_wide
    }
    line_of_fault: dict[Hashable, str] = {}
    names: dict[str, list[str]] = {}
    for node in sorted(nodes, key=lambda node: node.role != "master"):
        # A fault of the whole cluster is shown in the words of the first node that has it.
        lines = [line_of_fault.setdefault(faults.get(line, line), line) for line in _problems_to_show(node)]
        for line in dict.fromkeys(lines):
            names.setdefault(line, []).append(node.name)
    shown = deduplicate_causes(list(names), records)
    return [f"{join_names(names[line])}: {text}" for line, text in shown.items()]


def _note_lines(nodes: list[pb.ClusterNode]) -> list[str]:
    """Returns a line for each distinct note, with the names of the nodes that have it."""
    names: dict[str, list[str]] = {}
    for node in nodes:
        for note in _notes_to_show(node):
            names.setdefault(note, []).append(node.name)
    return [f"{join_names(having)}: {note}" for note, having in names.items()]


def _truncate_to_max_rows(lines: list[str]) -> list[str]:
    """Returns the first ``MAX_ROWS`` lines, and a further line that counts the omitted ones, if any."""
    if len(lines) <= MAX_ROWS:
        return lines
    return [*lines[:MAX_ROWS], f"and {len(lines) - MAX_ROWS} more; --json lists all"]
