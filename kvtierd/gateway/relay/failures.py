"""Decides for whom an engine that keeps failing is the last choice. Pure.

Engines answer some bad inputs with a server's error. So one client's failures turn only that client away.
"""

from typing import Final

FAILURES_OF_ONE_CLIENT: Final = 3
FAILED_CLIENTS: Final = 3
AVOIDED_SECONDS: Final = 10.0


class Failures:
    """An engine's failures since its last success, by client."""

    __slots__ = ("_last_seconds", "by_client")

    def __init__(self) -> None:
        self.by_client: dict[str, int] = {}
        self._last_seconds = 0.0

    def add(self, client: str, now_seconds: float) -> None:
        self._last_seconds = now_seconds
        if client in self.by_client or len(self.by_client) < FAILED_CLIENTS:
            self.by_client[client] = self.by_client.get(client, 0) + 1

    def clear(self) -> None:
        self.by_client.clear()

    def is_avoided_by(self, client: str, now_seconds: float) -> bool:
        if not self.by_client or now_seconds - self._last_seconds > AVOIDED_SECONDS:
            return False
        fails_everybody = len(self.by_client) >= FAILED_CLIENTS
        return fails_everybody or self.by_client.get(client, 0) >= FAILURES_OF_ONE_CLIENT
