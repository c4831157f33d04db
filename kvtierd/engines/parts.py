"""Exchanges the state of a multi-host engine's parts in heartbeats, so that they agree on L3."""

from __future__ import annotations

import asyncio

from kvtierd.base.clock import boottime_seconds
from kvtierd.cluster.peers.facts import EnginePart
from kvtierd.node.state import Node

POLL_SECONDS = 2.0
FRESH_SECONDS = 15.0


class EngineParts:
    """A part polls the others unless it runs with a ready pool. A heartbeat informs both sides."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._poll_at = 0.0
        self._poll: asyncio.Task[set[str]] | None = None

    def on(self, name: str, unit: str) -> EnginePart | None:
        """The part on another node; ``None`` if it is stopped, or that kvtierd is silent or too old to report it."""
        link = self._node.mastership.network.links.get(name)
        if not link or not link.facts or boottime_seconds() - (link.facts_at_seconds or 0.0) > FRESH_SECONDS:
            return None
        return next((part for part in link.facts.engine_parts if part.unit == unit), None)

    def publish(self, parts: dict[EnginePart, tuple[str, ...]]) -> None:
        """Takes this node's parts, each with the nodes of its engine."""
        mastership = self._node.mastership
        before, mastership.engine_parts = mastership.engine_parts, tuple(parts)
        changed = before != mastership.engine_parts
        if changed or (
            any(part.state != "l3-on" or not part.pool_ready for part in parts)
            and boottime_seconds() >= self._poll_at
        ):
            self._poll_at = boottime_seconds() + POLL_SECONDS
            if names := set().union(*parts.values()) & mastership.network.links.keys():
                self._poll = asyncio.create_task(mastership.network.send_heartbeats(names))
