"""Validated readings from a snapshot, shared by the rules.

A number that is missing, not finite or negative is unknown. Unknown or stale data never leads to an action: the rule
reports ``unknown`` with the reason.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from kvtierd.observe.snapshot import (
    EngineSnapshot,
    HostSnapshot,
    PoolSnapshot,
    PoolWindow,
    Snapshot,
    Tier,
    TierWindow,
)
from kvtierd.quantities import format_duration
from kvtierd.settings.policy import PolicySettings

_FUTURE_SECONDS = 1.0  # a sample from further in the future was timed by another clock


def known(value: float | None) -> float | None:
    """The value if it is finite and not negative, else ``None``."""
    if value is None or not math.isfinite(value) or value < 0:
        return None
    return value


def share(part: float | None, whole: float | None) -> float | None:
    """``part / whole``, capped at 1; ``None`` if either is unknown or the whole is zero."""
    part = known(part)
    whole = known(whole)
    if part is None or not whole:
        return None
    return min(part / whole, 1.0)


def age_problem(what: str, at_seconds: float | None, snapshot: Snapshot, policy: PolicySettings) -> str:
    """Why a sample is too old to act on; "" if it is fresh."""
    if at_seconds is None or not math.isfinite(at_seconds):
        return f"{what} has not been seen yet"
    age = snapshot.now_seconds - at_seconds
    if age < -_FUTURE_SECONDS:
        return f"{what} was seen {format_duration(-age)} in the future"
    if age > policy.stale:
        return f"{what} was seen last {format_duration(age)} ago"
    return ""


def pool_of(snapshot: Snapshot, policy: PolicySettings) -> PoolSnapshot | str:
    """The pool as it is now, or why it is not known."""
    pool = snapshot.pool
    if not snapshot.is_master:
        return "the master decides about the pool"
    if pool is None:
        return "the MetaService has not answered yet"
    # An unknown value counts as hung too.
    if known(pool.hung_seconds) != 0:
        return "the MetaService does not answer"
    return age_problem("the pool", pool.at_seconds, snapshot, policy) or pool


def window_of(pool: PoolSnapshot, seconds: int) -> PoolWindow | str:
    """The pool's figures over a window, or why there are none."""
    window = pool.windows.get(seconds)
    return window if window is not None else f"it has not been watched for {format_duration(seconds)} yet"


def watched_pool(
    snapshot: Snapshot, policy: PolicySettings, seconds: int
) -> tuple[PoolSnapshot, PoolWindow] | str:
    """The pool as it is now and its figures over a window, or why either is not known."""
    pool = pool_of(snapshot, policy)
    if isinstance(pool, str):
        return pool
    window = window_of(pool, seconds)
    return window if isinstance(window, str) else (pool, window)


def hit_rate(window: PoolWindow | None) -> float | None:
    """Keys found over keys looked up."""
    return None if window is None else share(window.hit_keys, window.query_keys)


def engine_problem(engine: EngineSnapshot, snapshot: Snapshot, policy: PolicySettings) -> str:
    """Why an engine's metrics cannot be used now; "" if they can."""
    if engine.instance is None:
        return "it does not run"
    if not engine.ready:
        return "it is not ready"
    if engine.problem:
        return f"its metrics cannot be read: {engine.problem}"
    return age_problem("it", engine.at_seconds, snapshot, policy)


def tier_of(engine: EngineSnapshot, seconds: int, tier: Tier) -> TierWindow | None:
    """One tier of one engine over a window."""
    return engine.windows.get(seconds, {}).get(tier)


def tokens(window: TierWindow | None) -> tuple[float | None, float | None]:
    """Queried and hit tokens, each ``None`` if unknown."""
    if window is None:
        return None, None
    return known(window.query_tokens), known(window.hit_tokens)


def hosts_of(snapshot: Snapshot, policy: PolicySettings) -> Iterator[HostSnapshot]:
    """The hosts that have a fresh sample, this one first."""
    hosts = [snapshot.host] if snapshot.host else []
    hosts += sorted(snapshot.peers, key=lambda peer: peer.node)
    for host in hosts:
        if not age_problem(host.node, host.at_seconds, snapshot, policy):
            yield host


def unit_group(engine: EngineSnapshot) -> str:
    """The group whose load it shares; an engine without one is its own."""
    return engine.group or engine.unit
