"""Formats a run, or a comparison of runs, as plain text. No I/O."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from kvtierd.base.sanitize import sanitize
from kvtierd.base.wording import EMULATED_NOTICE
from kvtierd.tools.report.rows import Row, describe_evictions, emulation_notice, hit_rate_of

MAX_TABLE_COLUMNS = 100
_METRICS = (
    ("TTFT", "ttft_seconds"),
    ("TPOT", "tpot_seconds"),
    ("inter-token", "inter_token_seconds"),
    ("end to end", "e2e_seconds"),
)
_COLUMNS = ("mean", "min", "max", "p50", "p75", "p90", "p99", "count")
_Column = tuple[str, str, Callable[[Any], str]]  # of a comparison: title, field of a row, formatter


def format_run(result: Mapping[str, Any]) -> str:
    """Returns a run's latencies, throughput, hits by tier, errors and notes as text."""
    summary = result["summary"]
    lines = [_headline(result)]
    if result.get("emulated"):
        lines.append(EMULATED_NOTICE)
    head = ("", *(c.upper() for c in _COLUMNS))
    body = [
        (name, *("-" if not summary[key] else _format_statistic(summary[key][c], c) for c in _COLUMNS))
        for name, key in _METRICS
    ]
    lines += ["", *align_columns([head, *body])]
    lines += ["", *_throughput_lines(summary)]
    tiers = result.get("tiers")
    hit_rate, is_lower_bound = hit_rate_of(result)
    if hit_rate is not None and (tiers or {}).get("hit_rate") is None:
        share = format_hit_rate(hit_rate, is_lower_bound=is_lower_bound)
        lines.append(f"hit rate         {share} of the prompt tokens, by the answers, which name no tier")
    elif tiers:
        lines += ["", *_tier_table_lines(tiers)]
    if summary["errors"]:
        lines += [
            "",
            f"{summary['failed']} of {summary['requests']} requests failed; the latencies above exclude them:",
        ]
        lines += [f"  {e['count']:>6} x {e['kind']}: {e['example']}" for e in summary["errors"]]
    if result.get("requests_not_sent"):
        lines.append(f"{result['requests_not_sent']} later turns were not sent after a failed one")
    lines += [f"note: {note}" for note in result["notes"]]
    return _join_lines(lines)


def format_comparison(rows: Sequence[Row]) -> str:
    """Returns the comparison as two text tables, followed by the reasons for omitted speed-ups."""
    main, details = comparison_tables(rows)
    lines = [*_table_lines(main, rows), "", *_table_lines(details, rows)]
    if notice := emulation_notice(rows):
        lines.insert(0, notice)
    lines += [
        f"no speed-up is reported for {row['label']}: {row['no_speed_up_because']}"
        for row in rows
        if row["no_speed_up_because"]
    ]
    lines += [f"note: {line}" for line in describe_evictions(rows)]
    return _join_lines(lines)


def format_short_comparison(rows: Sequence[Row]) -> str:
    """Returns the main table alone and without the p99, which says nothing about a few requests."""
    columns = [column for column in _main_columns() if column[1] != "ttft_p99_seconds"]
    return _join_lines(_table_lines(_table_cells(columns, rows), rows))


def _table_lines(cells: Sequence[Sequence[str]], rows: Sequence[Row]) -> list[str]:
    head, *body = cells
    labels = [row["label"] + ("" if row["complete"] else " (PARTIAL)") for row in rows]
    return _prepend_labels(["RUN", *labels], align_columns([[name.upper() for name in head], *body], left=0))


def _main_columns() -> list[_Column]:
    return [
        ("Hit rate", "hit_rate", format_percent),
        ("TTFT mean", "ttft_mean_seconds", format_latency),
        ("TTFT p50", "ttft_p50_seconds", format_latency),
        ("TTFT p99", "ttft_p99_seconds", format_latency),
        ("TTFT saved", "ttft_reduction", format_percent),
        ("Speed-up", "speed_up", _format_speed_up),
    ]


def comparison_tables(rows: Sequence[Row]) -> list[list[list[str]]]:
    """Returns the cells of the main table and the details table: a header, then a line per run, without labels."""
    details = (
        ("Requests", "requests", str),
        ("Failed", "failed", str),
        ("L1 of all", "l1_share", format_percent),
        ("L2 of all", "l2_share", format_percent),
        ("L3 of all", "l3_share", format_percent),
        ("TPOT", "tpot_mean_seconds", format_latency),
        ("E2E", "e2e_mean_seconds", format_latency),
        ("Tokens/s", "output_tokens_per_second", "{:.1f}".format),
    )
    return [_table_cells(_main_columns(), rows), _table_cells(details, rows)]


def _table_cells(columns: Sequence[_Column], rows: Sequence[Row]) -> list[list[str]]:
    """Returns a header and a line of formatted cells per row."""
    body = [[_format_cell(column, row) for column in columns] for row in rows]
    return [[name for name, _, _ in columns], *body]


def _format_cell(column: _Column, row: Row) -> str:
    _, key, formatted = column
    if key == "hit_rate":
        return format_hit_rate(row[key], is_lower_bound=row["hit_rate_is_lower_bound"])
    return formatted(row[key])


