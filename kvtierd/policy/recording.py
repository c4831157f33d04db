"""Converts snapshots to and from JSON Lines, to record a node and replay a policy on the recording.

``None`` and default values are omitted. Unknown fields are ignored, so recordings of later versions can be read; a
value of the wrong type is an error.
"""

import json

from pydantic import TypeAdapter, ValidationError

from kvtierd.errors import StateError
from kvtierd.observe.snapshot import Snapshot

_SNAPSHOT = TypeAdapter(Snapshot)
_NOT_RECORDED = {"gateway": {"team_counts"}}  # no rule reads them, and their keys have no form in JSON


def format_snapshot_line(snapshot: Snapshot) -> str:
    """Returns the snapshot as one line of JSON, without the newline. ``None`` and default values are left out."""
    values = _SNAPSHOT.dump_python(
        snapshot, exclude=_NOT_RECORDED, exclude_defaults=True, exclude_none=True, warnings=False
    )
    return json.dumps(values, separators=(",", ":"))


def parse_snapshot_line(line: str, number: int) -> Snapshot:
    """Returns the snapshot on one line of a recording. Unknown fields are ignored, and types are not coerced.

    Raises:
        StateError: ``state.picture-unreadable``, with the line's number.
    """
    try:
        return _SNAPSHOT.validate_json(line, strict=True)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        reason = ": ".join(filter(None, (".".join(map(str, first["loc"])), first["msg"])))
        raise StateError(
            f"line {number} is not a recorded snapshot",
            why=reason,
            hint="a recording has one snapshot as JSON on every line",
            code="state.picture-unreadable",
        ) from error
