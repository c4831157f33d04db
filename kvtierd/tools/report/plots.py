"""Plots runs with matplotlib as PNG and SVG; needs no display."""

import io
import math
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvtierd.base.sanitize import sanitize
from kvtierd.tools.load.measure import RequestRecord
from kvtierd.tools.optional_imports import import_optional
from kvtierd.tools.report.rows import emulation_notice
from kvtierd.tools.report.table import format_hit_rate

PURPOSE: Final = "draw the plots of a report"
# Safe for colour-blind readers.
COLORS: Final = (
    "#4477aa",
    "#ee6677",
    "#228833",
    "#ccbb44",
    "#66ccee",
    "#aa3377",
    "#bbbbbb",
)
TIER_COLORS: Final = {"l1": "#4477aa", "l2": "#ccbb44", "l3": "#228833"}  # the hues of docs/tiers.svg
TIER_NAMES: Final = {"l1": "L1 (device)", "l2": "L2 (host)", "l3": "L3 (pool)"}
MAX_POINTS: Final = 20_000
_STYLE: Final = {
    "svg.hashsalt": "kvtierd",
    "svg.fonttype": "none",
    "font.size": 10,
    "text.parse_math": False,  # a $ in a label is a $
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.alpha": 0.25,
    "legend.frameon": False,
}


class RenderedPlot(NamedTuple):
    """A rendered plot, as PNG and SVG."""

    name: str
    title: str
    png: bytes
    svg: str


class RunData(NamedTuple):
    """What plots need of a run."""

    label: str
    records: Sequence[RequestRecord]
    timeline: Sequence[Mapping[str, Any]]
    row: Mapping[str, Any]


