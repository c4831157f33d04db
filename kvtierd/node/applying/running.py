"""Compares the running units with a plan."""

from kvtierd.node.state import Node
from kvtierd.plan.changes.cluster_binding import rebound_units
from kvtierd.plan.engines.pool_wait import without_pool
from kvtierd.plan.model import NodePlan, PoolPlan

EDITED = "edited"  # stands in for the digest of a unit whose ``config`` file, link or key has changed


def running_pool(node: Node) -> PoolPlan | None:
    """Returns the pool of the plan in force, or ``None`` if no member of the pool runs on this node."""
    plan = node.plan
    return plan.pool if plan is not None and node.pool_members() else None


def running_digests_for(node: Node, plan: NodePlan) -> dict[str, str]:
    """Returns the digests of the running units, by unit id.

    A unit that differs from ``plan`` only by an upgrade, or by a start without the pool, gets the plan's digest.
    """
    running = dict(node.supervisor.running_digests())
    for unit in plan.units:
        if unit.accepts(running.get(unit.id, "")):
            running[unit.id] = unit.digest
        elif unit.uses_pool and node.supervisor.running_spec(unit).awaits_pool:
            off = without_pool(unit, node.plugins.drivers.get(unit.plugin or ""), plan.files)
            if running.get(unit.id) == off.digest:
                running[unit.id] = unit.digest
    return running


def units_with_old_cluster(node: Node, plan: NodePlan) -> list[str]:
    """Returns the running units that still have the last daemon's name or ``[cluster]``; none after the first plan.

    This daemon has the new values from its start, so its first plan restarts these units without an ``apply``.
    """
    running = node.supervisor.running_digests()
    rebound = [] if node.plan_state.is_accepted else rebound_units(node.plan, plan)
    stale = {unit.id for unit in plan.units if not unit.accepts(running.get(unit.id, unit.digest))}
    return [unit for unit in rebound if unit in stale]
