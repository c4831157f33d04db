"""Renders the result of kvtierctl size as tables."""

from rich import box
from rich.table import Table

from kvtierd.cli.common import print_text
from kvtierd.cli.console import Console, styled_text
from kvtierd.quantities import format_size
from kvtierd.tools.sizing.demand import PoolSize
from kvtierd.tools.sizing.figures import GB, TokenFigure, format_per_1k_tokens
from kvtierd.tools.sizing.hit_rates import KNEE_SHARE, blocks_for_hit_share
from kvtierd.tools.sizing.result import Estimate, TraceResult
from kvtierd.tools.sizing.ssd import SsdCurve

# ``KNEE_SHARE`` must be among these, or no row is marked as the knee.
_SHOWN_SHARES = (0.25, 0.5, 0.75, 0.9, 0.95, 1.0)


def print_estimate(result: Estimate) -> None:
    """Prints sources, disagreements, curve, pool and settings."""
    console = Console()
    traced = result.traced
    if result.figures:
        console.print(_source_table(result.figures))
    for line in result.conditions:
        console.print(styled_text(("CONDITION", "bold yellow"), f"  {line}"))
    for line in result.disagreements:
        console.print(styled_text(("THEY DISAGREE", "bold yellow"), f"  {line}"))
    if result.best and result.bytes_per_token is not None and len(result.figures) > 1:
        console.print(f"what counts: {result.best.source}, {result.bytes_per_token:,.0f} bytes per token")
    if traced is not None:
        console.print()
        console.print(_format_trace_summary(traced))
        for line in traced.left_out:
            console.print(styled_text((line, "yellow")))
        if traced.rates.max_hit_rate:
            console.print(_hit_rate_curve_table(traced, result.bytes_per_token))
            if traced.ssd:
                console.print()
                console.print(f"with {format_size(traced.ssd.dram_bytes)} of DRAM and one SSD on each host:")
                console.print(_ssd_curve_table(traced.ssd))
        elif not result.figures or traced.ssd:
            console.print("no block comes twice: no pool of any size would have a hit")
    if result.pool is not None:
        console.print()
        console.print(_pool_size_table(result.pool, result.expected_hit_rate))
        console.print()
        console.print("settings (kvtierctl plan checks them against this host):")
        print_text(*result.pool.settings.splitlines())
    elif result.pool_bytes is not None:
        console.print()
        console.print(f"pool must hold  {result.pool_bytes / GB:,.2f} GB of KV cache")
    shown = {*result.conditions, *(traced.left_out if traced else ())}
    for note in result.notes:
        if note not in shown:
            console.print(f"note  {note}")
    if result.plot is not None:
        console.print(f"drawn: {result.plot}")


def _source_table(figures: list[TokenFigure]) -> Table:
    """Returns a table with a row for each figure. A figure that lists engines gets a row for each engine instead."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    table.add_column("SOURCE", overflow="fold")
    table.add_column("BYTES/TOKEN", justify="right")
    table.add_column("PER 1,000 TOKENS")
    table.add_column("FROM", overflow="fold")
    rows: list[tuple[str, TokenFigure]] = []
    for figure in figures:
        if figure.engines:
            rows.extend(figure.engines)
        else:
            rows.append((figure.source, figure))
    for name, figure in rows:
        bytes_per_token = figure.bytes_per_token
        table.add_row(
            name,
            "unknown" if bytes_per_token is None else f"{bytes_per_token:,.0f}",
            "unknown" if bytes_per_token is None else format_per_1k_tokens(bytes_per_token),
            figure.details,
        )
    return table


def _format_trace_summary(traced: TraceResult) -> str:
    rates = traced.rates
    facts = traced.facts
    return (
        f"{rates.requests:,} requests ({facts.form}), {rates.prompt_tokens:,} {facts.unit}, {rates.blocks:,} blocks of"
        f" {facts.block_tokens}, {rates.distinct_blocks:,} different"
    )


def _hit_rate_curve_table(traced: TraceResult, bytes_per_token: float | None) -> Table:
    """Returns a table of the pool size for each of ``_SHOWN_SHARES``; in tokens without ``bytes_per_token``."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    table.add_column("POOL HOLDS", justify="right")
    table.add_column("HIT RATE", justify="right")
    table.add_column("OF AN ENDLESS POOL'S HITS")
    for share in _SHOWN_SHARES:
        blocks = blocks_for_hit_share(traced.curve, share)
        rate = min(1.0, traced.hit_rate(blocks))
        tokens = blocks * traced.facts.block_tokens
        mark = "  <- knee" if share == KNEE_SHARE else ""
        table.add_row(
            f"{tokens * bytes_per_token / GB:,.3f} GB" if bytes_per_token else f"{tokens:,} tokens",
            f"{rate:.1%}",
            # ``print_estimate`` asks for this table only if ``max_hit_rate`` is above zero.
            f"{rate / traced.rates.max_hit_rate:.0%}{mark}",
        )
    return table


def _ssd_curve_table(ssd: SsdCurve) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for name in ("SSD", "POOL HOLDS", "HIT RATE", "FROM SSD", "WRITTEN", ""):
        table.add_column(name, justify="right")
    for point in ssd.curve:
        table.add_row(
            format_size(point.ssd_bytes) if point.ssd_bytes else "none",
            f"{point.pool_bytes / GB:,.2f} GB",
            f"{point.hit_rate:.1%}",
            f"{point.ssd_hit_rate:.1%}",
            f"{point.written_bytes / GB:,.1f} GB",
            "<- chosen" if point == ssd.chosen else "",
        )
    return table


def _pool_size_table(pool: PoolSize, hit_rate_range: tuple[float, float] | None) -> Table:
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
    if hit_rate_range:
        table.add_row(
            "hit rate",
            f"{hit_rate_range[0]:.1%} to {hit_rate_range[1]:.1%}: MemCache evicts in batches between the thresholds",
        )
    return table
