"""kvtierctl engines: every engine of the cluster with its cards, queue and TTFT, and the free cards."""

import itertools
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.cli.cluster_view import OptionalCaOption, connect_to_cluster
from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    print_json,
    warn_of_ignored,
)
from kvtierd.control.messages import message_dict

if TYPE_CHECKING:
    from rich.console import RenderableType

    from kvtierd.control.v1 import control_pb2 as pb

WATCH_SECONDS = 3.0  # each refresh calls every node
_FIGURES = ("RUNNING", "WAITING", "TTFT P50", "TTFT P95")


def engines(
    context: typer.Context,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    ca: OptionalCaOption = None,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Refresh every 3 seconds until Ctrl-C.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """List the engines of all nodes with their cards, requests and TTFT, and each node's free cards.

    TTFT is that of the last five minutes. Cards are numbered as in the setting devices. A free card is given to no
    engine, not even a stopped one, and is not known to be unhealthy or in use. Exit 1 when a node cannot be asked.

    JSON: nodes [{name, this_node, witness, emulated, card_count, free_cards, error_code, error, engines [{unit, name,
    model, state, reason, cards, running, waiting, ttft_p50_seconds, ttft_p95_seconds}]}]. null is unknown.
    """
    if as_json:
        warn_of_ignored(context, "with --json", "watch")
    with connect_to_cluster(settings, socket, ca) as client:
        if watch and not as_json:
            from kvtierd.cli.console import refresh_until_interrupted

            refresh_until_interrupted(lambda: render(client.cluster_engines()), WATCH_SECONDS)
        reply = client.cluster_engines()
    if as_json:
        print_json(message_dict(reply))
    else:
        from kvtierd.cli.console import Console

        Console().print(render(reply))
    if any(node.error_code for node in reply.nodes):
        raise typer.Exit(1)


def render(reply: pb.ClusterEnginesReply) -> RenderableType:
    """Returns the table of engines, the table of free cards, and a line for each node that has not answered."""
    from rich.console import Group

    from kvtierd.cli.console import FittedTable, state_cell, styled_text

    engine_table = FittedTable(
        "NODE", "ENGINE", "MODEL", "STATE", "CARDS", *_FIGURES, right=_FIGURES, movable=("MODEL", "TTFT P50")
    )
    card_table = FittedTable("NODE", "FREE CARDS")
    for node in reply.nodes:
        name = node.name + (" *" if node.this_node else "")
        card_table.add_row(name, _format_free_cards(node))
        for row in node.engines:
            cards = format_ranges(row.cards) or "-"
            engine_table.add_row(
                name, row.name, row.model or "-", state_cell(row.state), cards, *_format_figures(row)
            )
    parts: list[RenderableType] = []
    if any(node.emulated for node in reply.nodes):
        parts.append(styled_text("EMULATED", style="bold magenta"))
    has_engines = any(node.engines for node in reply.nodes)
    parts += [engine_table if has_engines else "no engine is known", "", card_table]
    parts += [styled_text(f"! {_format_error(node)}", style="bold red") for node in reply.nodes if node.error]
    return Group(*parts)


def _format_error(node: pb.NodeEngines) -> str:
    names_node = node.error.startswith(f"{node.name} ")
    return node.error if names_node else f"{node.name}: {node.error}"


def _format_figures(row: pb.EngineRow) -> list[str]:
    """Returns the cells of ``_FIGURES``, with "-" where nothing was measured."""
    from kvtierd.cli.model_table import format_ttft

    return [
        str(row.running) if row.HasField("running") else "-",
        str(row.waiting) if row.HasField("waiting") else "-",
        format_ttft(row.ttft_p50_seconds) if row.HasField("ttft_p50_seconds") else "-",
        format_ttft(row.ttft_p95_seconds) if row.HasField("ttft_p95_seconds") else "-",
    ]


def _format_free_cards(node: pb.NodeEngines) -> str:
    if node.witness:
        return "none (a witness)"
    if not node.HasField("card_count"):
        return "unknown"
    count = f"{len(node.free_cards)} of {node.card_count}"
    return f"{count}: {format_ranges(node.free_cards)}" if node.free_cards else count


def format_ranges(numbers: Iterable[int]) -> str:
    """Returns the numbers in order, with runs as ranges: ``0-3,6``."""
    ranges = []
    # Within a run, a number and its position grow together.
    for _, pairs in itertools.groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0]):
        run = [number for _, number in pairs]
        ranges.append(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]))
    return ",".join(ranges)
