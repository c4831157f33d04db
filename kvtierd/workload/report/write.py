"""Reads runs and writes their report: JSON, text, plots, page."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import kvtierd
from kvtierd.base.files import PRIVATE_MODE, write_atomic
from kvtierd.base.sanitize import sanitize
from kvtierd.workload.load.results import read_requests, read_result
from kvtierd.workload.report.page import render_page
from kvtierd.workload.report.plots import (
    RenderedPlot,
    RunData,
    comparison_plot,
    distribution_plot,
    timeline_plot,
)
from kvtierd.workload.report.rows import Row, build_comparison_rows
from kvtierd.workload.report.table import format_comparison, format_run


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
