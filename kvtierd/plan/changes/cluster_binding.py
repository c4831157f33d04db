"""Says what ties a plan's units to one node of one cluster, and so has to change together with the daemon."""

import json
from collections.abc import Collection

from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.units import ENDPOINT_ID, META_ID

# Every release writes these alike into the endpoint's file, so an upgrade changes none of them.
_ENDPOINT_KEYS = ("cluster", "node", "peer_listen", "tls", "insecure")


def is_cluster_plan(plan: NodePlan) -> bool:
    """Returns whether the plan was made for a node of a cluster, and not for a standalone host."""
    endpoint = plan.unit(ENDPOINT_ID)
    return plan.direct is not None or (endpoint is not None and "cluster" in _cluster_binding(plan, endpoint))


def rebound_units(before: NodePlan | None, plan: NodePlan) -> list[str]:
    """Returns the ids of the MetaService and endpoint, in stop order, if their cluster binding changes.

    That is so if a unit is in both plans and gets another node's name or other values of ``[cluster]``.
    """
    if before is None:
        return []
    pairs = [(before.unit(unit), plan.unit(unit)) for unit in (META_ID, ENDPOINT_ID)]
    return [
        new.id
        for old, new in pairs
        if old and new and _cluster_binding(before, old) != _cluster_binding(plan, new)
    ]


def with_node_name(plan: NodePlan, node: str, only_units: Collection[str] | None = None) -> NodePlan:
    """Returns the plan as that of ``node``, with all its units or only the given ones.

    Failover plans change alike, and a standalone plan gets ``node`` as its master. No unit's specification changes.
    """
    units = tuple(unit for unit in plan.units if only_units is None or unit.id in only_units)
    failover = {
        master: with_node_name(other, node, only_units) for master, other in plan.failover_plans.items()
    }
    master = plan.master if is_cluster_plan(plan) else node
    return plan.model_copy(
        update={"node": node, "master": master, "units": units, "failover_plans": failover}
    )


def _cluster_binding(plan: NodePlan, unit: UnitSpec) -> dict[str, object]:
    """Returns the values that tie a unit to a cluster: the MetaService's guard, or keys of endpoint.json."""
    if unit.kind == "meta":
        return {"guarded": bool(unit.guard_file)}
    text = next((file.content for file in plan.files if file.path.endswith("/endpoint.json")), "{}")
    config = json.loads(text)
    return {key: config[key] for key in _ENDPOINT_KEYS if key in config}
