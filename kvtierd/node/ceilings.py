"""Finds the ceilings of the pool that runs, on this node or on others. Only ranks that share them can join it."""

import dataclasses
import math
from collections.abc import Mapping, Set

from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.errors import ConfError
from kvtierd.mmc_conf.parse import parse_conf
from kvtierd.mmc_conf.render import WORLD_SIZE
from kvtierd.mmc_conf.rules import CEILING_OF, DRAM_SIZE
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

    Members here decide first, then peers with members, then a running MetaService. Failing those, the
    local ceilings hold until all expected peers have been heard.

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
    with_meta = [] if local.meta_runs else [facts for facts in planned if facts.meta_runs]
    # The order is the precedence. Within each list the master comes first, then the nodes by name.
    if binding := [*with_members, *with_meta]:
        return Ceilings(world_size=binding[0].world_size, rank_bytes=binding[0].max_rank_bytes)
    # A MetaService keeps the world size of its first rank.
    if local.meta_runs:
        return local.ceilings
    heard_from_all = expected <= peers.keys()
    return None if heard_from_all else local.ceilings


def local_pool(node: Node) -> LocalPool:
    """Returns the ceilings of this node's plan, and whether pool members and the MetaService are running here now.

    Without a plan, any running unit counts as a member, and the ceilings come from ``mmc-local.conf``.
    """
    running = node.supervisor.running_digests()
    if node.plan is None:
        return LocalPool(_read_ceilings_from_conf(node) if running else None, members_run=bool(running))
    ceilings = node.plan.pool.ceilings if node.plan.meta is not None else None
    return LocalPool(ceilings, bool(node.pool_members()), META_ID in running)


def running_ceilings(node: Node) -> Ceilings | None:
    """Returns the running pool's ceilings, from this node and its peers' last facts; ``None`` if none bind."""
    expected = {peer.name for peer in node.settings.cluster.nodes} - {node.name}
    return agreed_ceilings(local_pool(node), node.membership.peer_facts(math.inf), expected)


def _read_ceilings_from_conf(node: Node) -> Ceilings | None:
    """Returns the ceilings in the engines' ``mmc-local.conf``, or ``None`` if they cannot be read.

    This is for units that run although the stored plan is lost.
    """
    try:
        entries = parse_conf((node.state_dir / "conf" / "mmc-local.conf").read_bytes()).entries
        values = {entry.key: entry.value for entry in entries}
        return Ceilings(
            world_size=int(values[WORLD_SIZE]), rank_bytes=parse_mmc_size(values[CEILING_OF[DRAM_SIZE]])
        )
    except OSError, KeyError, ValueError, ConfError:
        return None
