"""Chooses where to add a pool holder, how large, and which one to remove."""

import dataclasses

from kvtierd.observe.snapshot import (
    HostSnapshot,
    PoolSnapshot,
    Snapshot,
)
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.proposals import AddHolder, RemoveHolder
from kvtierd.policy.rules.readings import fresh_hosts, valid_reading
from kvtierd.quantities import GIB, MIB, align_down
from kvtierd.settings.policy import PolicySettings


@dataclasses.dataclass(frozen=True, slots=True)
class HolderUsage:
    """An added holder with its capacity (``bytes``, 0 if unknown) and its usage."""

    node: str
    unit: str
    bytes: int = 0
    used_bytes: int = 0

    @property
    def removal(self) -> RemoveHolder:
        """The action that removes this holder."""
        return RemoveHolder(self.node, self.unit, self.bytes)


def list_added_holders(host: HostSnapshot, pool: PoolSnapshot) -> list[HolderUsage]:
    """Returns a host's added holders: the least used first, those without a known segment last."""
    segments = {(s.node, s.unit): s for s in pool.segments if s.unit}
    holders = []
    for unit in host.holders:
        segment = segments.get((host.node, unit))
        holders.append(
            HolderUsage(host.node, unit, segment.total_bytes, segment.used_bytes)
            if segment
            else HolderUsage(host.node, unit)
        )
    return sorted(holders, key=lambda h: (h.bytes == 0, h.used_bytes, h.unit))


def choose_holder_to_remove(
    host: HostSnapshot, pool: PoolSnapshot, missing_bytes: float
) -> HolderUsage | None:
    """Returns the smallest added holder that frees ``missing_bytes``, else the largest; ``None`` without any."""
    holders = list_added_holders(host, pool)
    enough = [h for h in holders if h.bytes >= missing_bytes]
    if enough:
        return min(enough, key=lambda h: h.bytes)
    return max(holders, key=lambda h: h.bytes, default=None)


def growth_step_bytes(capacity_bytes: int, policy: PolicySettings) -> int:
    """Returns the aligned size of one more holder: ``[policy] grow_step``, or else a quarter of the pool."""
    return align_holder_size(policy.grow_step or capacity_bytes // 4)


def align_holder_size(size_bytes: int) -> int:
    """Rounds down to a size that MemCache accepts: a multiple of 1 GiB, or of 2 MiB below 1 GiB."""
    return align_down(size_bytes, GIB if size_bytes >= GIB else 2 * MIB)


def choose_holder_placement(
    snapshot: Snapshot,
    policy: PolicySettings,
    history: ActionHistory,
    size_bytes: int,
    *,
    min_bytes: int,
    exclude: str = "",
) -> AddHolder | str:
    """Returns the action that adds a holder where most memory is spare, or why no host can take a holder.

    This host wins a tie. A pool with an SSD gets no holder, and no host more than ``[policy] grow_holders``.

    The holder gets ``size_bytes`` if that fits, and at least ``min_bytes``. The host ``exclude`` is skipped, and so
    are hosts that were recently short of memory.
    """
    if snapshot.pool is not None and snapshot.pool.ssd is not None:
        return "an added holder would have no SSD; add disk space to [pool] ssd instead"
    reasons = []
    best = ""
    best_room = 0
    for host in fresh_hosts(snapshot, policy):
        if host.node == exclude:
            continue
        room = valid_reading(host.room_bytes)
        if room is None:
            reasons.append(f"{host.node}: its spare memory is not known")
        elif host.node in history.short_nodes:
            reasons.append(f"{host.node} was short of memory not long ago")
        elif len(host.holders) >= policy.grow_holders:
            reasons.append(f"{host.node} has {len(host.holders)} added holders already")
        # 2 MiB is the smallest size that ``align_holder_size`` does not round to 0.
        elif min(align_holder_size(int(room)), size_bytes) < max(min_bytes, 2 * MIB):
            reasons.append(f"{host.node} has no room for another holder")
        elif room > best_room:
            # ``fresh_hosts`` yields this host first, so the strict comparison lets it win a tie.
            best = host.node
            best_room = int(room)
    if not best:
        return "; ".join(reasons) or "no host's memory is known"
    return AddHolder(best, min(align_holder_size(best_room), size_bytes))
