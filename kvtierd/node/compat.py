"""Recognises peers and stored plans of older releases."""

from __future__ import annotations

import math

from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan


def has_older_peers(node: Node) -> bool:
    """Returns whether a peer of a release before 0.3 has a part in the pool."""
    return any(map(is_pool_node_before_0_3, node.membership.peer_facts(math.inf).values()))


def is_pool_node_before_0_3(facts: NodeFacts) -> bool:
    # A node before 0.3 sends no ``max_rank_bytes``; one without a part in the pool has no ``world_size``.
    return bool(facts.world_size) and not facts.max_rank_bytes


def has_recorded_settings(plan: NodePlan) -> bool:
    """Returns whether the plan's release keeps ``applied-settings.json`` up to date, as all do from 0.4.0.

    After a downgrade to an earlier release, that file is left over and may have other settings than the plan.
    """
    is_before_0_3 = not plan.made_by
    return not is_before_0_3 and not plan.made_by.startswith("kvtierd 0.3.")
