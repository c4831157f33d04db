"""The first table of ``status`` and ``status --cluster``: what the clients of each model got in the last minute."""

from collections.abc import Sequence

from kvtierd.cli.console import FittedTable, styled_text
from kvtierd.control.v1 import control_pb2 as pb

_NUMERIC_COLUMNS = ("ENGINES READY", "REQUESTS/MIN", "TTFT P50", "TTFT P95")


def model_table(rows: Sequence[pb.ModelTraffic]) -> FittedTable:
    """Returns the table of each model's traffic. "?" is unknown, and "-" is nothing to measure."""
    table = FittedTable(
        "MODEL",
        *_NUMERIC_COLUMNS,
        "FAILED",
        right=_NUMERIC_COLUMNS,
        movable=("TTFT P95", "FAILED", "TTFT P50"),
    )
    for row in rows:
        style = "bold red" if row.outage else ""
        table.add_row(
            styled_text(row.model or f"(no served model, at {row.gateway})", style=style),
            f"{row.ready_engines} of {row.engines}" if row.HasField("engines") else "-",
            str(row.requests) if row.HasField("requests") else "?",
            _format_ttft(row, row.ttft_p50_seconds),
            _format_ttft(row, row.ttft_p95_seconds),
            styled_text(_format_failures(row), style=style),
        )
    return table


def format_ttft(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"


def _format_ttft(row: pb.ModelTraffic, seconds: float) -> str:
    """Formats ``seconds`` if the row has a TTFT. Otherwise returns "-" if no request was served, else "?"."""
    if row.HasField("ttft_p50_seconds"):
        return format_ttft(seconds)
    served = row.requests - sum(failures.requests for failures in row.failures)
    return "?" if served or not row.HasField("requests") else "-"


def _format_failures(row: pb.ModelTraffic) -> str:
    if not row.HasField("requests"):
        return "?"
    return ", ".join(f"{failures.requests} with {failures.status}" for failures in row.failures) or "none"
