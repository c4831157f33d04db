"""The verbs that stream events and the output of units."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable

from kvtierd.base.events import Event
from kvtierd.cluster.events import ClusterEvents
from kvtierd.control.handlers import verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.node.state import Node

DEFAULT_LINES = 20


class LogVerbs:
    """With ``follow``, a stream continues until the client disconnects."""

    def __init__(self, node: Node, cluster_events: Callable[[], ClusterEvents]) -> None:
        self._node = node
        self._cluster_events = cluster_events

    @verb("Events")
    def events(self, *, follow: bool, last: int, cluster: bool) -> AsyncIterator[pb.Event]:
        return (self._of_cluster if cluster else self._of_node)(last, follow=follow)

    async def _of_node(self, last: int, *, follow: bool) -> AsyncIterator[pb.Event]:
        if not follow:
            for event in self._node.events.last(last):
                yield event_message(event)
            return
        async with contextlib.aclosing(self._node.events.follow(last)) as events:  # type: ignore[type-var]
            async for event in events:
                yield event_message(event)

    async def _of_cluster(self, last: int, *, follow: bool) -> AsyncIterator[pb.Event]:
        if not follow:
            for node, event in await self._cluster_events().next(last):
                yield event_message(event, node)
            return
        async with contextlib.aclosing(self._cluster_events().follow(last)) as events:  # type: ignore[type-var]
            async for node, event in events:
                yield event_message(event, node)

    @verb("Logs")
    async def logs(self, unit: str, lines: int, *, follow: bool) -> AsyncIterator[pb.LogLine]:
        backend = self._node.backend
        unit_id = self._node.resolve(unit)
        lines = lines or DEFAULT_LINES
        if not follow:
            for line in await backend.tail(unit_id, lines):
                yield pb.LogLine(text=line)
            return
        async with contextlib.aclosing(backend.follow(unit_id, lines)) as stream:  # type: ignore[type-var]
            async for line in stream:
                yield pb.LogLine(text=line)


def event_message(event: Event, node: str = "") -> pb.Event:
    return pb.Event(
        id=event.id,
        at=event.at_unix_seconds,
        severity=event.severity,
        kind=event.kind,
        unit=event.unit,
        message=event.message,
        node=node,
    )
