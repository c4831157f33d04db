"""Counts failed TLS handshakes, which gRPC does not report.

They are inferred from handshakes that began (gRPC fetched the server certificate) and were not followed by a call.
So whatever in kvtierd connects to a peer must make a call, if only a health check.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvtierd.cluster.peers.refusals import RefusalCounter

CHECK_INTERVAL_SECONDS = 5.0  # a node calls as soon as it is connected
MAX_ADDRESSES = 4096
UNKNOWN_CALLER = "(unknown)"


class HandshakeMonitor:
    """Compares the number of handshakes with the number of callers.

    Args:
        begun: How many handshakes have begun so far.
    """

    def __init__(self, begun: Callable[[], int], refusals: RefusalCounter) -> None:
        self._count_handshakes = begun
        self._refusals = refusals
        self._callers: dict[str, None] = {}
        # Running totals: callers, handshakes begun by the previous check, and failures accounted for.
        self._caller_count = 0
        self._handshakes_at_last_check = 0
        self._recorded_failures = 0

    def record_call(self, address: str) -> None:
        """Records a call from this address and port; a new address accounts for one successful handshake."""
        if address in self._callers:
            del self._callers[address]
        else:
            self._caller_count += 1
            if len(self._callers) >= MAX_ADDRESSES:
                del self._callers[next(iter(self._callers))]
        self._callers[address] = None

    async def run(self) -> None:
        """Records failed handshakes every few seconds, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)
            self.record_failures()

    def record_failures(self) -> None:
        """Records a refusal for each handshake that began before the previous check and has led to no call."""
        missing = self._handshakes_at_last_check - self._caller_count
        self._handshakes_at_last_check = self._count_handshakes()
        for _ in range(min(missing - self._recorded_failures, 1000)):
            self._refusals.record(
                UNKNOWN_CALLER,
                "no-handshake",
                "TLS handshakes without a call: a missing or rejected certificate, or a port scan",
            )
        self._recorded_failures = max(self._recorded_failures, missing)
