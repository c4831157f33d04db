"""The text of a node's history."""

import time
from typing import Any

_SOURCE_TEXTS = {
    "start": "a start of kvtierd",
    "revision": "revision {revision}",
    "withdrawal": "the way back from revision {revision}",
    "fallback": "a boot with an invalid file",
    "weights": "a start with other weights",
    "file": "a file that was replaced",
    "unknown": "an earlier release",
}


def entry_lines(listing: dict[str, Any]) -> list[str]:
    """Returns the lines for a result of ``describe_history``."""
    lines: list[str] = []
    for row in listing["history"]:
        source = _SOURCE_TEXTS.get(row["source"], row["source"]).format(**row)
        remarks = ""
        if not lines:
            remarks = ", in force"
        elif not row["has_files"]:
            remarks = "; its files are not kept"
        lines.append(f"{row['id']:<4}{format_time(row['at'])}  {row['outcome']:<11}from {source}{remarks}")
        lines += [f"      {change}" for change in row["changes"]]
    return lines or ["this node has not accepted any settings yet"]


def format_time(unix_seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(unix_seconds))
