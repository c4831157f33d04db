"""PURE: the three levels of pool health.

- META_UP: the process runs, reports ready and listens on its configured addresses, and has done so for its unit's
  hold-off. A MetaService whose metrics port is busy opens its other ports and exits 0.5 to 3 s later.
- POOL_READY: the planned memory is present. A healthy MetaService without it stores nothing.
- JOINABLE: the pool accepts clients, because every earlier rank is back in its role. A client that joins sooner gets
  a surviving client's rank, and breaks the whole pool when it leaves.
"""

import dataclasses
from collections.abc import Collection, Mapping
from typing import NamedTuple

from kvtierd.memcache.rest_replies import (
    ACTIVE,
    PROVIDER,
    UNKNOWN_ROLE,
    Capacity,
    ClusterStatus,
    MetaHealth,
    Segment,
)
from kvtierd.quantities import format_size

Address = tuple[str, int]
MAX_JOIN_SECONDS = 300.0  # for which a rank is taken to be allocating its memory


class Verdict(NamedTuple):
    """The result of a check. ``reasons`` is empty exactly when ``ok``."""

    ok: bool
    reasons: tuple[str, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class MetaObservation:
    """One sample of a MetaService's state.

    Attributes:
        instance: Its instance id, ``None`` when it is not alive.
        health: Its answer to /health, ``None`` when there was none.
        listening: The TCP addresses it listens on.
    """

    instance: str | None
    health: MetaHealth | None
    listening: Collection[Address] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class PoolState:
    """The pool as the MetaService reports it."""

    capacity: Capacity
    segments: tuple[Segment, ...]
    cluster: ClusterStatus


@dataclasses.dataclass(frozen=True, slots=True)
class ExpectedPool:
    """The planned pool: ``providers`` ranks that contribute ``capacity_bytes`` of DRAM together."""

    capacity_bytes: int
    providers: int
    alignment_bytes: int


def check_meta_up(observation: MetaObservation, expected: Collection[Address]) -> Verdict:
    """Returns a verdict on whether the MetaService is alive, healthy and listening: META_UP without the hold-off.

    Args:
        observation: The sample to check.
        expected: The configured addresses. Others mean that MemCache ignored a conf key.
    """
    reasons = []
    if observation.instance is None:
        reasons.append("the process is not alive")
    if observation.health is None:
        reasons.append("/health does not answer")
    elif not observation.health.ok:
        ready = str(observation.health.service_ready).lower()
        reasons.append(f"/health says status {observation.health.status!r}, service_ready {ready}")
    missing = [f"{host}:{port}" for host, port in expected if (host, port) not in observation.listening]
    if missing:
        text = f"it does not listen on {', '.join(missing)}"
        others = sorted(set(observation.listening) - set(expected))
        if others:
            text += f" but on {', '.join(f'{host}:{port}' for host, port in others)}"
        reasons.append(text)
    return _verdict_from_reasons(reasons)


def check_pool_ready(
    state: PoolState, expected: ExpectedPool, *, purge_due: bool = False, doubt: str = ""
) -> Verdict:
    """Returns a verdict on whether the planned memory is present and no purge is due.

    One alignment unit per provider may be missing.

    Args:
        state: The reported pool.
        expected: The planned pool.
        purge_due: What the pool holds cannot be trusted yet.
        doubt: Why, unless the MetaService died uncleanly.
    """
    reasons = []
    total = state.capacity.dram.total_bytes
    if expected.capacity_bytes > 0 and total == 0:
        reasons.append(f"the pool has no DRAM; {format_size(expected.capacity_bytes)} are planned")
    elif total < expected.capacity_bytes - expected.alignment_bytes * expected.providers:
        reasons.append(
            f"the pool has {format_size(total)} of DRAM; {format_size(expected.capacity_bytes)} are planned"
        )
    if purge_due:
        reasons.append(f"the pool must be purged first: {doubt or 'its MetaService died uncleanly'}")
    return _verdict_from_reasons(reasons)


def check_joinable(state: PoolState, expected: Mapping[int, str]) -> Verdict:
    """Returns a verdict on whether a new client may join: every expected rank must be back in its role.

    Args:
        state: The reported pool.
        expected: Rank -> role of every member that must be back (``ClusterStatus.roles`` from before a restart, of
            members that still live). Empty when the pool starts from nothing.

    A rank that is not expected must at least have a role: any ``unknown`` role makes new clients hang.
    """
    reasons = []
    with_segments = {segment.rank for segment in state.segments if segment.total_bytes > 0}
    for number, role in sorted(expected.items()):
        rank = state.cluster.rank(number)
        if rank is None:
            reasons.append(f"rank {number} ({role}) is missing")
            continue
        if rank.role == UNKNOWN_ROLE:
            reasons.append(f"the role of rank {number} is unknown; it is a {role}")
        elif rank.role != role:
            reasons.append(f"rank {number} is a {rank.role}; it should be a {role}")
        if rank.state != ACTIVE:
            reasons.append(f"rank {number} is in state {rank.state}")
        if number not in state.cluster.alive:
            reasons.append(f"rank {number} has no connection")
        if role == PROVIDER and number not in with_segments:
            reasons.append(f"the segment of rank {number} is missing")
    reasons += [
        f"the role of rank {number} is unknown"
        for number in ranks_with_unknown_role(state.cluster)
        if number not in expected
    ]
    return _verdict_from_reasons(reasons)


def ranks_with_unknown_role(cluster: ClusterStatus) -> tuple[int, ...]:
    """Returns the ranks that have reconnected without a role: their report was lost, or they were still joining."""
    return tuple(rank.rank for rank in cluster.ranks if rank.role == UNKNOWN_ROLE)


def joining_ranks(cluster: ClusterStatus) -> list[int]:
    """Returns the ranks that are connected but no members yet, and the members that another rank has yet to map."""
    allocating = cluster.alive - cluster.roles().keys()
    # A rank is a member as soon as it has mapped the others. If one of them acknowledges the newcomer very quickly, the
    # config store skips telling it to map the newcomer, and does so 2 s later. A new store would take 32 s.
    unmapped = {link.target for link in cluster.pending_links}
    return sorted(allocating | unmapped)


def ranks_with_orphaned_segment(state: PoolState) -> list[int]:
    """Returns the ranks that provide nothing, but of which the MetaService still counts an empty segment of DRAM."""
    roles = state.cluster.roles()
    empty = [s.rank for s in state.segments if s.medium == "DRAM" and s.total_bytes and not s.used_bytes]
    return [rank for rank in empty if rank is not None and roles.get(rank) not in (PROVIDER, UNKNOWN_ROLE)]


def ranks_without_provider(state: PoolState, linked_ranks: Collection[int]) -> list[int]:
    """Returns the ranks that have neither a provider's role nor its link, but whose DRAM the MetaService counts."""
    roles = state.cluster.roles()
    counted = {s.rank for s in state.segments if s.medium == "DRAM" and s.total_bytes and s.rank is not None}
    unlinked = sorted(counted.difference(linked_ranks))
    return [rank for rank in unlinked if roles.get(rank) not in (PROVIDER, UNKNOWN_ROLE)]


def ranks_with_orphaned_keys(
    state: PoolState, linked_ranks: Collection[int], *, sees_all_links: bool
) -> list[int]:
    """Returns the ranks without a provider's link whose DRAM is still in use, as after a broken replay.

    Unless ``sees_all_links``, ranks whose role is provider or unknown are left out.
    """
    roles = state.cluster.roles()
    in_use = {s.rank for s in state.segments if s.medium == "DRAM" and s.used_bytes and s.rank is not None}
    unlinked = sorted(in_use.difference(linked_ranks))
    return [rank for rank in unlinked if sees_all_links or roles.get(rank) not in (PROVIDER, UNKNOWN_ROLE)]


def _verdict_from_reasons(reasons: list[str]) -> Verdict:
    return Verdict(not reasons, tuple(reasons))
