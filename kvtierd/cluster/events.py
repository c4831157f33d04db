"""Merges the event logs of all nodes by time. Each timestamp is from its own node's clock."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from kvtierd.base.clock import unix_seconds
from kvtierd.base.events import Event, EventLog
from kvtierd.cluster.peers.events import MAX_EVENTS
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.errors import ClusterError

TIMEOUT_SECONDS = 3.0
POLL_SECONDS = 1.0
MAX_CONCURRENT = 32  # nodes asked
MISSING = "cluster.events-missing"

NodeEvent = tuple[str, Event]


class ClusterEvents:
    """One reader's cursor over the events of all nodes."""

    def __init__(self, network: PeerNetwork, own: EventLog) -> None:
        self._network = network
        self._own = own
        self._after: dict[str, int] = {}
        self._missing: set[str] = set()

    async def next(self, last: int) -> list[NodeEvent]:
        """The events since the previous call, oldest first; at most ``last`` (0: only each node's own limit).

        A node that does not answer is reported by one warning event per outage.
        """
        gate = asyncio.Semaphore(MAX_CONCURRENT)

        async def ask(name: str) -> list[NodeEvent]:
            async with gate:
                return await self._fetch(name, last)

        events_by_node = await asyncio.gather(*(ask(name) for name in self._network.links))
        events = [*self._local(last), *(event for events in events_by_node for event in events)]
        events.sort(key=lambda e: e[1].at_unix_seconds)
        return events[-last:] if last else events

    async def follow(self, last: int) -> AsyncIterator[NodeEvent]:
        """Yields the last events, then new ones, until cancelled."""
        while True:
            for event in await self.next(last):
                yield event
            last = 0
            await asyncio.sleep(POLL_SECONDS)

    def _local(self, last: int) -> list[NodeEvent]:
        name = self._network.node
        after = self._after.get(name, 0)
        events = [e for e in self._own.last() if e.id > after][-(last or MAX_EVENTS) :]
        return self._advance(name, events)

    async def _fetch(self, name: str, last: int) -> list[NodeEvent]:
        try:
            events = await self._network.link(name).events(last, self._after.get(name, 0), TIMEOUT_SECONDS)
        except ClusterError as error:
            if name in self._missing:
                return []
            self._missing.add(name)
            text = f"what happened on {name} is not known: {error.message}"
            return [(name, Event(0, unix_seconds(), "warning", MISSING, "", text))]
        self._missing.discard(name)
        return self._advance(name, events)

    def _advance(self, name: str, events: list[Event]) -> list[NodeEvent]:
        if events:
            self._after[name] = events[-1].id
        return [(name, event) for event in events]
