"""Formats a run, or a comparison of runs, as plain text. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from kvtierd.base.readable import readable
from kvtierd.base.wording import EMULATED_NOTICE
from kvtierd.workload.report.rows import Row, emulation_notice, was_emulated

MAX_TABLE_COLUMNS = 100
_METRICS = (
    ("TTFT", "ttft_seconds"),
    ("TPOT", "tpot_seconds"),
    ("inter-token", "inter_token_seconds"),
    ("end to end", "e2e_seconds"),
)
_COLUMNS = ("mean", "min", "max", "p50", "p75", "p90", "p99", "count")


def run_text(result: Mapping[str, Any]) -> str:
    """One run: latencies, throughput, hits by tier, errors, notes."""
    summary = result["summary"]
    lines = [_headline(result)]
    if was_emulated(result):
        lines.append(EMULATED_NOTICE)
    head = ("", *(c.upper() for c in _COLUMNS))
    body = [
        (name, *("-" if not summary[key] else _cell(summary[key][c], c) for c in _COLUMNS))
        for name, key in _METRICS
    ]
    lines += ["", *grid([head, *body])]
    lines += ["", *_throughput(summary)]
    tiers = result.get("tiers")
    if tiers:
        lines += ["", *_tiers(tiers)]
    if summary["errors"]:
        lines += [
            "",
            f"{summary['failed']} of {summary['requests']} requests failed; the latencies above exclude them:",
        ]
        lines += [f"  {e['count']:>6} x {e['kind']}: {e['example']}" for e in summary["errors"]]
    if result.get("requests_not_sent"):
        lines.append(f"{result['requests_not_sent']} later turns were not sent after a failed one")
    lines += [f"note: {note}" for note in result["notes"]]
    return _joined(lines)


def comparison_text(rows: Sequence[Row]) -> str:
    """The comparison as two tables, followed by the reasons for omitted speed-ups."""
    labels = [row["label"] + ("" if row["complete"] else " (PARTIAL)") for row in rows]
    lines: list[str] = []
    for head, *body in comparison_tables(rows):
        if lines:
            lines.append("")
        lines += _labelled(["RUN", *labels], grid([[name.upper() for name in head], *body], left=0))
    if notice := emulation_notice(rows):
        lines.insert(0, notice)
    lines += [
        f"no speed-up is reported for {row['label']}: {row['no_speed_up_because']}"
        for row in rows
        if row["no_speed_up_because"]
    ]
    return _joined(lines)


def comparison_tables(rows: Sequence[Row]) -> list[list[list[str]]]:
    """The main figures and the details. Each table has a header, then one line of cells per run, without its label."""
    main = (
        ("Hit rate", "hit_rate", percent),
        ("TTFT mean", "ttft_mean_seconds", duration),
        ("TTFT p50", "ttft_p50_seconds", duration),
        ("TTFT p99", "ttft_p99_seconds", duration),
        ("TTFT saved", "ttft_reduction", percent),
        ("Speed-up", "speed_up", _factor),
    )
    details = (
        ("Requests", "requests", str),
        ("Failed", "failed", str),
        ("L1 of all", "l1_share", percent),
        ("L2 of all", "l2_share", percent),
        ("L3 of all", "l3_share", percent),
        ("TPOT", "tpot_mean_seconds", duration),
        ("E2E", "e2e_mean_seconds", duration),
        ("Tokens/s", "output_tokens_per_second", "{:.1f}".format),
    )
    return [_table(main, rows), _table(details, rows)]


def _table(columns: Sequence[tuple[str, str, Callable[[Any], str]]], rows: Sequence[Row]) -> list[list[str]]:
    body = [[formatted(row[key]) for _, key, formatted in columns] for row in rows]
    return [[name for name, _, _ in columns], *body]


def _labelled(labels: Sequence[str], figures: Sequence[str]) -> list[str]:
    """Puts each label before its line of figures, or above it if the table would become too wide."""
    # ``figures[0]`` is the header. Its cells are right-aligned, so it has the full width; 2 is the gap that ``grid``
    # adds.
    room = MAX_TABLE_COLUMNS - len(figures[0]) - 2
    fits = [_width(readable(label).expandtabs()) <= room for label in labels]
    cells = [(label if fit else "", line) for label, fit, line in zip(labels, fits, figures, strict=True)]
    lines = []
    for label, fit, line in zip(labels, fits, grid(cells), strict=True):
        lines += [line] if fit else [label, line]
    return lines


def _factor(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f} x"


def grid(rows: Sequence[Sequence[str]], *, left: int = 1) -> list[str]:
    """Aligns rows in columns: the first ``left`` left-aligned, the others right-aligned."""
    lines = [""] * len(rows)
    for number, column in enumerate(zip(*rows, strict=True)):
        cells = [readable(cell).expandtabs() for cell in column]
        width = max(map(_width, cells))
        for i, cell in enumerate(cells):
            padding = " " * (width - _width(cell))
            lines[i] += ("  " if number else "") + (cell + padding if number < left else padding + cell)
    return [line.rstrip() for line in lines]


def _width(text: str) -> int:
    """Columns on a terminal: Chinese characters take two each."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def _joined(lines: Sequence[str]) -> str:
    """Joins lines, escaping control characters in labels and server errors."""
    return "".join(f"{readable(line)}\n" for line in lines)


def duration(seconds: float | None) -> str:
    """Formats seconds, as in 12.3 ms or 1.23 s."""
    if seconds is None:
        return "-"
    if seconds < 1:
        return f"{seconds * 1000:.1f} ms"
    return f"{seconds:.2f} s" if seconds < 100 else f"{seconds:.0f} s"


def percent(share: float | None) -> str:
    """Formats a ratio as a percentage, or "-" if unknown."""
    return "-" if share is None else f"{share:.1%}"


def _cell(value: float, column: str) -> str:
    return f"{value:.0f}" if column == "count" else duration(value)


def _headline(result: Mapping[str, Any]) -> str:
    summary = result["summary"]
    label = result.get("label")
    text = f"{label}: " if label else ""
    text += f"{summary['succeeded']} of {summary['requests']} requests succeeded in {duration(summary['seconds'])}"
    if not result["complete"]:
        sessions = result["sessions"]
        text = f"PARTIAL ({result['ended']}) {text}; {sessions['done']} of {sessions['planned']} conversations finished"
    return text


def _throughput(summary: Mapping[str, Any]) -> list[str]:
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


def _tiers(tiers: Mapping[str, Any]) -> list[str]:
    rows: list[tuple[str, ...]] = [("TIER", "ASKED FOR", "FOUND", "HIT RATE", "OF ALL")]
    for name in ("l1", "l2", "l3"):
        tier = tiers[name]
        if tier["query_tokens"] is not None or tier["hit_tokens"] is not None:
            counts = ("-" if tier[k] is None else f"{tier[k]:,}" for k in ("query_tokens", "hit_tokens"))
            rows.append((name.upper(), *counts, percent(tier["hit_rate"]), percent(tier["share"])))
    hit_tokens = tiers["hit_tokens"]
    query_tokens = tiers["looked_up_tokens"]
    rows.append(
        (
            "all",
            "-" if query_tokens is None else f"{query_tokens:,}",
            "-" if hit_tokens is None else f"{hit_tokens:,}",
            percent(tiers["hit_rate"]),
            percent(tiers["hit_rate"]),
        )
    )
    return [
        *grid(rows),
        f"(tokens, by the counters at {tiers['source']})",
        "(a tier is asked for what the tiers above missed, and its hit rate is a share of that)",
    ]
