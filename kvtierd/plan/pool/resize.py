"""Fits the pool that the settings give to the pool that runs.

A rank can join only with the ceilings of the ranks that are there, so a pool keeps them until all of it has stopped.
Below them each provider may have any size: ``apply`` changes it by a rolling restart, and a reload leaves it as it is.
"""

from kvtierd.plan.model import Ceilings, PoolPlan
from kvtierd.quantities import align_down, format_size

FULL_RESTART = "a full restart (kvtierctl stop --all on every node, then kvtierctl start --all)"


def fit_to_running(
    wanted: PoolPlan, running: PoolPlan | None, ceilings: Ceilings | None, *, resize: bool, alone: bool
) -> PoolPlan:
    """Returns ``wanted`` as far as the running pool's ceilings and sizes allow, with the rest marked as pending.

    Args:
        wanted: The pool that the settings give where nothing runs.
        running: This node's part of the pool, while a member of it runs.
        ceilings: Those of the pool that runs here or on other nodes; ``None`` if none does.
        resize: Members may restart with a new size.
        alone: No other node shares the pool.
    """
    if ceilings is None:
        return wanted
    ceiling_bytes = ceilings.rank_bytes or wanted.dram_bytes_per_provider
    # On a single node a tight ceiling follows the size, for which all members restart together.
    # "Tight" means that max_rank_bytes is 0: the ceiling is then the size of one provider.
    ceiling_follows_size = alone and not wanted.max_rank_bytes
    if ceiling_follows_size and (running is None or (resize and _differ_in_size(running, wanted))):
        ceiling_bytes = wanted.dram_bytes_per_provider
    fits = wanted.dram_bytes_per_provider <= ceiling_bytes
    pool = _with_feasible_sizes(wanted, running, ceiling_bytes, resize=resize)
    is_tight = ceiling_bytes == pool.dram_bytes_per_provider and not wanted.max_rank_bytes
    pool = pool.model_copy(
        update={"world_size": ceilings.world_size, "max_rank_bytes": 0 if is_tight else ceiling_bytes}
    )
    ceilings_outdated = pool.world_size != wanted.world_size or (
        not ceiling_follows_size and pool.ceilings != wanted.ceilings
    )
    pending = _differ_in_size(pool, wanted)
    return pool.model_copy(
        update={
            "pending_bytes": wanted.capacity_bytes if pending else 0,
            "pending_restart": pending and not fits and not ceiling_follows_size,
            "next_ceilings": wanted.ceilings if ceilings_outdated else None,
        }
    )


def _differ_in_size(pool: PoolPlan, other: PoolPlan) -> bool:
    """Returns whether the pools differ in capacity or in their number of providers."""
    return (pool.capacity_bytes, pool.providers) != (other.capacity_bytes, other.providers)


def _with_feasible_sizes(
    wanted: PoolPlan, running: PoolPlan | None, ceiling_bytes: int, *, resize: bool
) -> PoolPlan:
    """Returns the pool with the provider sizes that are possible now: running, wanted, or cut to the ceiling."""
    fits = wanted.dram_bytes_per_provider <= ceiling_bytes
    if running is not None and _has_same_providers(running, wanted):
        is_reloaded_size = not resize and running.dram_bytes_per_provider != wanted.dram_bytes_per_provider
        exceeds_ceiling = not fits and running.providers == wanted.providers
        if is_reloaded_size or exceeds_ceiling:
            return running.model_copy(update={"budget_bytes": wanted.budget_bytes, "clients": wanted.clients})
    if fits:
        return wanted
    size_bytes = align_down(ceiling_bytes, wanted.alignment_bytes or 1)
    return wanted.model_copy(
        update={"dram_bytes_per_provider": size_bytes, "capacity_bytes": size_bytes * wanted.providers}
    )


def _has_same_providers(running: PoolPlan, wanted: PoolPlan) -> bool:
    """Returns whether placement and protocol are equal and, if engines provide the pool, the number of ranks.

    With other engines, the old size for each could exceed the budget. Holders can keep their old number.
    """
    same_kind = (running.placement, running.protocol) == (wanted.placement, wanted.protocol)
    return same_kind and (wanted.placement == "standalone" or running.providers == wanted.providers)


def pending_notes(pool: PoolPlan) -> list[str]:
    """Describes what of the settings is not in force yet, and what brings it."""
    notes = []
    if pool.pending_bytes:
        change = "changes its holders"
        if pool.pending_bytes != pool.capacity_bytes:
            direction = "larger" if pool.pending_bytes > pool.capacity_bytes else "smaller"
            change = f"makes it {direction} ({format_size(pool.pending_bytes)})"
        how = FULL_RESTART if pool.pending_restart else "kvtierctl apply"
        notes.append(f"the pool in force has {format_size(pool.capacity_bytes)}; {how} {change}")
    if pool.next_ceilings is not None:
        how = "that restart" if pool.pending_restart else FULL_RESTART
        notes.append(
            f"the running pool takes {describe_ceilings(pool.ceilings)}; after {how} it takes"
            f" {describe_ceilings(pool.next_ceilings)}"
        )
    return notes


def describe_ceilings(ceilings: Ceilings) -> str:
    return f"{ceilings.world_size} ranks of up to {format_size(ceilings.rank_bytes)}"
