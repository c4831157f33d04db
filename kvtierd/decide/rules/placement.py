"""Chooses where to add a pool holder, how large, and which one to remove."""

from __future__ import annotations

import dataclasses

from kvtierd.decide.history import History
from kvtierd.decide.proposals import AddHolder, RemoveHolder
from kvtierd.decide.rules.readings import hosts_of, known
from kvtierd.observe.snapshot import (
    HostSnapshot,
    PoolSnapshot,
    Snapshot,
)
from kvtierd.quantities import GIB, MIB, align_down
from kvtierd.settings.policy import PolicySettings


@dataclasses.dataclass(frozen=True, slots=True)
class HolderUsage:
    """An added holder. ``bytes``: what it brings, 0 when unknown; ``used_bytes``: of these."""

    node: str
    unit: str
    bytes: int = 0
    used_bytes: int = 0

    @property
    def removal(self) -> RemoveHolder:
        """The action that takes it away."""
        return RemoveHolder(self.node, self.unit, self.bytes)


def holders_of(host: HostSnapshot, pool: PoolSnapshot) -> list[HolderUsage]:
    """The added holders of a host, those that cost least to lose first, those whose segment is not known last."""
    brought = {(s.node, s.unit): s for s in pool.segments if s.unit}
    found = []
    for unit in host.holders:
        segment = brought.get((host.node, unit))
        found.append(
            HolderUsage(host.node, unit, segment.total_bytes, segment.used_bytes)
            if segment
            else HolderUsage(host.node, unit)
        )
    return sorted(found, key=lambda h: (h.bytes == 0, h.used_bytes, h.unit))


def holder_to_relieve(host: HostSnapshot, pool: PoolSnapshot, missing_bytes: float) -> HolderUsage | None:
    """The smallest added holder that gives a host what it misses, else the largest."""
    found = holders_of(host, pool)
    enough = [h for h in found if h.bytes >= missing_bytes]
    if enough:
        return min(enough, key=lambda h: h.bytes)
    return max(found, key=lambda h: h.bytes, default=None)


def step_bytes(capacity_bytes: int, policy: PolicySettings) -> int:
    """Size of one more holder: as the policy says, or a quarter of the pool."""
    return aligned(policy.grow_step or capacity_bytes // 4)


def aligned(size_bytes: int) -> int:
    """Downward, to what MemCache takes: 1 GiB where there are whole ones, 2 MiB below."""
    return align_down(size_bytes, GIB if size_bytes >= GIB else 2 * MIB)


def place_for_holder(
    snapshot: Snapshot,
    policy: PolicySettings,
    history: History,
    size_bytes: int,
    *,
    least_bytes: int,
    on: str = "",
    but: str = "",
) -> AddHolder | str:
    """Where one more holder fits best: the host with most room, this one among equals; or why nowhere.

    Args:
        snapshot: The node's.
        policy: For the most holders of a host.
        history: For hosts that were short not long ago.
        size_bytes: What is wanted.
        least_bytes: Less is not worth it.
        on: Only this host; "" for any.
        but: Not this host.
    """
    told, best, best_room = [], "", 0
    for host in hosts_of(snapshot, policy):
        if (on and host.node != on) or host.node == but:
            continue
        room = known(host.room_bytes)
        if room is None:
            told.append(f"{host.node}: its room is not known")
        elif host.node in history.short_nodes:
            told.append(f"{host.node} was short of memory not long ago")
        elif len(host.holders) >= policy.grow_holders:
            told.append(f"{host.node} has {len(host.holders)} added holders already")
        elif min(aligned(int(room)), size_bytes) < max(least_bytes, 2 * MIB):
            told.append(f"{host.node} has no room")
        elif room > best_room:
            best, best_room = host.node, int(room)
    if not best:
        return "; ".join(told) or (f"the memory of {on} is not known" if on else "no host's memory is known")
    return AddHolder(best, min(aligned(best_room), size_bytes))
