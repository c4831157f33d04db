"""The table of ``status --cluster`` with what each team has used in the last minute."""

from collections.abc import Sequence

from kvtierd.cli.console import FittedTable, styled_text
from kvtierd.cli.model_table import format_ttft
from kvtierd.control.v1 import control_pb2 as pb

_NUMERIC_COLUMNS = ("REQUESTS/MIN", "TOKENS IN", "CACHED", "TOKENS OUT", "WAIT", "TTFT")


def team_table(rows: Sequence[pb.TeamTraffic]) -> FittedTable:
    """The times are means. Only streams have a TTFT."""
    table = FittedTable(
        "TEAM",
        "MODEL",
        *_NUMERIC_COLUMNS,
        "MISSES",
        right=_NUMERIC_COLUMNS,
        movable=("MISSES", "TTFT", "WAIT"),
    )
    for row in rows:
        table.add_row(
            styled_text(row.team or "(no name)"),
            styled_text(row.model),
            f"{row.requests:,}",
            f"{row.prompt_tokens:,}",
            f"{100 * row.cached_tokens / row.prompt_tokens:.0f} %" if row.prompt_tokens else "-",
            f"{row.generated_tokens:,}",
            format_ttft(row.mean_wait_seconds),
            format_ttft(row.mean_ttft_seconds) if row.HasField("mean_ttft_seconds") else "-",
            styled_text(", ".join(f"{each.requests} {each.reason}" for each in row.misses) or "none"),
        )
    return table
