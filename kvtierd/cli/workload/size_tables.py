"""Renders the result of kvtierctl size as tables."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvtierd.cli.common import print_text
from kvtierd.quantities import format_size

if TYPE_CHECKING:
    from kvtierd.workload.sizing.curve import HitCurve
    from kvtierd.workload.sizing.demand import PoolSize
    from kvtierd.workload.sizing.figures import TokenFigure
    from kvtierd.workload.sizing.hit_rates import HitRates
    from kvtierd.workload.sizing.trace import TraceFacts

GB = 1000**3
LEFT_OUT = "left out or changed: "
_SHOWN_SHARES = (0.25, 0.5, 0.75, 0.9, 0.95, 1.0)


def show(
    asked: list[TokenFigure],
    figure: TokenFigure | None,
    pool: PoolSize | None,
    traced: tuple[HitRates, HitCurve, TraceFacts] | None,
    answer: dict[str, Any],
    plot: Path | None,
) -> None:
    """Prints sources, disagreements, curve, pool and settings."""
    from kvtierd.cli.console import Console, styled

    console = Console()
    if asked:
        console.print(_sources(asked))
    left_out = [note for note in answer["notes"] if note.startswith(LEFT_OUT)]
    for line in answer["conditions"]:
        console.print(styled(("CONDITION", "bold yellow"), f"  {line}"))
    for line in answer["disagreements"]:
        console.print(styled(("THEY DISAGREE", "bold yellow"), f"  {line}"))
    if figure is not None and len(asked) > 1:
        console.print(f"what counts: {figure.source}, {figure.bytes_per_token:,.0f} bytes per token")
    if traced is not None:
        console.print()
        console.print(_trace_line(traced))
        for line in left_out:
            console.print(styled((line, "yellow")))
        if traced[0].max_hit_rate:
            console.print(_curve(traced, figure))
            if "ssd" in answer:
                console.print()
                console.print(
                    f"with {format_size(answer['ssd']['dram_bytes'])} of DRAM and one SSD on each host:"
                )
                console.print(_ssd_curve(answer["ssd"]))
        elif not asked or "ssd" in answer:
            console.print("no block comes twice: no pool of any size would have a hit")
    if pool is not None:
        console.print()
        console.print(_pool(pool, answer))
        console.print()
        console.print("settings (kvtierctl plan checks them against this host):")
        print_text(*pool.settings.splitlines())
    elif "pool_bytes" in answer:
        console.print()
        console.print(f"pool must hold  {answer['pool_bytes'] / GB:,.2f} GB of KV cache")
    for note in answer["notes"]:
        if note not in left_out and note not in answer["conditions"]:
            console.print(f"note  {note}")
    if plot is not None:
        console.print(f"drawn: {plot}")


def _sources(asked: list[TokenFigure]) -> Any:
    from rich import box
    from rich.table import Table

    from kvtierd.workload.sizing.figures import per_1k

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    table.add_column("SOURCE", overflow="fold")
    table.add_column("BYTES/TOKEN", justify="right")
    table.add_column("PER 1,000 TOKENS")
    table.add_column("FROM", overflow="fold")
    for name, figure in (row for f in asked for row in f.engines or [(f.source, f)]):
        known = figure.bytes_per_token
        table.add_row(
            name,
            "unknown" if known is None else f"{known:,.0f}",
            "unknown" if known is None else per_1k(known),
            figure.details,
        )
    return table


def _trace_line(traced: tuple[HitRates, HitCurve, TraceFacts]) -> str:
    rates, _, facts = traced
    return (
        f"{rates.requests:,} requests ({facts.form}), {rates.prompt_tokens:,} {facts.unit}, {rates.blocks:,} blocks of"
        f" {facts.block_tokens}, {rates.distinct_blocks:,} different"
    )


def _curve(traced: tuple[HitRates, HitCurve, TraceFacts], figure: TokenFigure | None) -> Any:
    from rich import box
    from rich.table import Table

    from kvtierd.workload.sizing.hit_rates import KNEE_SHARE, size_for

    rates, curve, facts = traced
    per_token = figure.bytes_per_token if figure is not None else None
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    table.add_column("POOL HOLDS", justify="right")
    table.add_column("HIT RATE", justify="right")
    table.add_column("OF AN ENDLESS POOL'S HITS")
    if rates.max_hit_rate:
        for share in _SHOWN_SHARES:
            blocks = size_for(curve, share)
            rate = min(1.0, float(curve.hits(blocks)) * facts.block_tokens / rates.prompt_tokens)
            tokens = blocks * facts.block_tokens
            mark = "  <- knee" if share == KNEE_SHARE else ""
            table.add_row(
                f"{tokens * per_token / GB:,.3f} GB" if per_token else f"{tokens:,} tokens",
                f"{rate:.1%}",
                f"{rate / rates.max_hit_rate:.0%}{mark}",
            )
    return table


def _ssd_curve(ssd: dict[str, Any]) -> Any:
    from rich import box
    from rich.table import Table

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for name in ("SSD", "POOL HOLDS", "HIT RATE", "FROM SSD", "WRITTEN", ""):
        table.add_column(name, justify="right")
    for point in ssd["curve"]:
        table.add_row(
            format_size(point["ssd_bytes"]) if point["ssd_bytes"] else "none",
            f"{point['pool_bytes'] / GB:,.2f} GB",
            f"{point['hit_rate']:.1%}",
            f"{point['ssd_hit_rate']:.1%}",
            f"{point['written_bytes'] / GB:,.1f} GB",
            "<- chosen" if point == ssd["chosen"] else "",
        )
    return table


def _pool(pool: PoolSize, answer: dict[str, Any]) -> Any:
    from rich.table import Table

    table = Table(box=None, pad_edge=False, show_header=False)
    table.add_column(no_wrap=True)
    table.add_column(overflow="fold")
    table.add_row(
        "pool must hold", f"{pool.kv_bytes / GB:,.2f} GB ({format_size(pool.kv_bytes)}) of KV cache"
    )
    table.add_row(
        "dram",
        f"{format_size(pool.dram_bytes)} on {'this host' if pool.nodes == 1 else f'each of {pool.nodes} hosts'}:"
        f" below {pool.evict_high} % of it",
    )
    table.add_row("dram.size", f"{format_size(pool.dram_bytes_per_card)} for each of {pool.cards} cards")
    pages = pool.hugepages
    table.add_row(
        "hugepages",
        f"{pages.pages:,} x {format_size(pages.page_size_bytes)} = {format_size(pages.pages * pages.page_size_bytes)}"
        if pages.pages
        else f"none needed ({pool.plan.protocol})",
    )
    table.add_row("thresholds", f"evict from {pool.evict_high} % down to {pool.evict_low} %")
    expected = answer.get("expected_hit_rate")
    if expected:
        table.add_row(
            "hit rate",
            f"{expected['least']:.1%} to {expected['most']:.1%}: MemCache evicts in batches between the thresholds",
        )
    return table
