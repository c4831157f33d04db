"""Finds the ceilings of the pool that runs, on this node or on others. Only ranks that share them can join it."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Set

from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.errors import ConfError
from kvtierd.mmc_conf.parse import parse_conf
from kvtierd.mmc_conf.render import WORLD_SIZE
from kvtierd.mmc_conf.rules import DRAM, MAX_OF
from kvtierd.mmc_conf.sizes import parse_mmc_size
from kvtierd.node.state import Node
from kvtierd.plan.model import Ceilings
from kvtierd.plan.units import META_ID


@dataclasses.dataclass(frozen=True, slots=True)
class LocalPool:
    """The ceilings of this node's plan, if it has one, and what runs with them."""

    ceilings: Ceilings | None
    members_run: bool = False
    meta_runs: bool = False


def agreed_ceilings(local: LocalPool, peers: Mapping[str, NodeFacts], expected: Set[str]) -> Ceilings | None:
    """Returns the ceilings that this node must plan with, or ``None`` if it is known that nothing of the pool runs.

    Args:
        local: This node.
        peers: The last facts of the other nodes, however old: units outlive a daemon that has gone silent.
        expected: The other nodes that have a part in the pool.
    """
    if local.members_run:
        return local.ceilings
    planned = sorted(
        (facts for facts in peers.values() if facts.world_size),
        key=lambda facts: (facts.role != "master", facts.node),
    )
    with_members = [facts for facts in planned if facts.members_run]
    of_older_releases = list(filter(_is_older, planned))
    with_meta = [] if local.meta_runs else [facts for facts in planned if facts.meta_runs]
    # The order is the precedence. Within each list the master comes first, then the nodes by name.
    if binding := [*with_members, *of_older_releases, *with_meta]:
        return Ceilings(world_size=binding[0].world_size, rank_bytes=binding[0].max_rank_bytes)
    # A MetaService keeps the world size of its first rank.
    if local.meta_runs:
        return local.ceilings
    heard_from_all = expected <= peers.keys()
    return None if heard_from_all else local.ceilings


def local_pool(node: Node) -> LocalPool:
    """What this node knows of its own part."""
    running = node.supervisor.running_digests()
    if node.plan is None:
        return LocalPool(_written_ceilings(node) if running else None, members_run=bool(running))
    ceilings = node.plan.pool.ceilings if node.plan.meta is not None else None
    return LocalPool(ceilings, bool(node.pool_members()), META_ID in running)


def running_ceilings(node: Node) -> Ceilings | None:
    """``agreed_ceilings`` for a node as it is now."""
    expected = {peer.name for peer in node.settings.cluster.nodes} - {node.name}
    return agreed_ceilings(local_pool(node), node.membership.peer_facts(math.inf), expected)


def has_older_peers(node: Node) -> bool:
    """Whether a node before 0.3 has a part in the pool."""
    return any(map(_is_older, node.membership.peer_facts(math.inf).values()))


def _is_older(facts: NodeFacts) -> bool:
    # A node before 0.3 sends no ``max_rank_bytes``; one without a part in the pool has no ``world_size``.
    return bool(facts.world_size) and not facts.max_rank_bytes


def _written_ceilings(node: Node) -> Ceilings | None:
    """Reads them from the engines' file, for units that run although the stored plan is lost."""
    try:
        entries = parse_conf((node.state / "conf" / "mmc-local.conf").read_bytes()).entries
        values = {entry.key: entry.value for entry in entries}
        return Ceilings(world_size=int(values[WORLD_SIZE]), rank_bytes=parse_mmc_size(values[MAX_OF[DRAM]]))
    except (OSError, KeyError, ValueError, ConfError):
        return None
