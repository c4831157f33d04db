"""Keeps the turns of nodes before 0.5.0, beside the one turn, for as long as the cluster has such a node.

Those nodes have three. They announce a change as an attempt, which is the one turn's own form, and ignore the stages
that they do not know. For any restart they announce the engine's group in ``busy_groups``, and take a turn from the
first gateway's node, which ``gateway.workers.restart_turn`` still hands out. The gateway's turn always comes last, or
two nodes could each have one turn and wait for the other.
"""

from __future__ import annotations

import math
from typing import Protocol

from kvtierd.gateway.workers import RestartClaim
from kvtierd.node.restart_queue import Restart, Wait
from kvtierd.node.state import Node

FRESH_SECONDS = 30.0  # a peer's busy groups expire after this


class GatewayTurn(Protocol):
    """See ``gateway.membership.GatewayMembership``."""

    claim: RestartClaim

    def is_worker(self, unit: str) -> bool: ...

    def is_listed(self, unit: str) -> bool: ...

    def why_not_our_turn(self) -> str | None: ...


def busy_groups(node: Node) -> set[str]:
    """Returns the groups in which a restart is under way. The policy of any release also waits for these."""
    running = [restart.before for restart in node.restarts.requests if restart.state == "running"]
    return {unit.group for unit in running if unit is not None and unit.group}


class EarlierReleases:
    """Does nothing among nodes of this release."""

    def __init__(self, node: Node, gateway: GatewayTurn) -> None:
        self._node = node
        self._gateway = gateway

    def round(self) -> None:
        """Sets this node's claim to the gateway's turn."""
        self._gateway.claim = self._claim() if self._has_earlier_release() else ""

    def why_wait(self, restart: Restart) -> str | None:
        """Returns why a restart that has the turn must still wait."""
        if restart.state == "running" or not self._has_earlier_release():
            return None
        if why := self._why_group_is_busy(restart):
            return why
        return self._gateway.why_not_our_turn() if self._gateway.is_listed(restart.unit) else None

    def _has_earlier_release(self) -> bool:
        return not all(facts.takes_turns for facts in self._node.membership.peer_facts(math.inf).values())

    def _why_group_is_busy(self, restart: Restart) -> str | None:
        view = self._node.view(restart.unit)
        if view is None or not view.serving:
            return None
        for name, facts in self._node.membership.peer_facts(FRESH_SECONDS).items():
            if not facts.takes_turns and view.group in facts.busy_groups:
                return f"{name} restarts an engine of group {view.group}"
        return None

    def _claim(self) -> RestartClaim:
        claim: RestartClaim = ""
        for restart in self._node.restarts.pending():
            is_listed = self._gateway.is_listed(restart.unit)
            if restart.state == "running" and (is_listed or self._gateway.is_worker(restart.unit)):
                return "running"
            waits_here = restart.waits_for is Wait.EARLIER_RELEASE
            if waits_here and is_listed and not self._why_group_is_busy(restart):
                claim = "waiting"
        return claim
