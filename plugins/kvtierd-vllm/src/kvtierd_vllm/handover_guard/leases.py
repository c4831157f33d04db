"""Decides how long an engine holds the blocks of its handovers for the other one. No I/O."""

from __future__ import annotations

import dataclasses
import math
import secrets
import threading
from collections.abc import Iterable
from typing import Final, Generic, NamedTuple, TypeVar

# Longer than any step of a working engine, which renews between its steps. After its death, blocks stay so long.
LEASE_SECONDS: Final = 120.0

Blocks = TypeVar("Blocks")


class Lease(NamedTuple):
    """Several requests can read one handover, as with ``n`` above 1. Each is a ``holder`` with a name of its own."""

    handover: str
    holder: str


@dataclasses.dataclass
class _Handover(Generic[Blocks]):
    blocks: Blocks
    # By holder, also a former one.
    lease_ends_seconds: dict[str, float] = dataclasses.field(default_factory=dict)

    def end_lease(self, holder: str) -> None:
        if holder in self.lease_ends_seconds:
            self.lease_ends_seconds[holder] = -math.inf

    def is_leased(self, now_seconds: float) -> bool:
        return any(end > now_seconds for end in self.lease_ends_seconds.values())


class LeaseTable(Generic[Blocks]):
    """The handovers whose blocks have never been freed. The scheduler's thread and the server's share it.

    A handover is forgotten before its blocks are freed. So one that is known has been whole all the time.
    """

    def __init__(self, max_holders: float = math.inf) -> None:
        self._max_holders = max_holders  # that a handover can ever have
        self._lock = threading.Lock()
        self._handovers: dict[str, _Handover[Blocks]] = {}
        self._given_up: set[str] = set()

    def add(self, blocks: Blocks) -> str:
        """Returns the name of a new handover."""
        name = secrets.token_hex(16)
        with self._lock:
            self._handovers[name] = _Handover(blocks)
        return name

    def answer(self, keep: Iterable[Lease], release: Iterable[Lease], now_seconds: float) -> list[str]:
        """Grants or renews some leases and ends others. Returns those of their handovers that are still held."""
        held = []
        with self._lock:
            for lease in keep:
                handover = self._handovers.get(lease.handover)
                if handover and len(handover.lease_ends_seconds.keys() | {lease.holder}) <= self._max_holders:
                    handover.lease_ends_seconds[lease.holder] = now_seconds + LEASE_SECONDS
                    held.append(lease.handover)
            for lease in release:
                if handover := self._handovers.get(lease.handover):
                    handover.end_lease(lease.holder)
                    held.append(lease.handover)
        return held

    def give_up(self, name: str) -> None:
        """Notes that the connector is done with a handover: the other engine has said so, or its time has run out."""
        with self._lock:
            if name in self._handovers:
                self._given_up.add(name)

    def forget(self, name: str) -> None:
        """Ends a handover that was not given up, whatever its leases."""
        with self._lock:
            del self._handovers[name]

    def take_unused(self, now_seconds: float) -> list[Blocks]:
        """Forgets the handovers that the connector has given up and nobody leases, and returns their blocks."""
        with self._lock:
            unused = [name for name in self._given_up if not self._handovers[name].is_leased(now_seconds)]
            self._given_up.difference_update(unused)
            return [self._handovers.pop(name).blocks for name in unused]
