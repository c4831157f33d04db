"""kvtierd's probes, and its orders on whether clients get the pool. docs/design/hit-proof.md has both formats.

A probe says in its ``cache_salt`` which tier may serve it. The salt also has a key that no client knows. vLLM logs no
salt, and the guard removes this one, so that probes of all hosts have the same blocks.
"""

from __future__ import annotations

import enum
import hashlib
import json
import time
from typing import Any, Final, NamedTuple

from . import report

ORDERS_NAME: Final = "pool-orders.json"
TOKENS_FIELD: Final = "kvtierd_hit_tokens"  # of a probe's ``kv_transfer_params``: those from L1 and the pool
SALT_FIELD: Final = "cache_salt"
_SALT_PREFIX: Final = "kvtierd"


class Access(enum.Enum):
    """How a request may use the caches. The values of a probe's routes are those in its salt."""

    CLIENT = "client"
    WITHHELD = "withheld"  # a client of an engine whose hits are not proved
    L1 = "l1"
    POOL = "pool"
    COMPUTE = "compute"

    @property
    def is_probe(self) -> bool:
        return self not in {Access.CLIENT, Access.WITHHELD}

    @property
    def loads(self) -> bool:
        return self in {Access.CLIENT, Access.POOL}

    @property
    def saves(self) -> bool:
        return self in {Access.CLIENT, Access.L1}


_ROUTES: Final = {access.value: access for access in Access if access.is_probe}


class _Orders(NamedTuple):
    key_digest: str = ""
    is_closed: bool = False
    withhold_until_unix_seconds: float = 0.0


def _read_orders() -> _Orders:
    """An engine that runs without kvtierd has no orders, and its clients get the pool."""
    try:
        stored = json.loads((report.path.parent / ORDERS_NAME).read_bytes())
        return _Orders(*(stored[name] for name in _Orders._fields))
    except FileNotFoundError:
        return _Orders()
    except (OSError, ValueError, LookupError, TypeError):
        return _Orders(is_closed=True)  # they may have been those of a conviction


def _find_route(salt: str | None, key_digest: str) -> Access | None:
    words = (salt or "").split("-")
    if len(words) != 4 or words[0] != _SALT_PREFIX:
        return None
    _, route, _nonce, key = words
    has_key = hashlib.sha256(key.encode(errors="replace")).hexdigest() == key_digest
    return _ROUTES.get(route) if has_key else None


def make_request_with_access(make: Any, core_request: Any, *arguments: Any, **named: Any) -> Any:
    """Returns vLLM's request with its access, which lasts for its life. So no prompt is saved in part."""
    orders = _read_orders()
    route = _find_route(getattr(core_request, SALT_FIELD, None), orders.key_digest)
    if route is not None:
        setattr(core_request, SALT_FIELD, None)
    request = make(core_request, *arguments, **named)
    is_withheld = orders.is_closed or time.time() < orders.withhold_until_unix_seconds
    request.kvtierd_access = route or (Access.WITHHELD if is_withheld else Access.CLIENT)
    if route in {Access.POOL, Access.COMPUTE}:
        request.skip_reading_prefix_cache = True
    return request


class ProbeHits:
    """Tells each probe which tier has served it. vLLM itself says that only for all requests together."""

    def __init__(self) -> None:
        self._tokens: dict[str, tuple[Any, int, int]] = {}  # by the id: the request, and its hits

    def record(self, request: Any, l1_tokens: int, pool_tokens: int) -> None:
        """The last lookup counts. A request is looked up again after a failed load."""
        self._tokens[request.request_id] = (request, l1_tokens, pool_tokens)

    def add_to_outputs(self, outputs_by_client: dict[int, Any]) -> None:
        """Call it before a copy gets its client's id: the hit of the request that it replaces did not count."""
        if not self._tokens:
            return
        for outputs in outputs_by_client.values():
            for output in outputs.outputs:
                if output.request_id in self._tokens and output.finish_reason is not None:
                    _, *tokens = self._tokens[output.request_id]
                    output.kv_transfer_params = {TOKENS_FIELD: tokens}
        self._tokens = {name: each for name, each in self._tokens.items() if not each[0].is_finished()}
