"""Per-peer counters of inbound links, bytes and refusals. Pure."""

import collections
import dataclasses
from typing import Any

from kvtierd.endpoint.clients import ClientCounters

MAX_LOGGED_REFUSALS = 256
LOG_AGAIN_SECONDS = 3600.0


@dataclasses.dataclass(slots=True)
class PeerCounters:
    """The counters of one peer's inbound links.

    ``links`` are open now, ``links_total`` were ever admitted; the bytes are of links that have ended.
    """

    name: str
    address: str
    links: int = 0
    links_total: int = 0
    bytes_from: int = 0
    bytes_to: int = 0
    refused: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    last_seen_unix_seconds: float | None = None

    def record_closed_link(self, counters: ClientCounters) -> None:
        """Counts one open link less, and adds that link's bytes to the peer's."""
        self.links -= 1
        self.bytes_from += counters.bytes_from_client
        self.bytes_to += counters.bytes_to_client


class HopRefusals:
    """Counts refusals by reason and rate-limits their logging.

    Each (reason, sender) pair is logged once an hour, or sooner if it was evicted from the bounded table.
    """

    def __init__(self) -> None:
        self.by_reason: collections.Counter[str] = collections.Counter()
        self._logged_at: dict[tuple[str, str], float] = {}

    def count(self, reason: str, sender: str, now: float) -> bool:
        """Counts a refusal and returns whether to log it."""
        self.by_reason[reason] += 1
        key = reason, sender
        last = self._logged_at.get(key)
        if last is not None and now - last < LOG_AGAIN_SECONDS:
            return False
        self._logged_at.pop(key, None)
        if len(self._logged_at) >= MAX_LOGGED_REFUSALS:
            del self._logged_at[next(iter(self._logged_at))]
        self._logged_at[key] = now
        return True

    def as_dict(self) -> dict[str, int]:
        """Returns the number of refusals by reason."""
        return dict(sorted(self.by_reason.items()))


def peer_status_row(row: PeerCounters, live: list[ClientCounters]) -> dict[str, Any]:
    """Returns a peer's entry of the status, with the bytes of the open links in ``live`` added."""
    return {
        "name": row.name,
        "address": row.address,
        "links": row.links,
        "links_total": row.links_total,
        "bytes_from": row.bytes_from + sum(c.bytes_from_client for c in live),
        "bytes_to": row.bytes_to + sum(c.bytes_to_client for c in live),
        "refused": dict(sorted(row.refused.items())),
        "last_seen_unix_seconds": row.last_seen_unix_seconds,
    }
