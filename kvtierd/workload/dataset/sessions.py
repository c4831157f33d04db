"""Unpacks traces that have a whole session in each record, such as WEKA's traces of coding agents. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

WHOLE_PROMPT_FIELD: Final = "has its whole prompt"
"""The field that marks a turn which never needs its session's history put in front."""
_MAX_DEPTH: Final = 8


def unpack_sessions(records: Iterator[tuple[str, dict[str, Any]]]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields a Mooncake record for each request of a session record, and other records unchanged, with locations.

    Block ids are made unique to their session, unless ``hash_id_scope`` is "global". Timestamps are dropped, and the
    think time becomes the delay.
    """
    for number, (where, record) in enumerate(records, 1):
        requests = list(_flatten_requests(record, 0)) if "requests" in record else ()
        if not any("in" in request for request in requests):
            yield where, record
            continue
        # Block ids count within their session, unless the file says otherwise.
        offset = 0 if record.get("hash_id_scope") == "global" else number << 32
        for request in requests:
            ids = request.get("hash_ids")
            if isinstance(ids, list):
                ids = [block + offset if isinstance(block, int) else block for block in ids]
            think_seconds = request.get("think_time")
            turn = {
                "input_length": request.get("in"),
                "output_length": request.get("out"),
                "hash_ids": ids,
                "session_id": f"{record.get('id', '')}#{number}",
                WHOLE_PROMPT_FIELD: True,
            }
            if isinstance(think_seconds, int | float):
                turn["delay"] = 1000 * think_seconds
            yield where, turn


def _flatten_requests(group: dict[str, Any], depth: int) -> Iterator[dict[str, Any]]:
    """Yields the requests of a session, including the requests of sub-agents.

    Entries that are no objects, and groups from ``_MAX_DEPTH`` on, are dropped.
    """
    entries = group.get("requests")
    if not isinstance(entries, list) or depth >= _MAX_DEPTH:
        return
    for entry in entries:
        if not isinstance(entry, dict):
            continue
        if "requests" in entry:
            yield from _flatten_requests(entry, depth + 1)
        else:
            yield entry
