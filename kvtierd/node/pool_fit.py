"""Keeps the plan fit for the pool that runs, and blocks the start of members that would not fit that pool.

It plans again when the pool's ceilings turn out to be other than planned or have become free, and when the last
provider of a larger size has left, so that its hugepages are given back.
"""

import dataclasses
import math

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.errors import KvtierError
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.ceilings import local_pool, running_ceilings
from kvtierd.node.state import Node
from kvtierd.plan.model import Ceilings, PoolPlan, UnitSpec
from kvtierd.plan.pool.resize import describe_ceilings
from kvtierd.units.views import UnitView

RETRY_SECONDS = 30.0


class PoolFit:
    """Plans again when the running pool's ceilings change, and tells which starts must wait for that.

    Attributes:
        job: The planning in the background.
    """

    def __init__(self, node: Node, applier: SettingsApplier) -> None:
        self._node = node
        self._applier = applier
        self.job = Job("fit the plan to the pool")
        # Whether members run and whether the MetaService runs, as last told to the peers.
        self._announced = (False, False)
        self._pages_to_release = False
        self._retry_at = 0.0
        self._error = ""

    def add_facts(self, facts: NodeFacts) -> NodeFacts:
        """Returns a copy of the heartbeat's facts that says whether pool members and the MetaService are running here
        now.
        """
        local = local_pool(self._node)
        return dataclasses.replace(facts, members_run=local.members_run, meta_runs=local.meta_runs)

    def run_round(self) -> None:
        """Tells the peers when this node's part of the pool starts or stops. Does nothing without a planned pool.

        Makes and applies a plan in the background if the pool's ceilings differ from the accepted plan's, or the last
        oversized member has left its hugepages.
        """
        node = self._node
        plan = self._node.plan
        if plan is None or plan.meta is None:
            return
        local = local_pool(node)
        runs = (local.members_run, local.meta_runs)
        if runs != self._announced and node.membership.is_clustered and node.membership.send_heartbeats():
            self._announced = runs
        oversized = bool(plan.hugepages.pages and node.oversized_members(plan))
        self._pages_to_release |= oversized
        pages_are_free = self._pages_to_release and not oversized
        due = pages_are_free or not _has_ceilings(plan.pool, running_ceilings(node))
        if due and node.plan_state.is_accepted and monotonic_seconds() >= self._retry_at:
            self.job.start(self._plan_again, plan.pool.ceilings)

    def why_wait(self, spec: UnitSpec, view: UnitView | None) -> str | None:
        """Returns why the MetaService or a pool member may not start with the plan in force, or ``None``.

        Both wait for a plan with the pool's ceilings. A member also waits for incompatible members to leave, and a new
        provider for oversized members to give memory back.
        """
        node = self._node
        plan = self._node.plan
        if plan is None or not (spec.kind in {"meta", "pool"} or spec.uses_pool):
            return None
        ceilings = running_ceilings(node)
        # After a refusal the old ceilings do as long as no other ones bind.
        must_follow = node.plan_state.is_accepted and (ceilings is not None or not self._error)
        if must_follow and not _has_ceilings(plan.pool, ceilings):
            return f"waits for a plan with the pool's ceilings{self._error}"
        if spec.kind == "meta":
            return None
        if members := node.incompatible_members(plan):
            return f"waits for {', '.join(members)} to leave the old pool (kvtierctl apply restarts them)"
        is_new = view is None or view.instance is None
        if is_new and plan.pool.is_provider(spec) and (members := node.oversized_members(plan)):
            return f"waits for {', '.join(members)} to give memory back (kvtierctl apply restarts them)"
        return None

    def why_ceilings_unknown(self) -> str | None:
        """Returns a reason for a member to wait while no node of the cluster runs a member or the MetaService.

        Returns ``None`` otherwise, and also outside a cluster.
        """
        node = self._node
        local = local_pool(node)
        peers = node.membership.peer_facts(math.inf).values()
        if not node.membership.is_clustered or local.members_run or local.meta_runs:
            return None
        if any(f.members_run or f.meta_runs for f in peers):
            return None
        return "waits to learn the pool's ceilings from the master"

    async def _plan_again(self, before: Ceilings) -> None:
        """Makes and applies a plan with the present ceilings, with an event if they differ from ``before``.

        An error is recorded and reported once, and defers the next try.
        """
        node = self._node
        try:
            # An empty adjustment plans again with the present ceilings, without reading the settings file.
            plan = await self._applier.adjust(lambda unchanged: unchanged)
        except KvtierError as error:
            if not self._error:
                node.events.add(
                    "error", "pool.ceilings", f"the plan cannot follow the pool: {error.one_line()}"
                )
            self._error = f" ({error.message})"
            self._retry_at = monotonic_seconds() + RETRY_SECONDS
            return
        self._error = ""
        self._pages_to_release = False
        if plan.pool.ceilings != before:
            node.events.add(
                "info", "pool.ceilings", f"the pool takes {describe_ceilings(plan.pool.ceilings)}"
            )
        node.supervisor.wake()


def _has_ceilings(pool: PoolPlan, ceilings: Ceilings | None) -> bool:
    """Returns whether the pool is planned with these ceilings; for ``None``, with the ceilings of its settings."""
    if ceilings is None:
        return pool.next_ceilings is None
    rank_bytes = ceilings.rank_bytes or pool.dram_bytes_per_provider
    return pool.ceilings == Ceilings(world_size=ceilings.world_size, rank_bytes=rank_bytes)
