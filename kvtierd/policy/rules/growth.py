"""Judges by the hit-rate curve whether growing the pool is worth its memory."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

from kvtierd.observe.curve import FACTORS, PoolCurve
from kvtierd.observe.snapshot import HostSnapshot, Snapshot
from kvtierd.policy.history import ActionHistory
from kvtierd.policy.proposals import AddHolder
from kvtierd.policy.rules.placement import place_for_holder, step_bytes
from kvtierd.policy.rules.readings import known
from kvtierd.quantities import format_size
from kvtierd.settings.policy import PolicySettings

MIN_STEP = 0.5  # of the step: a smaller holder is not worth a rank
MAX_STEPS = 64


@dataclasses.dataclass(frozen=True, slots=True)
class GrowthForecast:
    """``steps``: the fewest added holders that gain ``grow_gain`` each on average; 0 if no number within reach does."""

    steps: int
    gain: float
    text: str
    settled: bool = True  # if not, the gain may turn out larger


def forecast_addition(snapshot: Snapshot, capacity_bytes: int, added_bytes: int) -> GrowthForecast | None:
    """Predicts what so much more memory would gain; ``None`` if there is no hit-rate curve for this pool."""
    curve = curve_of(snapshot, capacity_bytes)
    return None if curve is None else _forecast(curve, capacity_bytes + added_bytes)


def curve_of(snapshot: Snapshot, capacity_bytes: int) -> PoolCurve | None:
    """The hit-rate curve, if there is one for a pool of this size and it knows the current hit rate."""
    curve = snapshot.curve
    if curve is None or not capacity_bytes or curve.capacity_bytes != capacity_bytes:
        return None
    return None if _current_rate(curve) is None else curve


def _current_rate(curve: PoolCurve) -> float | None:
    # What an SSD serves is a hit already.
    return known(curve.measured_hit_rate if curve.ssd else curve.at(1))


def _forecast(curve: PoolCurve, size_bytes: float, steps: int = 0) -> GrowthForecast:
    current_rate = _current_rate(curve) or 0.0
    # ``curve_of`` passes no curve of capacity 0. The curve ends at ``FACTORS[-1]`` times the pool's size, and
    # counts as flat beyond.
    size_factor = min(size_bytes / curve.capacity_bytes, FACTORS[-1])
    new_rate = max(current_rate, known(curve.at(size_factor)) or 0.0)
    added = format_size(int(size_bytes - curve.capacity_bytes))
    if steps > 1:
        added += f" in {steps} steps"
    return GrowthForecast(steps, new_rate - current_rate, prediction(added, current_rate, new_rate))


def prediction(added: str, current_rate: float, new_rate: float) -> str:
    return f"adding {added} would take the blocks' hit rate from {current_rate:.0%} to {new_rate:.0%}"


def forecast_growth(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory, capacity_bytes: int
) -> GrowthForecast | None:
    """Predicts what a larger pool would gain; ``None`` if there is no hit-rate curve for this pool."""
    curve = curve_of(snapshot, capacity_bytes)
    if curve is None:
        return None
    current_rate = _current_rate(curve) or 0.0
    sizes = list(_reachable_sizes(snapshot, policy, history, capacity_bytes))
    # If no host has room, one step is judged anyway. So ``sizes`` is never empty.
    sizes = sizes or [capacity_bytes + step_bytes(capacity_bytes, policy)]
    for steps, size_bytes in enumerate(sizes, 1):  # a cliff may lie several steps away
        forecast = _forecast(curve, size_bytes, steps)
        if forecast.gain >= steps * policy.grow_gain:
            return forecast
    # Beyond ``settled_factor`` the curve gives only lower bounds, so a small gain proves nothing yet.
    if sizes[0] > curve.settled_factor * capacity_bytes:
        return GrowthForecast(0, 0.0, "a larger pool would not have gained enough so far", settled=False)
    # No reachable size pays. The text also names one of the two largest factors, if that would gain clearly more.
    first = _forecast(curve, sizes[0])
    for factor in FACTORS[-2:]:
        larger = _forecast(curve, factor * capacity_bytes)
        if larger.gain >= first.gain + policy.grow_gain:
            return dataclasses.replace(
                first, text=f"{first.text}, {factor:g} times the pool to {current_rate + larger.gain:.0%}"
            )
    return first


def _reachable_sizes(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory, capacity_bytes: int
) -> Iterator[int]:
    """The pool's size after each holder that the hosts could take, as far as the curve goes."""
    size_bytes = capacity_bytes
    for _ in range(MAX_STEPS):
        step = step_bytes(size_bytes, policy)
        place = place_for_holder(snapshot, policy, history, step, min_bytes=int(step * MIN_STEP))
        if isinstance(place, str) or size_bytes >= FACTORS[-1] * capacity_bytes:
            return
        size_bytes += place.bytes
        yield size_bytes
        snapshot = dataclasses.replace(
            snapshot,
            host=snapshot.host and _with_holder(snapshot.host, place),
            peers=tuple(_with_holder(peer, place) for peer in snapshot.peers),
        )


def _with_holder(host: HostSnapshot, place: AddHolder) -> HostSnapshot:
    if host.node != place.node:
        return host
    # ``place_for_holder`` only counts the holders, so this one needs no name.
    return dataclasses.replace(
        host, holders=(*host.holders, ""), room_bytes=(host.room_bytes or 0) - place.bytes
    )
