"""Plans a change of size for a running pool.

All ranks of a MemCache pool must have the same ``max.dram.size``, which is the size of one provider. With another
value in its file, a restarted engine cannot join. So a reload keeps the sizes that run, and ``apply`` adds holders
of at most that size where it can; otherwise all members restart with the new size.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvtierd.errors import PlanError
from kvtierd.plan.adjustments import AddedHolder, added_die
from kvtierd.plan.model import ExtraHolder, PoolPlan
from kvtierd.quantities import format_size


def is_resize(running: PoolPlan, wanted: PoolPlan) -> bool:
    """Whether ``wanted`` is the same kind of pool with other sizes of providers."""
    if (running.placement, running.protocol) != (wanted.placement, wanted.protocol):
        return False
    if wanted.placement == "engine" and running.providers != wanted.providers:
        return False  # other engines: the old size for each could exceed the budget
    return running.dram_bytes_per_provider != wanted.dram_bytes_per_provider or bool(running.extra_holders)


def keep_size(running: PoolPlan, wanted: PoolPlan) -> PoolPlan:
    """``wanted`` with the providers that run; the difference is left to ``apply``."""
    same_count = running.providers == wanted.providers
    done = same_count and running.capacity_bytes == wanted.capacity_bytes
    return running.model_copy(
        update={
            "budget_bytes": wanted.budget_bytes,
            "clients": wanted.clients,
            "world_size": wanted.world_size if same_count else running.world_size,
            "pending_bytes": 0 if done else wanted.capacity_bytes,
        }
    )


def resize_in_place(
    running: PoolPlan, wanted: PoolPlan, added: Sequence[AddedHolder], *, dies: int | None, clustered: bool
) -> PoolPlan:
    """The wanted capacity by more or fewer extra holders, with the providers that run.

    Args:
        running: The current pool.
        wanted: The pool that the settings give on a host where nothing runs.
        added: The policy's holders, which keep their dies.
        dies: Of this node; ``None``: any number, as in emulation.
        clustered: Other nodes share the pool.

    Raises:
        PlanError: it cannot be done; the message says why.
    """
    size_bytes = running.dram_bytes_per_provider
    extra_bytes = wanted.capacity_bytes - running.providers * size_bytes
    if wanted.placement != "standalone":
        raise PlanError("the pool's memory is in the engines' processes")
    if extra_bytes < 0:
        raise PlanError("a holder cannot give memory back while it runs")
    if clustered or wanted.providers != running.providers:
        # A node that joins later can derive the common holder size only from the settings.
        raise PlanError(
            "the size of each holder changes; to keep cached blocks, raise [pool] holders with dram so that each"
            f" still has {format_size(size_bytes)}, and write world_size = {running.world_size}"
        )
    extra = list(running.extra_holders)
    while sum(h.dram_bytes for h in extra) > extra_bytes:
        extra.pop()
    die = max([running.providers - 1, *(h.die for h in extra), *(added_die(running, h) for h in added)])
    for left_bytes in range(extra_bytes - sum(h.dram_bytes for h in extra), 0, -size_bytes):
        die += 1
        if dies is not None and die >= dies:
            raise PlanError(f"each further holder needs a die of its own, and this node has {dies}")
        if running.providers + wanted.clients + len(added) + len(extra) >= wanted.world_size:
            raise PlanError(f"world_size {wanted.world_size} has no room for enough further holders")
        extra.append(ExtraHolder(die=die, dram_bytes=min(left_bytes, size_bytes)))
    return wanted.model_copy(update={"dram_bytes_per_provider": size_bytes, "extra_holders": tuple(extra)})


def pending_notes(pool: PoolPlan) -> list[str]:
    """Describes the resize that waits for ``apply``; empty if there is none."""
    if not pool.pending_bytes:
        return []
    change = "changes its holders"
    if pool.pending_bytes != pool.capacity_bytes:
        direction = "larger" if pool.pending_bytes > pool.capacity_bytes else "smaller"
        change = f"makes it {direction} ({format_size(pool.pending_bytes)})"
    return [f"the pool in force has {format_size(pool.capacity_bytes)}; kvtierctl apply {change}"]
