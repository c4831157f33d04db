"""Judges by the hit-rate curve whether growing the pool is worth its memory."""

import dataclasses
from collections.abc import Iterator

from kvtierd.observe.curve import FACTORS, PoolCurve
from kvtierd.observe.snapshot import HostSnapshot, Snapshot
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.proposals import AddHolder
from kvtierd.policy.rules.placement import choose_holder_placement, growth_step_bytes
from kvtierd.policy.rules.readings import valid_reading
from kvtierd.quantities import format_size
from kvtierd.settings.policy import PolicySettings

MIN_STEP_FRACTION = 0.5  # of the step: a smaller holder is not worth a rank
MAX_STEPS = 64


@dataclasses.dataclass(frozen=True, slots=True)
class GrowthForecast:
    """The predicted gain in hit rate from a larger pool.

    ``steps`` is the fewest added holders that gain ``grow_gain`` each on average; 0 if no number within reach does.
    """

    steps: int
    gain: float
    text: str
    settled: bool = True  # if not, the gain may turn out larger


def forecast_addition(snapshot: Snapshot, capacity_bytes: int, added_bytes: int) -> GrowthForecast | None:
    """Predicts what ``added_bytes`` more would gain; ``None`` if there is no hit-rate curve for this pool."""
    curve = usable_curve(snapshot, capacity_bytes)
    return None if curve is None else _forecast_at_size(curve, capacity_bytes + added_bytes)


def usable_curve(snapshot: Snapshot, capacity_bytes: int) -> PoolCurve | None:
    """Returns the hit-rate curve if it is for a pool of this size and has the current hit rate; else ``None``."""
    curve = snapshot.curve
    if curve is None or not capacity_bytes or curve.capacity_bytes != capacity_bytes:
        return None
    return None if _current_hit_rate(curve) is None else curve


def _current_hit_rate(curve: PoolCurve) -> float | None:
    """Returns the hit rate at the pool's present size: measured if the pool has an SSD, else from the curve."""
    # What an SSD serves is a hit already.
    return valid_reading(curve.measured_hit_rate if curve.ssd else curve.hit_rate_at(1))


def _forecast_at_size(curve: PoolCurve, size_bytes: float, steps: int = 0) -> GrowthForecast:
    """Returns a forecast of the gain in hit rate, never negative, for a pool of ``size_bytes`` in all.

    ``steps`` is only recorded, and named in the text. Beyond its last point, the curve counts as flat.
    """
    current_rate = _current_hit_rate(curve) or 0.0
    # ``usable_curve`` passes no curve of capacity 0. The curve ends at ``FACTORS[-1]`` times the pool's size, and
    # counts as flat beyond.
    size_factor = min(size_bytes / curve.capacity_bytes, FACTORS[-1])
    new_rate = max(current_rate, valid_reading(curve.hit_rate_at(size_factor)) or 0.0)
    added = format_size(int(size_bytes - curve.capacity_bytes))
    if steps > 1:
        added += f" in {steps} steps"
    return GrowthForecast(steps, new_rate - current_rate, format_prediction(added, current_rate, new_rate))


def format_prediction(added: str, current_rate: float, new_rate: float) -> str:
    return f"adding {added} would take the blocks' hit rate from {current_rate:.0%} to {new_rate:.0%}"


def forecast_growth(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory, capacity_bytes: int
) -> GrowthForecast | None:
    """Returns the forecast for the fewest added holders that gain enough; ``None`` without a usable curve.

    If no size within reach gains enough, the forecast has 0 steps.
    """
    curve = usable_curve(snapshot, capacity_bytes)
    if curve is None:
        return None
    current_rate = _current_hit_rate(curve) or 0.0
    sizes = list(_reachable_sizes(snapshot, policy, history, capacity_bytes))
    # If no host has room, one step is judged anyway. So ``sizes`` is never empty.
    sizes = sizes or [capacity_bytes + growth_step_bytes(capacity_bytes, policy)]
    for steps, size_bytes in enumerate(sizes, 1):  # a cliff may lie several steps away
        forecast = _forecast_at_size(curve, size_bytes, steps)
        if forecast.gain >= steps * policy.grow_gain:
            return forecast
    # Beyond ``settled_factor`` the curve gives only lower bounds, so a small gain proves nothing yet.
    if sizes[0] > curve.settled_factor * capacity_bytes:
        return GrowthForecast(0, 0.0, "a larger pool would not have gained enough so far", settled=False)
    # No reachable size pays. The text also names one of the two largest factors, if that would gain clearly more.
    first = _forecast_at_size(curve, sizes[0])
    for factor in FACTORS[-2:]:
        larger = _forecast_at_size(curve, factor * capacity_bytes)
        if larger.gain >= first.gain + policy.grow_gain:
            return dataclasses.replace(
                first, text=f"{first.text}, {factor:g} times the pool to {current_rate + larger.gain:.0%}"
            )
    return first


def _reachable_sizes(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory, capacity_bytes: int
) -> Iterator[int]:
    """Yields the pool's size after each further holder that the hosts could take, as far as the curve goes."""
    size_bytes = capacity_bytes
    for _ in range(MAX_STEPS):
        step = growth_step_bytes(size_bytes, policy)
        place = choose_holder_placement(
            snapshot, policy, history, step, min_bytes=int(step * MIN_STEP_FRACTION)
        )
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
    """Returns a copy of the host with one more holder and less room, or the host itself if ``place`` is elsewhere."""
    if host.node != place.node:
        return host
    # ``choose_holder_placement`` only counts the holders, so this one needs no name.
    return dataclasses.replace(
        host, holders=(*host.holders, ""), room_bytes=(host.room_bytes or 0) - place.bytes
    )
