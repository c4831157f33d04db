"""Reads the numbers and timestamps of records, and tells seconds from milliseconds. No I/O."""

import datetime
import math
from collections.abc import Sequence
from typing import Any, Final, Literal

TimeUnit = Literal["s", "ms", "us", "ns"]

_PER_SECOND: Final[dict[TimeUnit, int]] = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
_UNIX_SECONDS: Final = (1.4e9, 4e9)  # the years 2014 to 2096
_MIN_MILLISECOND_GAP: Final = 50  # as seconds, this would be about one request a minute


def parse_number(value: Any) -> float | None:
    """Returns a number or numeric text as a finite number; ``None`` for anything else, including a bool."""
    if value is None or isinstance(value, bool):
        return None
    try:
        parsed = float(value)
    except TypeError, ValueError, OverflowError:
        return None
    if not math.isfinite(parsed):
        return None
    return value if isinstance(value, int) else parsed


def parse_timestamp(value: Any, unit: TimeUnit) -> float | None:
    """Returns the seconds of a number in ``unit``, an ISO 8601 time or vLLM's time without a year; else ``None``.

    A time without a zone is UTC. A missing year is 2001, or 2000 for 29 February.
    """
    if (parsed := parse_number(value)) is not None:
        return parsed / _PER_SECOND[unit]
    if not isinstance(value, str):
        return None
    year = ""
    begins_with_month = value[2:3] == "-"
    if begins_with_month:  # any year will do, but 29 February needs a leap year
        year = "2000-" if value.startswith("02-29") else "2001-"
    try:
        time = datetime.datetime.fromisoformat(year + value.strip())
    except ValueError:
        return None
    return time.replace(tzinfo=time.tzinfo or datetime.UTC).timestamp()


def detect_time_unit(records: Sequence[dict[str, Any]]) -> TimeUnit | None:
    """Returns the unit of the records' timestamps; ``None`` if seconds and milliseconds are both plausible.

    Without numeric timestamps, returns "ms".
    """
    times = [time for record in records if (time := parse_number(record.get("timestamp"))) is not None]
    if not times:
        return "ms"
    for unit, per_second in _PER_SECOND.items():
        if _UNIX_SECONDS[0] <= max(times) / per_second <= _UNIX_SECONDS[1]:
            return unit
    fields = {field for record in records for field in record}
    if fields & {"parent_chat_id", "log_type"}:  # Bailian, BurstGPT
        return "s"
    is_aiperf = "delay" in fields
    is_mooncake = "hash_ids" in fields and all(time % 1 == 0 for time in times)
    if is_aiperf or is_mooncake:
        return "ms"
    span = max(times) - min(times)
    return "ms" if not span or span / (len(times) - 1) >= _MIN_MILLISECOND_GAP else None
