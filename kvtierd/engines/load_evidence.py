"""Watches for signs of failed loads outside an engine's log, which confirm a report that has no log tag.

A healing never supplies the sign for the next: what it does to the pool is no fault, and it uses up its engines' signs.
"""

import math
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

from kvtierd.cluster.peers.facts import Incident
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.pool.link import PoolLink

PEER_SILENCE_SECONDS = 30.0  # after so long, a peer's memory counts as lost


class _RunFact(NamedTuple):
    unit_id: str
    instance: str | None


class LoadEvidence:
    """Knows when an engine's metrics last counted a failed transfer, and when the pool last had a fault.

    Args:
        open_incidents: Returns the incidents that are being healed.
    """

    def __init__(self, node: Node, pool: PoolLink, open_incidents: Callable[[], Sequence[Incident]]) -> None:
        self._node = node
        self._pool = pool
        self._open_incidents = open_incidents
        self._service_facts: set[Hashable] = set()
        self._memory_facts: set[Hashable] = set()
        self._was_healing = False
        self._planned_stop_seconds = -math.inf  # when a healing or a drain was last under way
        self._pool_fault_seconds = -math.inf
        self._suspect_seconds: dict[str, float] = {}  # by unit, when it was last a suspect
        self._failed_tokens: dict[str, int] = {}
        self._failed_transfer_seconds: dict[str, float] = {}

    def last_sign_seconds(self, unit_id: str) -> float:
        """Returns the time of the newest sign of a failed load; ``-inf`` if there is none or a healing has used it up.

        An engine that counts failed transfers is judged by that count alone.
        """
        sign_seconds = self._pool_fault_seconds
        if unit_id in self._failed_tokens:
            sign_seconds = self._failed_transfer_seconds.get(unit_id, -math.inf)
        # The incidents are read now, since a scrape can end between the engine's flush and ``observe_pool``.
        is_suspect = any(unit_id in incident.suspects for incident in self._open_incidents())
        is_used_up = not is_suspect and sign_seconds <= self._suspect_seconds.get(unit_id, -math.inf)
        return -math.inf if is_used_up else sign_seconds

    def record_metrics(self, unit_id: str, failed_tokens: int | None, now_seconds: float) -> None:
        """Stores the engine's count of failed tokens, and records a rise as a sign of a failed load.

        ``None`` forgets the count.
        """
        earlier_tokens = self._failed_tokens.pop(unit_id, None)
        if failed_tokens is None:
            return
        self._failed_tokens[unit_id] = failed_tokens
        if earlier_tokens is not None and failed_tokens > earlier_tokens:
            self._failed_transfer_seconds[unit_id] = now_seconds

    def observe_pool(self, plan: NodePlan, now_seconds: float) -> None:
        """Records a pool fault if service or memory was lost since the last call, other than by a healing or drain."""
        incidents = self._open_incidents()
        for incident in incidents:
            self._suspect_seconds |= dict.fromkeys(incident.suspects, now_seconds)
        if incidents or self._is_draining():
            self._planned_stop_seconds = now_seconds

        service_facts = self._read_service_facts(plan)
        memory_facts = self._read_memory_facts(plan)
        lost_memory = self._memory_facts - memory_facts
        # A peer tells of its stopped ranks only with its next heartbeat, when the drain or healing may be over.
        is_stop_planned = now_seconds - self._planned_stop_seconds <= PEER_SILENCE_SECONDS
        has_lost_memory = bool(lost_memory) and not is_stop_planned
        has_lost_service = not self._service_facts <= service_facts
        has_crash = any(self._has_crashed(fact.unit_id) for fact in lost_memory if isinstance(fact, _RunFact))
        # The healer runs first in a round, so it may have closed the incident whose purge is seen now.
        is_healing = bool(incidents) or self._was_healing
        if (has_lost_memory or has_lost_service or has_crash) and not is_healing:
            self._pool_fault_seconds = now_seconds
        self._service_facts = service_facts
        self._memory_facts = memory_facts
        self._was_healing = bool(incidents)

    def _has_crashed(self, unit_id: str) -> bool:
        """Returns whether the unit's last exit was not requested, whatever its status and even if the unit runs again."""
        view = self._node.view(unit_id)
        return view is not None and view.last_exit is not None and not view.last_exit.requested

    def _is_draining(self) -> bool:
        """Returns whether the endpoint holds loads back, so that memory can leave without failing a load."""
        status = self._pool.status
        return status is not None and bool(status.drains) and not status.plain_links

    def _read_service_facts(self, plan: NodePlan) -> set[Hashable]:
        """Returns markers of the state of MetaService and endpoint. Losing one can fail a load, also during a drain."""
        facts: set[Hashable] = set()
        tier = self._pool.pool_view
        if tier.state != "down" and tier.phase != "recovering":
            facts.add("serving")
        status = self._pool.status
        if status is not None and status.meta_instance:
            facts.add(("endpoint", status.meta_instance, status.overdue_loads, status.overdue_drains))
        for unit in plan.units:
            view = self._node.view(unit.id)
            if unit.kind in {"meta", "endpoint"} and view is not None and view.pid is not None:
                facts.add(_RunFact(unit.id, view.instance))
        return facts

    def _read_memory_facts(self, plan: NodePlan) -> set[Hashable]:
        """Returns markers of the pool's readiness and of its providers. One disappears when memory leaves the pool."""
        facts: set[Hashable] = set()
        # Not "joinable" alone, which also ends for a moment when an engine starts.
        if self._pool.pool_view.state in {"pool_ready", "joinable"}:
            facts.add("ready")
        for unit in filter(plan.pool.is_provider, plan.units):
            view = self._node.view(unit.id)
            if view is not None and view.pid is not None:
                facts.add(_RunFact(unit.id, view.instance))
        for name, peer in self._node.membership.peer_facts(PEER_SILENCE_SECONDS).items():
            facts.update(("rank", name, rank.rank) for rank in peer.ranks)
        return facts
