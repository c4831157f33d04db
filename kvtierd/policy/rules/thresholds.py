"""The rule that fits the eviction thresholds to the size of the values.

A put fails when the value fits no segment, and eviction starts only when the whole pool is above ``evict_high``. Every
segment can leave almost a value's size unused, so the pool needs several values for each segment above that threshold:
at 99 %, values of more than 1 % of the mean segment can fail without ever triggering an eviction. On the other hand,
memory above the threshold is unused.
"""

import math
from collections.abc import Iterator

from kvtierd.base.events import Severity
from kvtierd.observe.snapshot import PoolSnapshot, PoolWindow, Snapshot
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.finding import Finding, FindingState
from kvtierd.policy.proposals import POOL, Action, Advise, Proposal, SetThresholds, direction_of
from kvtierd.policy.rules.readings import fraction_of, pool_and_window, valid_reading
from kvtierd.quantities import HOUR_SECONDS, format_size
from kvtierd.settings.policy import PolicySettings

RULE = "thresholds"
MIN_ALLOCATIONS = 20  # minimum sample size for a failure rate
STEP_PERCENT = 5
RAISE_MARGIN = 2.0  # this multiple of the needed headroom must stay free after raising
RAISE_TURNOVERS = 0.25  # per hour: a pool that evicts less gains nothing


def evaluate_thresholds(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory
) -> Iterator[Finding]:
    """Yields two findings: to lower the thresholds if allocations fail, and to raise them if memory is wasted.

    Yields one unknown finding if the pool's figures are missing.
    """
    watched = pool_and_window(snapshot, policy, policy.window_seconds)
    if isinstance(watched, str):
        yield Finding(RULE, POOL, FindingState.UNKNOWN, watched, key="lower")
        return
    pool, window = watched
    high = pool.evict_high_percent
    low = pool.evict_low_percent
    need = _needed_headroom_percent(pool, policy)
    if high is None or low is None or need is None or not 0 < low < high < 100:
        yield Finding(
            RULE,
            POOL,
            FindingState.UNKNOWN,
            "thresholds, size of values or segments are not known",
            key="lower",
        )
        return
    # ``high``, ``low`` and ``need`` are percentages in both functions; ``use`` and ``failing`` are fractions.
    yield _evaluate_lowering(pool, window, policy, high, low, need)
    yield _evaluate_raising(pool, window, policy, history, high, low, need)


def _needed_headroom_percent(pool: PoolSnapshot, policy: PolicySettings) -> float | None:
    """Returns the room that values need above the threshold, in percent of the mean segment; ``None`` if unknown."""
    mean = valid_reading(pool.mean_value_bytes)
    sizes = [s.total_bytes for s in pool.segments if s.total_bytes > 0]
    room = sum(sizes) / len(sizes) if sizes else valid_reading(pool.capacity_bytes)
    if mean is None or not room:
        return None
    return 100.0 * policy.value_headroom * mean / room


def _evaluate_lowering(
    pool: PoolSnapshot, window: PoolWindow, policy: PolicySettings, high: int, low: int, need: float
) -> Finding:
    """Returns a finding that proposes lower thresholds if allocations fail in a nearly full pool.

    At the lowest threshold that the policy allows, the finding gives advice. ``need`` is the headroom in percent.
    """
    allocations = valid_reading(window.allocations)
    failing = fraction_of(window.failed_allocations, window.allocations or window.failed_allocations)
    use = fraction_of(pool.used_bytes, pool.capacity_bytes)
    if allocations is None or use is None or (failing is None and allocations > 0):
        return Finding(RULE, POOL, FindingState.UNKNOWN, "allocations or use are not known", key="lower")
    if failing is None or allocations < MIN_ALLOCATIONS:
        return Finding(
            RULE, POOL, FindingState.CLEAR, f"{allocations:.0f} allocations in the window", key="lower"
        )
    text = (
        f"{failing:.1%} of {allocations:.0f} allocations failed at {use:.0%} use; eviction begins at {high} %, values of"
        f" {format_size(int(pool.mean_value_bytes or 0))} need {need:.1f} % above it"
    )
    # Failures in a pool this empty are not caused by the thresholds.
    if failing == 0 or 100 * use < low - need:
        return Finding(RULE, POOL, FindingState.CLEAR, text, key="lower")
    if failing < policy.failed_allocations:
        return Finding(RULE, POOL, FindingState.BETWEEN, text, key="lower")
    highest_with_room = math.floor(100 - min(need, 99))
    lowered = min(high - STEP_PERCENT, highest_with_room)
    wanted = max(policy.evict_high_least, lowered)
    action: Action
    if wanted >= high:
        action = Advise(
            f"values fail though eviction begins at {high} %, the least that the policy allows: larger segments are needed"
            " (fewer holders of more memory), or smaller blocks"
        )
    else:
        # Here and in ``_evaluate_raising``, the low threshold keeps its distance from the high one, but is at least 1.
        action = SetThresholds(wanted, max(1, wanted - (high - low)))
    return _finding_with_proposal(
        action,
        "lower",
        text,
        high,
        # ``ActionHistory.record_success`` needs "high_percent", to remember where allocations failed.
        {"failed_share": failing, "use": use, "need_percent": need, "high_percent": high},
        expected="allocations fail no more; some percent of the pool stay free for it",
    )


