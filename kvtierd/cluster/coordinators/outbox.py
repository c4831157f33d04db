"""Sends election messages, one task each, with a bounded number in flight per voter."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvtierd.base.tasks import spawn, suppressed
from kvtierd.cluster.election.messages import AnyMessage
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.errors import ClusterError

MAX_SENDS = 8  # unanswered, per voter; further messages are dropped, which the protocol tolerates


class Outbox:
    """Sends messages to voters and passes their replies to a callback.

    Args:
        answered: Takes each answer; may raise ``ClusterError`` when it is not wanted any more.
    """

    def __init__(
        self, network: PeerNetwork, timeout_seconds: float, answered: Callable[[AnyMessage], None]
    ) -> None:
        self._network = network
        self._timeout_seconds = timeout_seconds
        self._answered = answered
        # The receiver of each task in flight. A task is removed by a callback of the loop, never during ``cancel``.
        self._sends: dict[asyncio.Task[None], str] = {}

    def send(self, to: str, message: AnyMessage) -> None:
        """Sends it; whether it arrives is not known."""
        if sum(receiver == to for receiver in self._sends.values()) >= MAX_SENDS:
            return
        task = spawn(f"sending an election message to {to}", self._exchange(to, message))
        self._sends[task] = to
        task.add_done_callback(lambda done: self._sends.pop(done, None))

    async def settle(self, seconds: float) -> None:
        """Waits for the messages in flight, for at most ``seconds``."""
        if self._sends:
            await asyncio.wait(list(self._sends), timeout=seconds)

    def cancel(self) -> None:
        """Drops what is on its way."""
        for task in self._sends:
            task.cancel()

    async def _exchange(self, to: str, message: AnyMessage) -> None:
        # The link records the error, and the elector retries.
        with suppressed(f"sending an election message to {to}", ClusterError):
            for answer in await self._network.elect(to, message, self._timeout_seconds):
                self._answered(answer)
