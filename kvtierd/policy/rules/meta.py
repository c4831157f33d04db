"""Rules for a MetaService that hangs, or that refuses allocations despite free space.

The supervisor kills one that fails its probes for ``[meta] kill_silent_after``. These rules are for what it does not
see: faults with which the probes still pass.
"""

from collections.abc import Iterator

from kvtierd.base.problems import ProblemKind
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.units import META_ID
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.finding import Finding, FindingState
from kvtierd.policy.proposals import POOL, Advise, Proposal, RestartUnit
from kvtierd.policy.rules.readings import fraction_of, pool_and_window, valid_reading
from kvtierd.policy.rules.thresholds import MIN_ALLOCATIONS
from kvtierd.quantities import format_duration
from kvtierd.settings.policy import PolicySettings

ROOM_SHARE = 0.8  # of evict_low: below it there is room, and no reason for an allocation to fail
DEFAULT_LOW_PERCENT = 80
ALLOC_FAILING = ProblemKind("tier.alloc-failing", "The MetaService refuses saves although the pool has room.")


def evaluate_meta_hung(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields one finding, proposing a restart if the MetaService has not answered for ``[policy] meta_hung``."""
    rule = "meta-hung"
    pool = snapshot.pool
    hung = None if pool is None else valid_reading(pool.hung_seconds)
    if not snapshot.is_master or hung is None:
        why = (
            "the MetaService has not answered yet" if snapshot.is_master else "no MetaService is wanted here"
        )
        yield Finding(rule, POOL, FindingState.UNKNOWN, why)
    elif hung == 0:
        yield Finding(rule, POOL, FindingState.CLEAR, "the MetaService answers")
    else:
        text = f"the MetaService runs and has not answered for {format_duration(hung)}"
        if hung < policy.meta_hung:
            yield Finding(rule, POOL, FindingState.BETWEEN, text)
            return
        proposal = Proposal(
            rule,
            POOL,
            RestartUnit(META_ID),
            text,
            severity="error",
            urgent=True,
            numbers={"hung_seconds": hung},
            expected="clients come back within seconds; the pool may be purged first",
            verified_by="it answers, its instance is another one, and the segments are back",
        )
        yield Finding.proposing(proposal)


def evaluate_alloc_failing(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields one finding, proposing to restart the MetaService if allocations fail although there is room.

    A pool without any memory only gets advice.
    """
    rule = "alloc-failing"
    watched = pool_and_window(snapshot, policy, policy.window_seconds)
    if isinstance(watched, str):
        yield Finding(rule, POOL, FindingState.UNKNOWN, watched)
        return
    pool, window = watched
    capacity = valid_reading(pool.capacity_bytes)
    allocations = valid_reading(window.allocations)
    failed = valid_reading(window.failed_allocations)
    if capacity is None or allocations is None or failed is None:
        yield Finding(rule, POOL, FindingState.UNKNOWN, "capacity or allocations are not known")
        return
    if allocations < MIN_ALLOCATIONS:
        yield Finding(rule, POOL, FindingState.CLEAR, f"{allocations:.0f} allocations in the window")
        return
    failing = fraction_of(failed, allocations) or 0.0
    text = f"{failing:.0%} of {allocations:.0f} allocations failed"
    numbers: dict[str, float | int | str] = {"failed_share": failing, "capacity_bytes": int(capacity)}
    # The finding clears at half the level at which it fires, so that it does not flap.
    if failing < policy.alloc_failing / 2:
        yield Finding(rule, POOL, FindingState.CLEAR, text)
        return
    if failing < policy.alloc_failing:
        yield Finding(rule, POOL, FindingState.BETWEEN, text)
        return
    if not capacity:
        advice = Advise("the pool has no memory: no pool holder has joined; see kvtierctl status for why")
        proposal = Proposal(
            rule,
            POOL,
            advice,
            f"{text}; no segment is there",
            severity="error",
            numbers=numbers,
        )
        yield Finding.proposing(proposal, text=text)
        return
    use = fraction_of(pool.used_bytes, pool.capacity_bytes)
    low = pool.evict_low_percent or DEFAULT_LOW_PERCENT
    if use is None:
        yield Finding(rule, POOL, FindingState.UNKNOWN, f"{text}; how full the pool is is not known")
        return
    text = f"{text} at {use:.0%} use"
    # ``use`` is a fraction and ``low`` a percentage.
    if 100 * use >= low * ROOM_SHARE:
        yield Finding(
            rule,
            POOL,
            FindingState.CLEAR,
            f"{text}: for lack of room, which the rules thresholds and pool-small handle",
        )
        return
    yield Finding(
        rule,
        POOL,
        FindingState.HOLDS,
        text,
        Proposal(
            rule,
            POOL,
            RestartUnit(META_ID),
            f"{text}: there is room, so the MetaService is at fault",
            severity="error",
            numbers={**numbers, "use": use},
            expected="allocations succeed again",
            verified_by="failed allocations in the next window",
        ),
        problem_kind=ALLOC_FAILING,
    )
