"""Tells the engines' guards whether clients get the pool, and which key probes have. See docs/design/hit-proof.md."""

import hashlib
import json
from pathlib import Path
from typing import Final, NamedTuple

from kvtierd.base.files import write_even_if_full
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import StateError
from kvtierd.plan.model import UnitSpec

ORDERS_NAME: Final = "pool-orders.json"
_RESERVED_BYTES: Final = 256  # so that a later order fits in place on a full disk
# A guard of 0.7.0, which outlives the upgrade, takes orders without this field for damaged ones.
_READ_BY_PREVIOUS_RELEASE: Final = {"withhold_until_unix_seconds": 0}


class Orders(NamedTuple):
    """The file's content. It has no secret."""

    key_digest: str
    is_closed: bool = False


def digest_of_key(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()


class GuardOrders:
    """Writes the orders into the engines' work directories."""

    def __init__(self, state_dir: Path) -> None:
        self._directory = state_dir / "engines"
        self._written: dict[str, Orders] = {}

    def give(self, spec: UnitSpec, orders: Orders) -> bool:
        """Writes the orders if they have changed, and returns whether the guard has them. The next call tries again."""
        if self._written.get(spec.id) != orders:
            content = json.dumps(orders._asdict() | _READ_BY_PREVIOUS_RELEASE).encode().ljust(_RESERVED_BYTES)
            with suppress_and_log(f"write the orders for the guard of {spec.id}", StateError):
                write_even_if_full(self._directory / spec.name / ORDERS_NAME, content, mode=0o644)
                self._written[spec.id] = orders
        return self._written.get(spec.id) == orders
