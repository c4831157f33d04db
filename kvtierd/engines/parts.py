"""Exchanges the state of a multi-host engine's parts in heartbeats, so that they agree on L3."""

from __future__ import annotations

import enum

from kvtierd.base.clock import boottime_seconds
from kvtierd.base.tasks import Background
from kvtierd.cluster.peers.facts import EnginePart
from kvtierd.node.state import Node

POLL_SECONDS = 2.0
FRESH_SECONDS = 15.0


class PartState(enum.StrEnum):
    """How a part runs. The values are sent to peers."""

    WAITING = "waiting"  # it has no process, or is stopping
    L3_ON = "l3-on"
    L3_OFF = "l3-off"


class EngineParts:
    """Asks the other parts regularly, unless this one runs with a ready pool.

    Attributes:
        own: This node's parts, for its heartbeats.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self.own: tuple[EnginePart, ...] = ()
        self._poll_at = 0.0
        self._polls = Background()

    def on(self, name: str, unit: str) -> EnginePart | None:
        """The part of the engine ``unit`` on the node ``name``.

        Returns ``None`` if that part is stopped, or if the node is silent or too old to report its parts.
        """
        facts = self._node.membership.peer_facts(FRESH_SECONDS).get(name)
        return next((part for part in facts.engine_parts if part.unit == unit), None) if facts else None

    def publish(self, parts: dict[EnginePart, tuple[str, ...]]) -> None:
        """Records this node's parts of engines for the next heartbeat, each with the nodes of its engine."""
        network = self._node.membership.network
        changed = self.own != tuple(parts)
        self.own = tuple(parts)
        at_rest = all(part.state == PartState.L3_ON and part.pool_ready for part in parts)
        poll_is_due = not at_rest and boottime_seconds() >= self._poll_at
        if changed or poll_is_due:
            self._poll_at = boottime_seconds() + POLL_SECONDS
            if names := set().union(*parts.values()) & network.links.keys():
                self._polls.start("ask the head of an engine", network.send_heartbeats(names))
