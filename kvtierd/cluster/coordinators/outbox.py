"""Sends election messages, one task each, with a bounded number in flight per voter."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvtierd.base.tasks import spawn, suppress_and_log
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
        self._on_answer = answered
        # The receiver of each task in flight. A task is removed by a callback of the loop, never during ``cancel``.
        self._sends: dict[asyncio.Task[None], str] = {}

    def send(self, to: str, message: AnyMessage) -> None:
        """Sends the message in the background, or drops it if ``MAX_SENDS`` to that voter are in flight.

        The caller does not learn whether the message arrives.
        """
        if sum(receiver == to for receiver in self._sends.values()) >= MAX_SENDS:
            return
        task = spawn(f"sending an election message to {to}", self._send_and_forward_answers(to, message))
        self._sends[task] = to
        task.add_done_callback(lambda done: self._sends.pop(done, None))

    async def flush(self, seconds: float) -> None:
        """Waits for the messages in flight, for at most ``seconds``."""
        if self._sends:
            await asyncio.wait(list(self._sends), timeout=seconds)

    def cancel(self) -> None:
        """Cancels all sends in flight."""
        for task in self._sends:
            task.cancel()

    async def _send_and_forward_answers(self, to: str, message: AnyMessage) -> None:
        """Sends the message and passes each answer to the callback. A ``ClusterError`` is suppressed."""
        # The link records the error, and the elector retries.
        with suppress_and_log(f"sending an election message to {to}", ClusterError):
            for answer in await self._network.elect(to, message, self._timeout_seconds):
                self._on_answer(answer)
