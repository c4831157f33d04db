"""Exchanges the state of a multi-host engine's parts in heartbeats, so that they agree on L3."""

import enum

from kvtierd.base.clock import boottime_seconds
from kvtierd.base.tasks import BackgroundTasks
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
    """The L3 state of the parts of multi-host engines. Other parts are polled unless this part runs with a ready pool.

    Attributes:
        local_parts: This node's parts, for its heartbeats.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self.local_parts: tuple[EnginePart, ...] = ()
        self._poll_at = 0.0
        self._polls = BackgroundTasks()

    def find_part(self, name: str, unit: str) -> EnginePart | None:
        """Returns the part of the engine ``unit`` that the node ``name`` has last reported.

        Returns ``None`` if that part is stopped, or if the node is silent.
        """
        facts = self._node.membership.peer_facts(FRESH_SECONDS).get(name)
        return next((part for part in facts.engine_parts if part.unit == unit), None) if facts else None

    def publish(self, parts: dict[EnginePart, tuple[str, ...]]) -> None:
        """Stores this node's parts, and sends heartbeats to their engines' nodes on a change or when a poll is due.

        ``parts`` maps each part to the nodes of its engine.
        """
        network = self._node.membership.network
        changed = self.local_parts != tuple(parts)
        self.local_parts = tuple(parts)
        at_rest = all(part.state == PartState.L3_ON and part.pool_ready for part in parts)
        poll_is_due = not at_rest and boottime_seconds() >= self._poll_at
        if changed or poll_is_due:
            self._poll_at = boottime_seconds() + POLL_SECONDS
            if names := set().union(*parts.values()) & network.links.keys():
                self._polls.start("ask the head of an engine", network.send_heartbeats(names))
