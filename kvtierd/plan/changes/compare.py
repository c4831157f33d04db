"""Compares two plans: which units change, and whether cached blocks survive."""

import dataclasses
from collections.abc import Mapping
from typing import Literal

from kvtierd.plan.memcache.limits import why_meta_restart_empties
from kvtierd.plan.model import NodePlan
from kvtierd.plan.units import ENDPOINT_ID, META_ID

BlockSurvival = Literal["kept", "partly_lost", "lost"]


@dataclasses.dataclass(frozen=True, slots=True)
class PlanChanges:
    """The difference between two plans, with the fields of the control service's ``ReloadReply``."""

    new_units: list[str]
    removed_units: list[str]
    stale_units: list[str]
    changed_down_units: list[str]
    cached_blocks: BlockSurvival
    cached_blocks_why: str
    pool_before_bytes: int
    pool_after_bytes: int


def compare_plans(
    before: NodePlan | None,
    after: NodePlan,
    running: Mapping[str, str],
    *,
    crash_purges: bool,
    discards_lists: bool = False,
    lists_are_outdated: bool = False,
    follower: bool = False,
) -> PlanChanges:
    """Returns the effect on units and cached blocks of applying ``after`` and restarting its stale units.

    A follower's stale endpoint makes the node's running providers stale too.

    Args:
        before: The current plan, if there is one.
        after: The new plan.
        running: Unit id -> the digest that its process was started with.
        crash_purges: An unclean end of the MetaService purges the pool.
        discards_lists: The blocks of a provider that reconnects to the same MetaService are dropped.
        lists_are_outdated: They are dropped also at a new MetaService.
        follower: The MetaService is on another node.
    """
    old = {u.id: u.digest for u in before.units} if before else {}
    new = {u.id: u.digest for u in after.units}
    stale = [unit for unit, digest in new.items() if running.get(unit, digest) != digest]
    removed = [unit for unit in old if unit not in new]
    current = before or after
    holding = [u.id for u in current.units if u.id in running and current.pool.is_provider(u)]
    stopping = [unit for unit in holding if unit in stale or unit in removed]
    quiesced = ENDPOINT_ID in running and ENDPOINT_ID not in (*stale, *removed)
    blocks: BlockSurvival = "kept"
    why = ""
    if stopping:
        blocks = "lost" if stopping == holding else "partly_lost"
        why = f"they are in the memory of {', '.join(stopping)}"
    if follower and ENDPOINT_ID in stale and holding:
        stale += [unit for unit in holding if unit not in stopping]
        blocks = "lost"
        why = f"the other nodes drop the memory of {', '.join(holding)} when this node's endpoint restarts"
    why_emptied = why_meta_restart_empties(current.memcache_version, is_purged=crash_purges and not quiesced)
    if blocks != "lost" and META_ID in stale and why_emptied:
        blocks = "lost"
        why = why_emptied
    if blocks != "lost" and discards_lists and ENDPOINT_ID in stale and holding:
        blocks = "lost"
        why = "without the reuse gate, they cannot be trusted after a restart of the endpoint"
    if blocks != "lost" and lists_are_outdated and not follower and {META_ID, ENDPOINT_ID} & set(stale):
        blocks = "lost"
        why = "the reuse gate has turned itself off, so the providers' keys cannot be trusted after this restart"
    return PlanChanges(
        new_units=[unit for unit in new if unit not in old],
        removed_units=removed,
        stale_units=stale,
        changed_down_units=[u for u in new if u not in running and u in old and old[u] != new[u]],
        cached_blocks=blocks,
        cached_blocks_why=why,
        pool_before_bytes=before.pool.capacity_bytes if before else 0,
        pool_after_bytes=after.pool.capacity_bytes,
    )
