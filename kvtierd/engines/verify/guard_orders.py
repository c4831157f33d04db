"""Tells the engines' guards whether clients get the pool, and which key probes have. See docs/design/hit-proof.md."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Final, NamedTuple

from kvtierd.base.files import write_even_if_full
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import StateError
from kvtierd.plan.model import UnitSpec

ORDERS_NAME: Final = "pool-orders.json"
WITHHOLD_SECONDS: Final = 60.0  # so long a guard waits for a daemon that is away
_RENEW_SECONDS: Final = 15.0
_RESERVED_BYTES: Final = 256  # so that a later order fits in place on a full disk


class Orders(NamedTuple):
    """The file's content. It has no secret."""

    key_digest: str
    is_closed: bool = False
    withhold_until_unix_seconds: float = 0.0


def digest_of_key(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()


def end_of_withholding(now_unix_seconds: float) -> float:
    """Returns until when a pending proof withholds the pool. It changes only now and then."""
    return now_unix_seconds - now_unix_seconds % _RENEW_SECONDS + WITHHOLD_SECONDS


class GuardOrders:
    """Writes the orders into the engines' work directories."""

    def __init__(self, state_dir: Path) -> None:
        self._directory = state_dir / "engines"
        self._written: dict[str, Orders] = {}

    def last_of(self, unit_id: str) -> Orders | None:
        """Returns what this daemon has last written for the unit."""
        return self._written.get(unit_id)

    def give(self, spec: UnitSpec, orders: Orders) -> None:
        """Writes the orders if they have changed. After a failure, the next call tries again."""
        if self._written.get(spec.id) == orders:
            return
        content = json.dumps(orders._asdict()).encode().ljust(_RESERVED_BYTES)
        with suppress_and_log(f"write the orders for the guard of {spec.id}", StateError):
            write_even_if_full(self._directory / spec.name / ORDERS_NAME, content, mode=0o644)
            self._written[spec.id] = orders
