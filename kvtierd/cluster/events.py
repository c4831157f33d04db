"""Merges the event logs of all nodes by time. Each timestamp is from its own node's clock."""

import asyncio
from collections.abc import AsyncIterator

from kvtierd.base.clock import unix_seconds
from kvtierd.base.events import Event, EventLog
from kvtierd.cluster.peers.limits import MAX_EVENTS
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.errors import ClusterError

TIMEOUT_SECONDS = 3.0
POLL_SECONDS = 1.0
MAX_CONCURRENT = 32  # nodes asked
EVENTS_MISSING = "cluster.events-missing"

NodeEvent = tuple[str, Event]


class ClusterEvents:
    """One reader's cursor over the events of all nodes."""

    def __init__(self, network: PeerNetwork, own: EventLog) -> None:
        self._network = network
        self._local_log = own
        self._last_event_ids: dict[str, int] = {}
        self._unreachable_nodes: set[str] = set()

    async def fetch_new(self, last: int) -> list[NodeEvent]:
        """Fetches all nodes' events since the previous call, oldest first.

        Returns at most the newest ``last``; with 0, only each node's own limit applies.

        A node that does not answer is reported by one warning event per outage.
        """
        semaphore = asyncio.Semaphore(MAX_CONCURRENT)

        async def fetch_under_semaphore(name: str) -> list[NodeEvent]:
            async with semaphore:
                return await self._fetch_peer_events(name, last)

        events_by_node = await asyncio.gather(*(fetch_under_semaphore(name) for name in self._network.links))
        events = [*self._take_local_events(last), *(event for events in events_by_node for event in events)]
        events.sort(key=lambda e: e[1].at_unix_seconds)
        return events[-last:] if last else events

    async def follow(self, last: int) -> AsyncIterator[NodeEvent]:
        """Yields the last events, then new ones, until cancelled."""
        while True:
            for event in await self.fetch_new(last):
                yield event
            last = 0
            await asyncio.sleep(POLL_SECONDS)

    def _take_local_events(self, last: int) -> list[NodeEvent]:
        """Returns this node's newest unread events, at most ``last`` (0: ``MAX_EVENTS``), and advances the cursor."""
        name = self._network.node
        after = self._last_event_ids.get(name, 0)
        events = [e for e in self._local_log.last() if e.id > after][-(last or MAX_EVENTS) :]
        return self._advance_cursor(name, events)

    async def _fetch_peer_events(self, name: str, last: int) -> list[NodeEvent]:
        """Returns a peer's unread events and advances the cursor; a failure gives one warning event per outage."""
        try:
            events = await self._network.link(name).fetch_events(
                last, self._last_event_ids.get(name, 0), TIMEOUT_SECONDS
            )
        except ClusterError as error:
            if name in self._unreachable_nodes:
                return []
            self._unreachable_nodes.add(name)
            text = f"what happened on {name} is not known: {error.message}"
            return [(name, Event(0, unix_seconds(), "warning", EVENTS_MISSING, "", text))]
        self._unreachable_nodes.discard(name)
        return self._advance_cursor(name, events)

    def _advance_cursor(self, name: str, events: list[Event]) -> list[NodeEvent]:
        """Moves the node's cursor past the events, and returns each event paired with the node's name."""
        if events:
            self._last_event_ids[name] = events[-1].id
        return [(name, event) for event in events]
