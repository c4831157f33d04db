"""Restarts a MetaService that cannot drop the memory of a lost provider.

MemCache 1.3.0 refuses to unmount a segment that is in use, and after some crashes a part of it stays in use for good.
The rest then counts as free, so the pool may stop evicting and refuse all saves. A planned restart keeps the blocks.
"""

from collections.abc import Iterable

from kvtierd.base.held_since import HeldSince
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.wording import join_names
from kvtierd.node.restart_queue import Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.plan.units import META_ID

STUCK_SECONDS = 25.0  # a segment that is only waiting for leases of 10 s to end has been dropped by then
SEGMENT_STUCK = ProblemKind(
    "tier.segment-stuck", "The MetaService still counts the memory of a provider that is gone."
)


class StuckSegments:
    """Restarts the MetaService if a segment stays without a provider. Call ``update`` with each sample."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._orphaned_since: HeldSince[int] = HeldSince()  # by rank
        self._request: Restart | None = None
        self._reason = ""

    def update(self, ranks: Iterable[int], now_seconds: float) -> None:
        """Records the ranks whose segments have no provider, and queues or withdraws the MetaService's restart.

        The restart is due once a rank has been listed for ``STUCK_SECONDS``.
        """
        self._orphaned_since.observe(ranks, now_seconds)
        stuck = [str(rank) for rank in self._orphaned_since.lasting(STUCK_SECONDS, now_seconds)]
        request = self._request
        if not stuck:
            self._reason = ""
            if request is not None:
                request.drop_if_waiting("the memory has been dropped")
            return
        self._reason = f"the MetaService still counts the memory of the lost rank {join_names(stuck)}"
        if request is None or not request.is_pending:
            restart = Restart(META_ID, "recovery", self._reason, target=RestartTarget.RUNNING, budgeted=True)
            self._request = self._node.queue_restart(restart)

    def problems(self) -> list[Problem]:
        """Returns one problem with its remedy while a segment is stuck, else an empty list."""
        if not self._reason:
            return []
        message = f"{self._reason}, so the pool may stop evicting and saves may fail"
        return [SEGMENT_STUCK(message, hint="kvtierctl restart meta", unit=META_ID)]
