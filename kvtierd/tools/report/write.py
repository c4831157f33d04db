"""Reads runs and writes their report: JSON, text, plots, page."""

import base64
import html
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import kvtierd
from kvtierd.base.files import PRIVATE_MODE, write_atomic
from kvtierd.base.sanitize import sanitize
from kvtierd.tools.load.results import read_requests, read_result
from kvtierd.tools.report.plots import (
    RenderedPlot,
    RunData,
    comparison_plot,
    distribution_plot,
    timeline_plot,
)
from kvtierd.tools.report.rows import Row, build_comparison_rows, describe_evictions, emulation_notice
from kvtierd.tools.report.table import comparison_tables, format_comparison, format_run

_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; color: #222; background: #fff;
  margin: 2rem auto; max-width: 1000px; padding: 0 1rem; overflow-wrap: anywhere }
h1 { font-size: 1.5rem } h2 { font-size: 1.15rem; margin-top: 2.2rem }
.wide { overflow-x: auto }
table { border-collapse: collapse; width: 100%; margin-bottom: 1.2rem;
  font-variant-numeric: tabular-nums; white-space: nowrap }
th, td { padding: .35rem .55rem; text-align: right; border-bottom: 1px solid #ddd }
th:first-child, td:first-child { text-align: left; white-space: normal; width: 28%; min-width: 8rem }
th { font-weight: 600; border-bottom: 2px solid #888 }
.main .better td:last-child { font-weight: 600; color: #1b7837 } .partial { color: #b30000; font-weight: 600 }
img { max-width: 100%; height: auto }
pre { background: #f6f6f6; padding: .8rem; white-space: pre-wrap; font-size: 13px }
.note { color: #555 }
.emulated { position: sticky; top: 0; padding: .5rem .8rem; font-weight: 600; color: #fff; background: #8a4fbf }
"""
_LEGEND = (
    "TTFT: time to first token; saving and speed-up compare its mean with the first run. L1, L2, L3: share of all"
    " prompt tokens found in that tier; they add up to the hit rate. Without them, the hit rate is what the answers"
    " report as cached; ≥ marks a run in which some answers report nothing. TPOT: mean time per output token."
    " E2E: mean time per request."
)


class Report(NamedTuple):
    """The report's rows, its text version and the files written."""

    rows: list[Row]
    text: str
    files: list[Path]


def write_report(runs: Sequence[Path], output: Path) -> Report:
    """Writes the report of these runs' directories into ``output``.

    Raises:
        WorkloadError: a directory holds no run; matplotlib is missing.
        StateError: the report cannot be written.
    """
    results = [read_result(directory) for directory in runs]
    for directory, result in zip(runs, results, strict=True):
        result["label"] = result.get("label") or directory.name
    rows = build_comparison_rows(results)
    data = [
        RunData(sanitize(row["label"]), read_requests(directory), result.get("timeline") or [], row)
        for directory, result, row in zip(runs, results, rows, strict=True)
    ]
    plots: list[RenderedPlot] = [distribution_plot(data), timeline_plot(data)]
    text = format_run(results[0])
    if len(data) > 1:
        plots.insert(0, comparison_plot(data))
        text = format_comparison(rows)
    made_by = f"made by kvtierctl bench report, kvtierd {kvtierd.__version__}"
    contents = {
        "report.json": json.dumps({"runs": rows, "results": results}, indent=2, ensure_ascii=False) + "\n",
        "report.txt": text,
        "report.html": render_page(rows, results, plots, made_by=made_by),
        **{f"{plot.name}.svg": plot.svg for plot in plots},
    }
    files = []
    # Private like the runs, whose errors may quote prompts.
    for name, content in contents.items():
        write_atomic(output / name, content.encode("utf-8", errors="replace"), mode=PRIVATE_MODE)
        files.append(output / name)
    for plot in plots:
        write_atomic(output / f"{plot.name}.png", plot.png, mode=PRIVATE_MODE)
        files.append(output / f"{plot.name}.png")
    return Report(rows, text, sorted(files))


# -- Renders the report as a self-contained HTML page without scripts or external resources.


def render_page(
    rows: Sequence[Row], results: Sequence[Mapping[str, Any]], plots: Sequence[RenderedPlot], *, made_by: str
) -> str:
    """Returns the report's HTML. Text from outside (labels, error texts) is escaped."""
    main, details = comparison_tables(rows)
    title = " · ".join(row["label"] for row in rows)
    parts = [
        "<!doctype html>\n<html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>",
        f"<title>{_escape_html(title)}</title><style>{_STYLE}</style>",
        _render_emulation_banner(rows),
        f"<h1>{_escape_html(title)}</h1>",
        _render_table(main, rows, "main"),
        _render_table(details, rows, "details"),
        f"<p class=note>{_LEGEND}</p>",
        *(
            f"<p class=note>No speed-up is reported for {_escape_html(r['label'])}:"
            f" {_escape_html(r['no_speed_up_because'])}.</p>"
            for r in rows
            if r["no_speed_up_because"]
        ),
        *(f"<p class=note>Note: {_escape_html(line)}.</p>" for line in describe_evictions(rows)),
    ]
    for plot in plots:
        data = base64.b64encode(plot.png).decode()
        parts.append(
            f"<h2>{_escape_html(plot.title)}</h2><img alt='{_escape_html(plot.title)}' src='data:image/png;base64,{data}'>"
        )
    parts += [
        f"<h2>{_escape_html(result.get('label') or 'run')}</h2><pre>{html.escape(format_run(result))}</pre>"
        for result in results
    ]
    parts.append(f"<p class=note>{_escape_html(made_by)}</p></html>\n")
    return "".join(parts)


def _render_emulation_banner(rows: Sequence[Row]) -> str:
    """Returns an HTML notice if a run was emulated or may have been, else "".

    The notice keeps a forwarded page from passing for a measurement on an NPU.
    """
    if notice := emulation_notice(rows):
        return f"<p class=emulated>{_escape_html(notice)}</p>"
    if any(row["emulated"] is None for row in rows):
        return "<p class=note>It was not recorded whether the server ran on an NPU or in emulation.</p>"
    return ""


def _render_table(table: Sequence[Sequence[str]], rows: Sequence[Row], css_class: str) -> str:
    """Returns ``table`` as HTML, with the runs' labels as the first column. Only the labels are escaped.

    ``table`` begins with its headings. ``rows`` supply the labels, and mark partial and faster runs.
    """
    head, *body = table
    parts = [f"<div class=wide><table class={css_class}><tr><th>Run", *(f"<th>{name}" for name in head)]
    for row, cells in zip(rows, body, strict=True):
        label = _escape_html(row["label"]) + (
            "" if row["complete"] else " <span class=partial>partial</span>"
        )
        parts.append("<tr class=better>" if (row["speed_up"] or 0) > 1 else "<tr>")
        parts += [f"<td>{cell}" for cell in (label, *cells)]
    return "".join(parts) + "</table></div>"


def _escape_html(value: str) -> str:
    """Returns the text sanitized and escaped for HTML."""
    return html.escape(sanitize(value))
