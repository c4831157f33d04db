"""The queue of the requests beyond ``max_requests``. It refuses only those of the longest line."""

import asyncio
import collections
import itertools
from collections.abc import Callable
from typing import NamedTuple

from kvtierd.gateway.relay.metric_names import QUEUE_TIMEOUT
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.turns import BATCH_WEIGHT


class Party(NamedTuple):
    """Whose line a request joins."""

    served_name: str
    team: str
    is_batch: bool


class OverflowQueue:
    """Admits so many requests. A free place goes to the party that has fewest.

    Args:
        count_held: Returns how many of the admitted requests wait for their turn, and so are at no engine.
    """

    def __init__(self, places: int, size: int, wait_seconds: float, count_held: Callable[[], int]) -> None:
        self.admitted = 0
        self._places = places
        self._size = size
        self._wait_seconds = wait_seconds
        self._count_held = count_held
        self._numbers = itertools.count()
        self._admitted_by_party: collections.Counter[Party] = collections.Counter()
        # Each future has the number of its arrival, and is told whether it is admitted.
        self._lines: dict[Party, dict[asyncio.Future[bool], int]] = {}

    async def enter(self, party: Party) -> None:
        """The caller must ``leave``, unless this raises ``RefusalError``."""
        if self.admitted < self._places:
            self._count(party, +1)
            return
        verdict: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._lines.setdefault(party, {})[verdict] = next(self._numbers)
        self._serve()
        self._shed()
        try:
            await self._wait(party, verdict)
        except BaseException:
            self._leave_line(party, verdict)
            if verdict.done() and verdict.result():  # its client left just as it was admitted
                self.leave(party)
            raise

    def leave(self, party: Party) -> None:
        self._count(party, -1)
        self._serve()

    async def _wait(self, party: Party, verdict: asyncio.Future[bool]) -> None:
        while not verdict.done():
            await asyncio.wait([verdict], timeout=self._wait_seconds)
            if not verdict.done() and len(self._lines[party]) == max(map(len, self._lines.values())):
                raise RefusalError(503, QUEUE_TIMEOUT, "the request has waited too long in the queue")
        if not verdict.result():
            raise RefusalError(429, "admission_queue_full", "the gateway's queue is full")

    def _serve(self) -> None:
        while self._lines and self._has_place(party := min(self._lines, key=self._rank_line)):
            verdict = next(iter(self._lines[party]))
            self._leave_line(party, verdict)
            self._count(party, +1)
            verdict.set_result(True)

    def _shed(self) -> None:
        """Refuses the latest request of the longest line, if the queue has one too many."""
        if sum(map(len, self._lines.values())) > self._size:
            party = max(self._lines, key=self._rank_length)
            verdict = next(reversed(self._lines[party]))
            self._leave_line(party, verdict)
            verdict.set_result(False)

    def _has_place(self, party: Party) -> bool:
        """Requests that only wait for their turn must not keep out those whose turn it would be."""
        if self.admitted < self._places:
            return True
        parties = len(self._admitted_by_party) + (party not in self._admitted_by_party)
        is_below_its_share = self._admitted_by_party[party] < self._places / parties
        return is_below_its_share and self.admitted - self._count_held() < self._places

    def _rank_line(self, party: Party) -> tuple[int, int]:
        weight = BATCH_WEIGHT if party.is_batch else 1
        return weight * self._admitted_by_party[party], next(iter(self._lines[party].values()))

    def _rank_length(self, party: Party) -> tuple[int, int]:
        line = self._lines[party]
        return len(line), next(reversed(line.values()))

    def _count(self, party: Party, change: int) -> None:
        self.admitted += change
        self._admitted_by_party[party] += change
        if not self._admitted_by_party[party]:
            del self._admitted_by_party[party]

    def _leave_line(self, party: Party, verdict: asyncio.Future[bool]) -> None:
        line = self._lines.get(party, {})
        line.pop(verdict, None)
        if not line:
            self._lines.pop(party, None)
