"""Reports an endpoint that still runs the code of another release, and what its restart costs. Pure.

The endpoint's specification is the same in every release, so ``kvtierd.plan.changes.upgrade`` does not notice such a
process.
"""

from __future__ import annotations

from kvtierd import __version__
from kvtierd.plan.model import NodePlan
from kvtierd.pool.endpoint_status import EndpointStatus


def describe_outdated_endpoint(
    status: EndpointStatus, plan: NodePlan, *, keys_outlive_endpoint: bool
) -> str | None:
    """Returns the note for ``kvtierctl status``, or ``None`` if the endpoint has the daemon's version.

    Args:
        keys_outlive_endpoint: With the settings in force, a new endpoint accepts the providers' lists of keys.
    """
    if status.version == __version__:
        return None
    is_before_0_4 = status.gate is None
    if is_before_0_4:
        release = "a kvtierd before 0.4.0, which neither protects loads nor keeps the pool through a crash"
    else:
        release = f"kvtierd {status.version or '0.4.0'}"
    cost = _describe_restart_cost(status, plan, keeps_keys=keys_outlive_endpoint and not is_before_0_4)
    return f"the endpoint still runs {release}. For {__version__}, run kvtierctl restart endpoint; {cost}"


def _describe_restart_cost(status: EndpointStatus, plan: NodePlan, *, keeps_keys: bool) -> str:
    """Returns a clause that says what a restart of the endpoint would do to this node's blocks and units."""
    if status.target is None:
        return "wait until the cluster has a master, since the cost depends on this node's role"
    is_follower = "peer" in status.target
    providers = [unit.id for unit in plan.units if plan.pool.is_provider(unit)]
    if is_follower and providers:
        return (
            f"on a follower, that drops the node's blocks and restarts {', '.join(providers)},"
            " so make this node the master first"
        )
    if is_follower or keeps_keys:
        return "lookups then miss for some seconds, but the pool keeps its blocks"
    return "that empties the pool"
