"""Watches for signs of failed loads outside an engine's log, which confirm a report that has no log tag."""

from __future__ import annotations

import math
from collections.abc import Hashable

from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.pool.link import PoolLink

PEER_SILENCE_SECONDS = 30.0  # after so long, a peer's memory counts as lost


class LoadEvidence:
    """Knows when an engine's metrics last counted a failed transfer, and when the pool last had a fault."""

    def __init__(self, node: Node, pool: PoolLink) -> None:
        self._node = node
        self._pool = pool
        self._pool_facts: set[Hashable] = set()
        self._pool_fault_seconds = -math.inf
        self._failed_tokens: dict[str, int] = {}
        self._failed_transfer_seconds: dict[str, float] = {}

    def last_sign_seconds(self, unit_id: str) -> float:
        """Returns the time of the newest sign. An engine that counts failed transfers is judged by that count alone."""
        if unit_id in self._failed_tokens:
            return self._failed_transfer_seconds.get(unit_id, -math.inf)
        return self._pool_fault_seconds

    def record_metrics(self, unit_id: str, failed_tokens: int | None, now_seconds: float) -> None:
        earlier_tokens = self._failed_tokens.pop(unit_id, None)
        if failed_tokens is None:
            return
        self._failed_tokens[unit_id] = failed_tokens
        if earlier_tokens is not None and failed_tokens > earlier_tokens:
            self._failed_transfer_seconds[unit_id] = now_seconds

    def observe_pool(self, plan: NodePlan, now_seconds: float) -> None:
        facts = self._read_pool_facts(plan)
        if self._pool_facts - facts:
            self._pool_fault_seconds = now_seconds
        self._pool_facts = facts

    def _read_pool_facts(self, plan: NodePlan) -> set[Hashable]:
        """Returns facts that stay true while the pool works. The end of any of them can fail a load."""
        facts: set[Hashable] = set()
        if self._pool.tier.state == "joinable":
            facts.add("joinable")
        status = self._pool.status
        if status is not None and status.meta_instance:
            facts.add(("endpoint", status.meta_instance, status.overdue_loads))
        for unit in plan.units:
            view = self._node.view(unit.id)
            is_part_of_pool = unit.uses_pool or unit.kind in {"meta", "endpoint", "pool"}
            if is_part_of_pool and view is not None and view.pid is not None:
                facts.add(("run", unit.id, view.instance))
        for name, peer in self._node.membership.peer_facts(PEER_SILENCE_SECONDS).items():
            facts.update(("rank", name, rank.rank) for rank in peer.ranks)
        return facts