def _evaluate_raising(
    pool: PoolSnapshot,
    window: PoolWindow,
    policy: PolicySettings,
    history: ActionHistory,
    high: int,
    low: int,
    need: float,
) -> Finding:
    """Returns a finding that proposes higher thresholds if the pool has evicted for an hour without failures.

    Twice the headroom ``need``, in percent, must remain, and a pool that has flushed blocks to an SSD is left alone.
    """
    if pool.totals.get("flushed_bytes"):
        return Finding(
            RULE, POOL, FindingState.CLEAR, "blocks that are read from the SSD need the room", key="raise"
        )
    hour = pool.windows.get(HOUR_SECONDS)
    turnovers = valid_reading(hour.turnovers_per_hour) if hour else None
    failed = valid_reading(hour.failed_allocations) if hour else None
    if turnovers is None or failed is None or valid_reading(window.failed_allocations) is None:
        return Finding(
            RULE,
            POOL,
            FindingState.UNKNOWN,
            "a whole hour of evictions and failures is not known yet",
            key="raise",
        )
    # It stays one point below the threshold at which allocations failed lately, or else below 100.
    wanted = min(policy.evict_high_most, high + STEP_PERCENT, (history.refused_high_percent or 100) - 1)
    text = (
        f"no allocation failed for an hour at {turnovers:.2f} turnovers; {100 - high} % are kept free and values need"
        f" {need:.1f} %"
    )
    has_failures = failed or window.failed_allocations
    leaves_too_little_room = 100 - wanted < need * RAISE_MARGIN
    if has_failures or wanted <= high or leaves_too_little_room:
        refused = history.refused_high_percent
        detail = f"; at {refused} % they failed not long ago" if refused else ""
        return Finding(
            RULE,
            POOL,
            FindingState.CLEAR,
            f"{100 - high} % are kept free; values need {need:.1f} %{detail}",
            key="raise",
        )
    if turnovers < RAISE_TURNOVERS:
        return Finding(RULE, POOL, FindingState.BETWEEN, text, key="raise")
    return _finding_with_proposal(
        SetThresholds(wanted, wanted - min(high - low, wanted - 1)),
        "raise",
        text,
        high,
        {"turnovers_per_hour": turnovers, "need_percent": need},
        expected="more of the pool is used",
        severity="info",
    )


def _finding_with_proposal(
    action: Action,
    key: str,
    text: str,
    high: int,
    numbers: dict[str, float | int | str],
    *,
    expected: str,
    severity: Severity = "warning",
) -> Finding:
    """Returns a finding about the pool, in the state ``HOLDS``, that proposes the action.

    ``high`` is the present threshold, and only decides the proposal's direction.
    """
    proposal = Proposal(
        RULE,
        POOL,
        action,
        text,
        severity=severity,
        numbers=numbers,
        expected=expected,
        verified_by="the MetaService evicts at the new threshold; failed allocations in the next window",
        direction=direction_of(action, high_now_percent=high),
    )
    return Finding.proposing(proposal, key=key)
