"""Chooses where to add a pool holder, how large, and which one to remove."""

from __future__ import annotations

import dataclasses

from kvtierd.observe.snapshot import (
    HostSnapshot,
    PoolSnapshot,
    Snapshot,
)
from kvtierd.policy.history import ActionHistory
from kvtierd.policy.proposals import AddHolder, RemoveHolder
from kvtierd.policy.rules.readings import hosts_of, known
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
        return RemoveHolder(self.node, self.unit, self.bytes)


def holders_of(host: HostSnapshot, pool: PoolSnapshot) -> list[HolderUsage]:
    """A host's added holders: the least used first, those without a known segment last."""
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


def holder_to_relieve(host: HostSnapshot, pool: PoolSnapshot, missing_bytes: float) -> HolderUsage | None:
    """The smallest added holder that frees ``missing_bytes``, else the largest."""
    holders = holders_of(host, pool)
    enough = [h for h in holders if h.bytes >= missing_bytes]
    if enough:
        return min(enough, key=lambda h: h.bytes)
    return max(holders, key=lambda h: h.bytes, default=None)


def step_bytes(capacity_bytes: int, policy: PolicySettings) -> int:
    """Size of one more holder: as the policy says, or a quarter of the pool."""
    return aligned(policy.grow_step or capacity_bytes // 4)


def aligned(size_bytes: int) -> int:
    """Rounds down to a size that MemCache accepts: a multiple of 1 GiB, or of 2 MiB below 1 GiB."""
    return align_down(size_bytes, GIB if size_bytes >= GIB else 2 * MIB)


def place_for_holder(
    snapshot: Snapshot,
    policy: PolicySettings,
    history: ActionHistory,
    size_bytes: int,
    *,
    min_bytes: int,
    exclude: str = "",
) -> AddHolder | str:
    """Places a holder on the host with the most spare memory (this one on a tie), or says why none can take it.

    The holder gets ``size_bytes`` if that fits, and at least ``min_bytes``. The host ``exclude`` is skipped, and so
    are hosts that were recently short of memory.
    """
    if snapshot.pool is not None and snapshot.pool.ssd is not None:
        return "an added holder would have no SSD; add disk space to [pool] ssd instead"
    reasons = []
    best = ""
    best_room = 0
    for host in hosts_of(snapshot, policy):
        if host.node == exclude:
            continue
        room = known(host.room_bytes)
        if room is None:
            reasons.append(f"{host.node}: its spare memory is not known")
        elif host.node in history.short_nodes:
            reasons.append(f"{host.node} was short of memory not long ago")
        elif len(host.holders) >= policy.grow_holders:
            reasons.append(f"{host.node} has {len(host.holders)} added holders already")
        # 2 MiB is the smallest size that ``aligned`` does not round to 0.
        elif min(aligned(int(room)), size_bytes) < max(min_bytes, 2 * MIB):
            reasons.append(f"{host.node} has no room for another holder")
        elif room > best_room:
            # ``hosts_of`` yields this host first, so the strict comparison lets it win a tie.
            best = host.node
            best_room = int(room)
    if not best:
        return "; ".join(reasons) or "no host's memory is known"
    return AddHolder(best, min(aligned(best_room), size_bytes))