def _prepend_labels(labels: Sequence[str], figures: Sequence[str]) -> list[str]:
    """Puts each label before its line of figures, or above it if the table would become too wide."""
    # ``figures[0]`` is the header. Its cells are right-aligned, so it has the full width; 2 is the gap that
    # ``align_columns`` adds.
    room = MAX_TABLE_COLUMNS - len(figures[0]) - 2
    fits = [_display_width(sanitize(label).expandtabs()) <= room for label in labels]
    cells = [(label if fit else "", line) for label, fit, line in zip(labels, fits, figures, strict=True)]
    lines = []
    for label, fit, line in zip(labels, fits, align_columns(cells), strict=True):
        lines += [line] if fit else [label, line]
    return lines


def _format_speed_up(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f} x"


def align_columns(rows: Sequence[Sequence[str]], *, left: int = 1) -> list[str]:
    """Returns the rows as lines of aligned columns: the first ``left`` left-aligned, the others right-aligned.

    Control characters are escaped. Rows of unequal length raise ``ValueError``.
    """
    lines = [""] * len(rows)
    for number, column in enumerate(zip(*rows, strict=True)):
        cells = [sanitize(cell).expandtabs() for cell in column]
        width = max(map(_display_width, cells))
        for i, cell in enumerate(cells):
            padding = " " * (width - _display_width(cell))
            lines[i] += ("  " if number else "") + (cell + padding if number < left else padding + cell)
    return [line.rstrip() for line in lines]


def _display_width(text: str) -> int:
    """Returns the text's width in terminal columns. A Chinese character takes two."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def _join_lines(lines: Sequence[str]) -> str:
    """Joins lines, each with a final newline, escaping control characters in labels and server errors."""
    return "".join(f"{sanitize(line)}\n" for line in lines)


def format_latency(seconds: float | None) -> str:
    """Formats seconds, as in 12.3 ms or 1.23 s; "-" for ``None``."""
    if seconds is None:
        return "-"
    if seconds < 1:
        return f"{seconds * 1000:.1f} ms"
    return f"{seconds:.2f} s" if seconds < 100 else f"{seconds:.0f} s"


def format_percent(share: float | None) -> str:
    """Formats a ratio as a percentage, or "-" if unknown."""
    return "-" if share is None else f"{share:.1%}"


def format_hit_rate(share: float | None, *, is_lower_bound: bool) -> str:
    """Formats a hit rate as a percentage, a lower bound with "≥" before it."""
    return ("≥ " if is_lower_bound else "") + format_percent(share)


def _format_statistic(value: float, column: str) -> str:
    """Formats the value as an integer in the "count" column, else as a duration."""
    return f"{value:.0f}" if column == "count" else format_latency(value)


def _headline(result: Mapping[str, Any]) -> str:
    """Returns a line with the run's label, successful requests and duration, marked PARTIAL if incomplete."""
    summary = result["summary"]
    label = result.get("label")
    text = f"{label}: " if label else ""
    text += f"{summary['succeeded']} of {summary['requests']} requests succeeded in {format_latency(summary['seconds'])}"
    if not result["complete"]:
        sessions = result["sessions"]
        text = f"PARTIAL ({result['ended']}) {text}; {sessions['done']} of {sessions['planned']} conversations finished"
    return text


def _throughput_lines(summary: Mapping[str, Any]) -> list[str]:
    """Returns three lines: the throughput, the mean concurrency and the token counts."""
    total = summary["total_tokens_per_second"]
    cached = summary["cached_tokens"]
    prompt = summary["prompt_tokens"]
    return [
        f"throughput       {summary['requests_per_second']:.2f} requests/s, "
        f"{summary['output_tokens_per_second']:.1f} output tokens/s"
        + ("" if total is None else f", {total:.1f} tokens/s in total"),
        f"concurrency      {summary['mean_concurrency']:.1f} requests on average",
        f"tokens           {'unknown' if prompt is None else f'{prompt:,}'} in prompts"
        + ("" if cached is None else f" ({cached:,} reported as cached)")
        + f", {summary['output_tokens']:,} in answers",
    ]


def _tier_table_lines(tiers: Mapping[str, Any]) -> list[str]:
    """Returns the table of queried tokens, hits and hit rates by tier and in total, with two footnotes."""
    rows: list[tuple[str, ...]] = [("TIER", "ASKED FOR", "FOUND", "HIT RATE", "OF ALL")]
    for name in ("l1", "l2", "l3"):
        tier = tiers[name]
        if tier["query_tokens"] is not None or tier["hit_tokens"] is not None:
            counts = ("-" if tier[k] is None else f"{tier[k]:,}" for k in ("query_tokens", "hit_tokens"))
            rows.append(
                (name.upper(), *counts, format_percent(tier["hit_rate"]), format_percent(tier["share"]))
            )
    hit_tokens = tiers["hit_tokens"]
    query_tokens = tiers["looked_up_tokens"]
    rows.append(
        (
            "all",
            "-" if query_tokens is None else f"{query_tokens:,}",
            "-" if hit_tokens is None else f"{hit_tokens:,}",
            format_percent(tiers["hit_rate"]),
            format_percent(tiers["hit_rate"]),
        )
    )
    return [
        *align_columns(rows),
        f"(tokens, by the counters at {tiers['source']})",
        "(a tier is asked for what the tiers above missed, and its hit rate is a share of that)",
    ]
