"""Validated readings from a snapshot, shared by the rules.

A number that is missing, not finite or negative is unknown. Unknown or stale data never leads to an action: the rule
reports ``unknown`` with the reason.
"""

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


def valid_reading(value: float | None) -> float | None:
    """Returns the value if it is finite and not negative, else ``None``."""
    if value is None or not math.isfinite(value) or value < 0:
        return None
    return value


def fraction_of(part: float | None, whole: float | None) -> float | None:
    """Returns ``part / whole``, capped at 1; ``None`` if either is unknown or the whole is zero."""
    part = valid_reading(part)
    whole = valid_reading(whole)
    if part is None or not whole:
        return None
    return min(part / whole, 1.0)


def why_stale(what: str, at_seconds: float | None, snapshot: Snapshot, policy: PolicySettings) -> str:
    """Returns why a sample cannot be acted on, being missing, too old or from the future; "" if it is fresh."""
    if at_seconds is None or not math.isfinite(at_seconds):
        return f"{what} has not been seen yet"
    age = snapshot.now_seconds - at_seconds
    if age < -_FUTURE_SECONDS:
        return f"{what} was seen {format_duration(-age)} in the future"
    if age > policy.stale:
        return f"{what} was seen last {format_duration(age)} ago"
    return ""


def pool_or_reason(snapshot: Snapshot, policy: PolicySettings) -> PoolSnapshot | str:
    """Returns the pool's snapshot if it is fresh, this node is the master and the MetaService answers; else why not."""
    pool = snapshot.pool
    if not snapshot.is_master:
        return "the master decides about the pool"
    if pool is None:
        return "the MetaService has not answered yet"
    # An unknown value counts as hung too.
    if valid_reading(pool.hung_seconds) != 0:
        return "the MetaService does not answer"
    return why_stale("the pool", pool.at_seconds, snapshot, policy) or pool


def window_or_reason(pool: PoolSnapshot, seconds: int) -> PoolWindow | str:
    """Returns the pool's figures over a window, or why there are none."""
    window = pool.windows.get(seconds)
    return window if window is not None else f"it has not been watched for {format_duration(seconds)} yet"


def pool_and_window(
    snapshot: Snapshot, policy: PolicySettings, seconds: int
) -> tuple[PoolSnapshot, PoolWindow] | str:
    """Returns the pool's fresh snapshot and its figures over a window, or why either is not known."""
    pool = pool_or_reason(snapshot, policy)
    if isinstance(pool, str):
        return pool
    window = window_or_reason(pool, seconds)
    return window if isinstance(window, str) else (pool, window)


def hit_rate(window: PoolWindow | None) -> float | None:
    """Returns the keys found divided by the keys looked up; ``None`` if unknown or without lookups."""
    return None if window is None else fraction_of(window.hit_keys, window.query_keys)


def why_metrics_unusable(engine: EngineSnapshot, snapshot: Snapshot, policy: PolicySettings) -> str:
    """Returns why an engine's metrics cannot be used now; "" if they can."""
    if engine.instance is None:
        return "it does not run"
    if not engine.ready:
        return "it is not ready"
    if engine.problem:
        return f"its metrics cannot be read: {engine.problem}"
    return why_stale("it", engine.at_seconds, snapshot, policy)


def tier_window(engine: EngineSnapshot, seconds: int, tier: Tier) -> TierWindow | None:
    """Returns the engine's figures for one tier over a window; ``None`` if there are none."""
    return engine.windows.get(seconds, {}).get(tier)


def token_counts(window: TierWindow | None) -> tuple[float | None, float | None]:
    """Returns the numbers of queried and of hit tokens, each ``None`` if unknown."""
    if window is None:
        return None, None
    return valid_reading(window.query_tokens), valid_reading(window.hit_tokens)


def fresh_hosts(snapshot: Snapshot, policy: PolicySettings) -> Iterator[HostSnapshot]:
    """Yields the hosts that have a fresh sample: this host first, then the peers by name."""
    hosts = [snapshot.host] if snapshot.host else []
    hosts += sorted(snapshot.peers, key=lambda peer: peer.node)
    for host in hosts:
        if not why_stale(host.node, host.at_seconds, snapshot, policy):
            yield host


def unit_group(engine: EngineSnapshot) -> str:
    """Returns the group whose load the engine shares, or the engine's unit id if it has no group."""
    return engine.group or engine.unit
