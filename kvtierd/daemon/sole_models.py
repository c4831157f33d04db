"""Finds the models whose last engine an operator is about to take."""

from collections.abc import Iterable

from kvtierd.cluster.membership import Membership
from kvtierd.cluster.peers.facts import NodeFacts, PlacedEngine
from kvtierd.cluster.peers.marks import ServedModel
from kvtierd.traffic.gateway_source import can_replace


def find_sole_models(membership: Membership, host: str, unit: str | None = None) -> list[str]:
    """Returns the served names that depend on this unit of the host, or on any of its units. Only in a cluster.

    Silent hosts serve nothing, and neither do other hosts that are out for maintenance, which will soon stop.
    """
    if not membership.is_clustered:
        return []
    network = membership.network
    answering = [link.facts for link in network.links.values() if link.facts is not None and not link.problem]
    others_out = membership.hosts_out.keys() - {host}
    return _list_sole_models(
        [facts for facts in (network.facts(), *answering) if facts.node not in others_out], host, unit
    )


def _list_sole_models(nodes: Iterable[NodeFacts], host: str, unit: str | None) -> list[str]:
    leaving: set[ServedModel] = set()
    staying: set[ServedModel] = set()
    for facts in nodes:
        placed = {engine.unit: engine for engine in facts.placed_engines}
        for replica in facts.replicas:
            if not replica.serving or not replica.served_name:
                continue
            runs_on_host = facts.node == host or _has_part_on(placed.get(replica.unit), host)
            is_leaving = runs_on_host and unit in {None, replica.unit}
            (leaving if is_leaving else staying).add(ServedModel(replica.served_name, replica.role))
    sole = set()
    for model in leaving:
        staying_roles = {other.role for other in staying if other.name == model.name}
        if not can_replace(staying_roles, model.role):
            sole.add(model.name)
    return sorted(sole)


def _has_part_on(engine: PlacedEngine | None, host: str) -> bool:
    """Of a multi-host engine only the head is a replica, but it needs all its parts."""
    return engine is not None and engine.spans_hosts and host in engine.nodes