def distribution_plot(runs: Sequence[RunData]) -> RenderedPlot:
    """Plots the cumulative distribution of TTFT, with one line per run. Failed requests are left out."""
    pyplot = import_headless_pyplot()
    lines = []
    with pyplot.rc_context(_STYLE):
        figure, axes = pyplot.subplots(figsize=(10, 4.2), layout="constrained")
        for number, run in enumerate(runs):
            values = sorted(r.ttft_seconds for r in run.records if r.ok and r.ttft_seconds is not None)
            if not values:
                continue
            shares = [(i + 1) / len(values) for i in range(len(values))]
            lines += axes.step(
                values, shares, where="post", color=_run_color(number), label=run.label, linewidth=1.8
            )
            middle = values[(len(values) - 1) // 2]
            axes.plot([middle], [0.5], "o", color=_run_color(number), markersize=4)
        axes.set_xlabel("time to first token, seconds")
        axes.set_ylabel("share of requests")
        axes.set_ylim(0, 1.02)
        axes.set_xlim(left=0)
        if lines:  # named one by one: by itself a legend leaves out labels that begin with _
            labels = [line.get_label() for line in lines]
            axes.legend(lines, labels, loc="best", fontsize=9, frameon=False)
    return _render_figure(figure, runs, "ttft-distribution", "Time to first token: distribution")


def timeline_plot(
    runs: Sequence[RunData], event_seconds: Mapping[str, Mapping[str, float]] | None = None
) -> RenderedPlot:
    """Plots each request's TTFT over its start time, and below that the hit share by tier, in a column per run.

    Failed requests are marked at 0, and the points of a very long run are thinned out.

    ``event_seconds`` has, by a run's label, the named moments to mark in that run.
    """
    pyplot = import_headless_pyplot()
    with pyplot.rc_context(_STYLE):
        # At most three runs side by side, so that the text stays readable at the page's width.
        # A band is one row of runs, and takes two rows of the grid. ``runs`` must not be empty.
        bands = math.ceil(len(runs) / 3)
        columns = math.ceil(len(runs) / bands)
        figure = pyplot.figure(figsize=(10, 4.8 * bands), layout="constrained")
        grid = figure.add_gridspec(2 * bands, columns, height_ratios=[3, 2] * bands)
        for number, run in enumerate(runs):
            band, column = divmod(number, columns)
            above = figure.add_subplot(grid[2 * band, column], sharey=figure.axes[0] if number else None)
            below = figure.add_subplot(grid[2 * band + 1, column], sharex=above)
            above.tick_params(labelbottom=False)
            if not column:
                above.set_ylabel("time to first token, s")
                below.set_ylabel("share of all tokens")
            good = [r for r in run.records if r.ok and r.ttft_seconds is not None]
            step = max(1, len(good) // MAX_POINTS)
            above.plot(
                [r.started_seconds for r in good[::step]],
                [r.ttft_seconds for r in good[::step]],
                ".",
                color=_run_color(number),
                markersize=4 if len(good) > 200 else 8,
                alpha=0.7,
            )
            failed = [r.started_seconds for r in run.records if not r.ok]
            if failed:
                above.plot(failed, [0] * len(failed), "x", color="#cc3311", label=f"{len(failed)} failed")
                above.legend(loc="best", fontsize=9, frameon=False)
            above.set_title(run.label)
            above.update_datalim([(0, 0)])
            above.margins(y=0.1)
            _draw_hit_rates(below, run.timeline)
            for event, seconds in (event_seconds or {}).get(run.label, {}).items():
                _mark_event(above, below, event, seconds)
            below.set_xlabel("seconds since the run's start")
        figure.axes[0].set_ylim(bottom=0)  # last: a limit ends the autoscaling of all shared axes
    return _render_figure(figure, runs, "ttft-over-time", "Time to first token and hit rate over time")


def comparison_plot(runs: Sequence[RunData]) -> RenderedPlot:
    """Plots the runs' mean, p50 and p99 TTFT as bars, beside their hit rates stacked by tier."""
    pyplot = import_headless_pyplot()
    with pyplot.rc_context(_STYLE):
        figure, (left, right) = pyplot.subplots(
            1, 2, figsize=(max(10, 2.8 * len(runs)), 4.2), width_ratios=[7, 5], layout="constrained"
        )
        names = ("mean", "p50", "p99")
        for offset, (name, shade) in enumerate(zip(names, (1.0, 0.65, 0.35), strict=True)):
            heights = [run.row[f"ttft_{name}_seconds"] or 0 for run in runs]
            # The three bars of run ``i`` are centred on ``i``: 0.26 apart, and 0.24 wide to leave a gap.
            places = [i + (offset - 1) * 0.26 for i in range(len(runs))]
            bars = left.bar(places, heights, 0.24, color=COLORS[0], alpha=shade, label=name)
            left.bar_label(bars, [_format_seconds(h) for h in heights], fontsize=8, padding=2)
        left.set_ylabel("time to first token, seconds")
        left.margins(y=0.12)
        bottoms = [0.0] * len(runs)
        for tier in ("l1", "l2", "l3"):
            shares = [run.row[f"{tier}_share"] for run in runs]
            if all(s is None for s in shares):
                continue
            tier_heights = [s or 0.0 for s in shares]
            right.bar(
                range(len(runs)),
                tier_heights,
                0.5,
                bottom=bottoms,
                color=TIER_COLORS[tier],
                label=TIER_NAMES[tier],
            )
            bottoms = [b + k for b, k in zip(bottoms, tier_heights, strict=True)]
        # The answers tell only the total.
        untiered = [
            0.0 if bottom else run.row["hit_rate"] or 0.0 for run, bottom in zip(runs, bottoms, strict=True)
        ]
        if any(untiered):
            right.bar(range(len(runs)), untiered, 0.5, color="#999999", label="tier unknown")
        for place, run in enumerate(runs):
            rate = run.row["hit_rate"]
            is_lower_bound = run.row["hit_rate_is_lower_bound"]
            text = "unknown" if rate is None else format_hit_rate(rate, is_lower_bound=is_lower_bound)
            right.text(place, bottoms[place] + untiered[place] + 0.015, text, ha="center", fontsize=8)
        right.set_ylim(0, 1.05)
        right.set_ylabel("share of all prompt tokens found")
        for axes in (left, right):
            axes.set_xticks(range(len(runs)), [_wrap_label_at_plus(run.label) for run in runs])
            axes.grid(visible=False, axis="x")
        handles, _ = right.get_legend_handles_labels()
        for axes in (left, right) if handles else (left,):
            axes.legend(loc="upper center", bbox_to_anchor=(0.5, 1.14), ncols=3, frameon=False)
    return _render_figure(figure, runs, "comparison", "Runs compared")


def _mark_event(above: Any, below: Any, event: str, seconds: float) -> None:
    for axes in (above, below):
        axes.axvline(seconds, color="#333333", linestyle="--", linewidth=1)
    above.text(seconds, 1, f" {event}", transform=above.get_xaxis_transform(), va="top", fontsize=9)


def _draw_hit_rates(axes: Any, timeline: Sequence[Mapping[str, Any]]) -> None:
    """Stacks each tier's share of all queried tokens over time, skipping intervals without queries.

    Without any query, draws a notice instead.
    """
    axes.set_ylim(0, 1.05)
    points = [p for p in timeline if p.get("looked_up")]
    if not points:
        axes.text(
            0.5, 0.5, "hits over time are unknown", transform=axes.transAxes, ha="center", color="#888888"
        )
        return
    # Each point stands for the time from the reading before it.
    points = [{**points[0], "seconds": 0.0}, *points]
    seconds = [p["seconds"] for p in points]
    names = [t for t in ("l1", "l2", "l3") if any(p.get(t) is not None for p in points)]
    layers = [[(p.get(t) or 0) / p["looked_up"] for p in points] for t in names]
    axes.stackplot(
        seconds,
        layers,
        labels=[TIER_NAMES[t] for t in names],
        colors=[TIER_COLORS[t] for t in names],
        alpha=0.75,
        step="pre",
    )
    # Above the axes, because the areas can fill them.
    axes.legend(
        loc="lower right", bbox_to_anchor=(1, 1), ncols=3, fontsize=8, handlelength=1, borderaxespad=0
    )


def import_headless_pyplot() -> Any:
    """Switches matplotlib to the Agg backend and returns pyplot. Raises ``WorkloadError`` without matplotlib."""
    matplotlib = import_optional("matplotlib", PURPOSE)
    matplotlib.use("Agg")
    return import_optional("matplotlib.pyplot", PURPOSE)


def _render_figure(figure: Any, runs: Sequence[RunData], name: str, title: str) -> RenderedPlot:
    """Returns the figure as PNG and SVG, with the emulation notice if there is one, and closes the figure.

    ``runs`` only decide the notice. ``title`` is not drawn.
    """
    pyplot = import_headless_pyplot()
    try:
        with pyplot.rc_context(_STYLE):
            # In the picture itself, because a plot is often passed on without its report.
            if notice := emulation_notice([run.row for run in runs]):
                figure.suptitle(sanitize(notice), color="#8a4fbf", fontweight="bold", fontsize=11)
            png = io.BytesIO()
            svg = io.StringIO()
            figure.savefig(png, format="png", dpi=130, metadata={"Software": None})
            figure.savefig(svg, format="svg", metadata={"Date": None, "Creator": None})
    finally:
        # pyplot keeps every figure until it is closed. Each plot function hands its figure over to be closed here.
        pyplot.close(figure)
    return RenderedPlot(name, title, png.getvalue(), svg.getvalue())


def _run_color(number: int) -> str:
    return COLORS[number % len(COLORS)]


def _format_seconds(seconds: float) -> str:
    """Returns the number without a unit, with three decimals below 1 and otherwise two."""
    return f"{seconds:.2f}" if seconds >= 1 else f"{seconds:.3f}"


def _wrap_label_at_plus(label: str) -> str:
    return label.replace(" + ", "\n+ ")
