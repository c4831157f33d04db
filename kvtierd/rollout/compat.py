"""Completes the records of 0.4.0, and keeps the turns of nodes before 0.5.0 while the cluster has such a node.

Those nodes have three turns. They announce a change as an attempt, which is the one turn's own form, and ignore the stages
that they do not know. For any restart they announce the engine's group in ``busy_groups``, and take a turn from the
first gateway's node, which ``gateway.compat.restart_turn`` still hands out. The gateway's turn always comes last, or
two nodes could each have one turn and wait for the other.
"""

from __future__ import annotations

import math
from typing import Protocol

from kvtierd.gateway.compat import RestartClaim
from kvtierd.node.restart_queue import Restart, WaitReason
from kvtierd.node.state import Node
from kvtierd.rollout.records import UnitRolloutRecord
from kvtierd.rollout.revision import OPTION_FILE_KEY, Revision
from kvtierd.rollout.revision_reader import with_options

FRESH_SECONDS = 30.0  # a peer's busy groups expire after this


def lacks_option_file(good: Revision, planned: Revision) -> bool:
    """Returns whether both revisions name the same ``config`` file, and 0.4.0 has recorded ``good`` without the file."""
    if good.option_file or not planned.option_file:
        return False
    return good.values.get(OPTION_FILE_KEY) == planned.values.get(OPTION_FILE_KEY)


async def add_option_file(record: UnitRolloutRecord, good: Revision, planned: Revision) -> None:
    """Reads the ``config`` file of ``planned``, and stores ``good`` again with the file's options."""
    paths = {"option_file": planned.option_file, "option_copy": planned.option_copy}
    completed = await with_options(good.model_copy(update=paths))
    record.replace_good(good, completed)


class GatewayTurn(Protocol):
    """The part of ``GatewayMembership`` that claims the gateway's turn to restart."""

    claim: RestartClaim

    def is_worker(self, unit: str) -> bool: ...

    def is_listed(self, unit: str) -> bool: ...

    def why_not_our_turn(self) -> str | None: ...


class LegacyTurns:
    """Makes restarts respect the turns of nodes before 0.5.0. Does nothing if the cluster has no such node."""

    def __init__(self, node: Node, gateway: GatewayTurn) -> None:
        self._node = node
        self._gateway = gateway

    def run_round(self) -> None:
        """Sets this node's claim to the gateway's turn, or clears the claim if no peer runs a release before 0.5.0."""
        self._gateway.claim = self._current_claim() if self._has_legacy_peer() else ""

    def why_wait(self, restart: Restart) -> str | None:
        """Returns why a restart that has the turn must still wait for a node before 0.5.0, or ``None``."""
        if restart.state == "running" or not self._has_legacy_peer():
            return None
        if why := self._why_group_is_busy(restart):
            return why
        return self._gateway.why_not_our_turn() if self._gateway.is_listed(restart.unit) else None

    def _has_legacy_peer(self) -> bool:
        return not all(facts.takes_turns for facts in self._node.membership.peer_facts(math.inf).values())

    def _why_group_is_busy(self, restart: Restart) -> str | None:
        """Returns a reason if the unit serves and a node before 0.5.0 restarts an engine of its group."""
        view = self._node.view(restart.unit)
        if view is None or not view.serving:
            return None
        for name, facts in self._node.membership.peer_facts(FRESH_SECONDS).items():
            if not facts.takes_turns and view.group in facts.busy_groups:
                return f"{name} restarts an engine of group {view.group}"
        return None

    def _current_claim(self) -> RestartClaim:
        """Returns "running" if a worker restarts, "waiting" if one lacks only the gateway's turn, else ""."""
        claim: RestartClaim = ""
        for restart in self._node.restarts.pending():
            is_listed = self._gateway.is_listed(restart.unit)
            if restart.state == "running" and (is_listed or self._gateway.is_worker(restart.unit)):
                return "running"
            waits_here = restart.waits_for is WaitReason.EARLIER_RELEASE
            if waits_here and is_listed and not self._why_group_is_busy(restart):
                claim = "waiting"
        return claim
