"""Counts failed TLS handshakes, which gRPC does not report.

They are inferred from handshakes that began (gRPC fetched the server certificate) and were not followed by a call.
So whatever in kvtierd connects to a peer must make a call, if only a health check.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvtierd.cluster.peers.refusals import Refusals

CHECK_INTERVAL_SECONDS = 5.0  # a node calls as soon as it is connected
MAX_ADDRESSES = 4096
UNKNOWN_CALLER = "(unknown)"


class Handshakes:
    """Compares the number of handshakes with the number of callers.

    Args:
        begun: How many handshakes have begun so far.
    """

    def __init__(self, begun: Callable[[], int], refusals: Refusals) -> None:
        self._begun = begun
        self._refusals = refusals
        self._callers: dict[str, None] = {}
        # Running totals: callers, handshakes begun by the previous check, and failures accounted for.
        self._arrived = 0
        self._before = 0
        self._noted = 0

    def arrived(self, address: str) -> None:
        """A call has come from this address and port."""
        if address in self._callers:
            del self._callers[address]
        else:
            self._arrived += 1
            if len(self._callers) >= MAX_ADDRESSES:
                del self._callers[next(iter(self._callers))]
        self._callers[address] = None

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)
            self.check()

    def check(self) -> None:
        """Counts as failed the handshakes that began before the previous check and have made no call."""
        missing = self._before - self._arrived
        self._before = self._begun()
        for _ in range(min(missing - self._noted, 1000)):
            self._refusals.note(
                UNKNOWN_CALLER,
                "no-handshake",
                "TLS handshakes without a call: a missing or rejected certificate, or a port scan",
            )
        self._noted = max(self._noted, missing)
