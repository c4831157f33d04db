"""The verbs that stream events and the output of units."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from kvtierd.base.line_batches import group_lines
from kvtierd.base.secrets.redact import Redactor
from kvtierd.cluster.events import ClusterEvents
from kvtierd.control.event_messages import event_message
from kvtierd.control.handlers import verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.masking import secrets_of
from kvtierd.daemon.verbs.forwarding import find_link
from kvtierd.errors import ClusterError, UsageError
from kvtierd.node.state import Node
from kvtierd.units.output.client_text import without_client_text

DEFAULT_LINES = 20
PEER_SECONDS = 20.0  # for another node's past lines; kvtierctl waits for 30


class LogVerbs:
    """Streams events and units' output. With ``follow``, a stream continues until the client disconnects."""

    def __init__(self, node: Node, cluster_events: Callable[[], ClusterEvents]) -> None:
        self._node = node
        self._cluster_events = cluster_events

    @verb("Events")
    def events(self, *, follow: bool, last: int, cluster: bool) -> AsyncIterator[pb.Event]:
        """Streams the last events of this node, or of all nodes with ``cluster``; with ``follow``, new ones too."""
        return (self._stream_cluster_events if cluster else self._stream_node_events)(last, follow=follow)

    async def _stream_node_events(self, last: int, *, follow: bool) -> AsyncIterator[pb.Event]:
        if not follow:
            for event in self._node.events.last(last):
                yield event_message(event)
            return
        async with contextlib.aclosing(self._node.events.follow(last)) as events:  # type: ignore[type-var]
            async for event in events:
                yield event_message(event)

    async def _stream_cluster_events(self, last: int, *, follow: bool) -> AsyncIterator[pb.Event]:
        if not follow:
            for node, event in await self._cluster_events().fetch_new(last):
                yield event_message(event, node)
            return
        async with contextlib.aclosing(self._cluster_events().follow(last)) as events:  # type: ignore[type-var]
            async for node, event in events:
                yield event_message(event, node)

    @verb("Logs")
    def logs(self, unit: str, lines: int, *, follow: bool, batched: bool) -> AsyncIterator[pb.LogLine]:
        """Streams a local unit's last lines unmasked (``DEFAULT_LINES`` for 0); with ``follow``, new lines too."""
        output = self._stream_output(self._node.resolve_unit_id(unit), lines, follow=follow)
        return _stream_messages(output, batched=batched)

    @verb("NodeLogs")
    def node_logs(
        self, node: str, unit: str, lines: int, *, follow: bool, batched: bool
    ) -> AsyncIterator[pb.LogLine]:
        """Streams the output of a unit on the named node. A peer masks secrets; this node's output is unmasked."""
        if node in {self._node.name, self._node.membership.name}:
            return self.logs(unit, lines, follow=follow, batched=batched)
        return _stream_messages(self._stream_peer_output(node, unit, lines, follow=follow), batched=batched)

    async def output_for_peers(self, unit: str, lines: int, *, follow: bool) -> AsyncGenerator[list[str]]:
        """Yields a unit's output as the status shows it: without secrets, log tags and logged requests."""
        unit_id = self._node.resolve_unit_id(unit)
        async with contextlib.aclosing(self._stream_output(unit_id, lines, follow=follow)) as output:
            run = self._node.supervisor.instance(unit_id)
            secrets = secrets_of(self._node, unit_id)
            redact = Redactor(secrets)
            async for unmasked in output:
                # A stream outlasts restarts, which may bring other secrets.
                if self._node.supervisor.instance(unit_id) != run:
                    run = self._node.supervisor.instance(unit_id)
                    secrets |= secrets_of(self._node, unit_id)
                    redact = Redactor(secrets)
                for batch in group_lines(unmasked, batched=True):
                    yield await asyncio.to_thread(_mask_lines, batch, redact)

    async def _stream_output(self, unit_id: str, lines: int, *, follow: bool) -> AsyncGenerator[list[str]]:
        """Yields lists of the unit's last lines unmasked (``DEFAULT_LINES`` for 0); with ``follow``, of new ones too."""
        backend = self._node.backend
        lines = lines or DEFAULT_LINES
        if not follow:
            yield await backend.tail(unit_id, lines)
            return
        async with contextlib.aclosing(backend.follow(unit_id, lines)) as stream:  # type: ignore[type-var]
            async for line in stream:
                yield [line]

    async def _stream_peer_output(
        self, name: str, unit: str, lines: int, *, follow: bool
    ) -> AsyncGenerator[list[str]]:
        """Yields a unit's output from a peer. An unknown node raises ``ClusterError``, an unknown unit ``UsageError``."""
        link = find_link(self._node, name)
        try:
            async with contextlib.aclosing(
                link.stream_logs(unit, lines, PEER_SECONDS, follow=follow)
            ) as output:
                async for batch in output:
                    yield batch
        except ClusterError as error:
            if error.stable_code != "unit.unknown":
                raise
            # The same exit code as for a unit of this node.
            raise UsageError(f"on {name}, {error.message}", hint=error.hint, code="unit.unknown") from None


async def _stream_messages(output: AsyncGenerator[list[str]], *, batched: bool) -> AsyncIterator[pb.LogLine]:
    async with contextlib.aclosing(output):
        async for lines in output:
            for first, *further in group_lines(lines, batched=batched):
                yield pb.LogLine(text=first, further_lines=further)


def _mask_lines(lines: list[str], redact: Redactor) -> list[str]:
    """Masks each line by itself, since a ``Redactor`` would read a list as a command line."""
    return [redact(line) for line in without_client_text(lines)]
