"""Rules for the size of the pool and the hosts' memory.

A pool is too small when it has both a high turnover and a low hit rate. A scan causes both in a pool of any size, so
the hit-rate curve is asked first (``growth``), and each growth is evaluated later (``action_history``): two in a row that
do not raise the hit rate suspend growth. Where the memory lies does not matter: MemCache writes to any rank that has
room, and evicts by the use of the whole pool.
"""

import dataclasses
from collections.abc import Iterable, Iterator, Sequence

from kvtierd.base.events import Severity
from kvtierd.base.problems import ProblemKind
from kvtierd.base.wording import pluralize, unit_name
from kvtierd.observe.snapshot import HostSnapshot, PoolSnapshot, Snapshot
from kvtierd.plan.unit_memory import UnitMemory, list_grown_units
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.finding import Finding, FindingState
from kvtierd.policy.proposals import (
    POOL,
    Action,
    AddHolder,
    Advise,
    Proposal,
    Rebalance,
    ResizeEngine,
    direction_of,
)
from kvtierd.policy.rules.growth import MIN_STEP_FRACTION, forecast_addition, forecast_growth, usable_curve
from kvtierd.policy.rules.placement import (
    choose_holder_placement,
    choose_holder_to_remove,
    growth_step_bytes,
    list_added_holders,
)
from kvtierd.policy.rules.readings import (
    fraction_of,
    fresh_hosts,
    hit_rate,
    pool_and_window,
    pool_or_reason,
    valid_reading,
)
from kvtierd.policy.rules.shares import plan_engine_growth, plan_engine_shrink
from kvtierd.quantities import HOUR_SECONDS, format_size
from kvtierd.settings.policy import PolicySettings

CLEAR_HIT_RATE = 0.05  # pool-small clears this far above grow_hit_rate
IDLE_TURNOVERS = 0.05  # per hour; less counts as no eviction
IDLE_USE_AFTER = 0.6  # maximum usage of the pool after a holder is removed
HOST_SHORT_CLEAR_FACTOR = 1.25  # of the reserve
LEAK_FACTOR = 1.5  # of a unit's memory when it became ready
UNFILLED_POOL_REASON = "the traffic has yet to fill a larger pool"
# ``ActionHistory.record_success`` knows this name, and keeps growth away from such a host for a while.
_HOST_SHORT_RULE = "host-short"
HOST_SHORT = ProblemKind("tier.host-short", "A host has less memory available than its reserve.")

Numbers = dict[str, float | int | str]


def evaluate_pool_small(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory
) -> Iterator[Finding]:
    """Yields one finding, with a growth or advice if the pool turns over fast at a poor or falling hit rate.

    A pool that engines hold also grows at a good hit rate, if a restart is predicted to pay. Nothing is proposed while
    the last growth is on trial.
    """
    rule = "pool-small"
    watched = pool_and_window(snapshot, policy, policy.window_seconds)
    if isinstance(watched, str):
        yield Finding(rule, POOL, FindingState.UNKNOWN, watched)
        return
    pool, window = watched
    hour = pool.windows.get(HOUR_SECONDS) if policy.window_seconds < HOUR_SECONDS else None
    # Eviction comes in bursts of a tenth of the pool, which distorts short windows: prefer the hour.
    turnovers = valid_reading((hour or window).turnovers_per_hour)
    queries = valid_reading(window.query_keys)
    rate = hit_rate(window)
    capacity = valid_reading(pool.capacity_bytes)
    if turnovers is None or queries is None or not capacity:
        yield Finding(rule, POOL, FindingState.UNKNOWN, "turnovers, lookups or capacity are not known")
        return
    if queries < policy.min_queries or rate is None:
        yield Finding(
            rule, POOL, FindingState.CLEAR, f"{queries:.0f} key lookups are too few to judge the hit rate"
        )
        return
    before = hit_rate(hour)
    drop = 0.0 if before is None else before - rate
    curve = usable_curve(snapshot, int(capacity))
    hosts = list(fresh_hosts(snapshot, policy))
    text = f"the pool turns over {turnovers:.2f} times an hour"
    if curve is not None and curve.measured_hit_rate is not None:  # in the unit of the predictions
        text += f" at a hit rate of {curve.measured_hit_rate:.0%} of the blocks"
    else:
        text += f" at a hit rate of {rate:.0%} of the lookups"
        text += f" ({before:.0%} over the last hour)" if before is not None else ""
    # ``poor`` fires and ``fine`` clears. In the gap between them a hold time that has begun keeps running.
    # The other rules here scale or shift their settings to get such a gap too.
    poor = rate < policy.grow_hit_rate or drop >= policy.grow_hit_rate_drop
    fine = rate >= policy.grow_hit_rate + CLEAR_HIT_RATE and drop < policy.grow_hit_rate_drop / 2
    # A share is pool memory that an engine holds. Such a pool grows by restarting engines, not by adding holders.
    by_engines = any(host.shares for host in hosts)
    if (
        curve
        and by_engines
        and isinstance(plan_engine_growth(hosts, curve, policy, history).action, ResizeEngine)
    ):
        # dram_max asks for any gain that is worth a restart.
        poor = True
        fine = False
    if turnovers < policy.grow_turnovers / 2 or fine:
        yield Finding(rule, POOL, FindingState.CLEAR, text)
    elif turnovers < policy.grow_turnovers or not poor:
        yield Finding(rule, POOL, FindingState.BETWEEN, text)
    elif valid_reading(window.turnovers_per_hour) == 0:
        yield Finding(rule, POOL, FindingState.BETWEEN, f"{text}, but nothing is evicted now")
    elif history.trial is not None:
        yield Finding(
            rule,
            POOL,
            FindingState.HOLDS,
            text,
            waiting="the effect of the last growth is still being measured",
            until_seconds=history.trial.at_seconds + history.trial.wait_seconds,
        )
    else:
        numbers: Numbers = {
            # ``ActionHistory`` reads the first three by name. Without "hit_rate" it starts no trial, which is
            # the later check of whether the growth helped.
            "turnovers_per_hour": turnovers,
            "hit_rate": rate,
            "capacity_bytes": int(capacity),
            "query_keys": int(queries),
        }
        grow = _propose_engine_growth if by_engines else _propose_new_holder
        yield grow(snapshot, policy, history, text, numbers)


def _advice_against_growth(snapshot: Snapshot, history: ActionHistory) -> Advise | None:
    """Returns advice if the pool only slows the engines down or recent growths were futile; else ``None``."""
    verdicts = {engine.benefit.verdict for engine in snapshot.engines if engine.benefit is not None}
    if "harms" in verdicts and "pays" not in verdicts:
        return Advise("the pool is not grown: it slows this node's engines down; see kvtierctl status")
    if history.futile_until_seconds > snapshot.now_seconds:
        return Advise(
            "more memory did not raise the hit rate lately: prefixes repeat too rarely for this pool, or too far apart; "
            "see which engine asks for what never comes back"
        )
    return None


def _propose_engine_growth(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory, text: str, numbers: Numbers
) -> Finding:
    """Returns the finding for a small pool that engines hold: a resize, advice, or a wait for a prediction.

    Adds the predicted gain to ``numbers``, and removes "hit_rate" if the growth needs no trial.
    """
    curve = usable_curve(snapshot, int(numbers["capacity_bytes"]))
    if curve is None:
        reason = snapshot.curve.reason if snapshot.curve is not None else ""
        # In these two cases a prediction comes with time. ``observe.curve.REASONS`` lists the others.
        if reason in {"", "little-traffic"} and snapshot.curve is not None:
            return Finding(
                "pool-small",
                POOL,
                FindingState.HOLDS,
                text,
                waiting="there is no prediction for this size yet",
            )
        advice = "a larger [pool] dram may help, but its gain cannot be predicted, so no engine is restarted for it"
        return _finding_with_proposal("pool-small", Advise(advice), text, numbers=numbers)
    growth = plan_engine_growth(list(fresh_hosts(snapshot, policy)), curve, policy, history)
    text = f"{text}; {growth.text}"
    if growth.action is None:
        return Finding("pool-small", POOL, FindingState.HOLDS, text, waiting=UNFILLED_POOL_REASON)
    numbers["predicted_gain"] = growth.gain
    if growth.gain < policy.grow_gain:
        del numbers["hit_rate"]  # no trial: a step towards a cliff gains nothing by itself
    return _finding_with_proposal(
        "pool-small",
        _advice_against_growth(snapshot, history) or growth.action,
        text,
        numbers=numbers,
        expected="a higher hit rate, fewer turnovers",
        verified_by="the engine's new memory is in the pool; the hit rate is compared once it has filled",
    )


def _propose_new_holder(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory, text: str, numbers: Numbers
) -> Finding:
    """Returns the finding for a small pool of holders: one more holder, advice, or a wait for more data.

    Adds the predicted gain to ``numbers``, and removes "hit_rate" if the growth needs no trial.
    """
    action: Action
    step = growth_step_bytes(int(numbers["capacity_bytes"]), policy)
    forecast = forecast_growth(snapshot, policy, history, int(numbers["capacity_bytes"]))
    if forecast is not None:
        text = f"{text}; {forecast.text}"
        if not forecast.settled:
            return Finding("pool-small", POOL, FindingState.HOLDS, text, waiting=UNFILLED_POOL_REASON)
        numbers["predicted_gain"] = forecast.gain
        if forecast.steps > 1:
            del numbers["hit_rate"]  # no trial: a step towards a cliff gains nothing by itself
    if advice := _advice_against_growth(snapshot, history):
        action = advice
    elif forecast is not None and not forecast.steps:
        action = Advise(
            "the pool is not grown: the holders that the hosts have room for would each gain less than [policy] grow_gain"
        )
    else:
        place = choose_holder_placement(
            snapshot, policy, history, step, min_bytes=int(step * MIN_STEP_FRACTION)
        )
        if isinstance(place, AddHolder):
            action = place
        elif any(h.room_bytes is not None for h in fresh_hosts(snapshot, policy)):
            action = Advise(_no_room_advice(fresh_hosts(snapshot, policy), step, place))
        else:
            return Finding("pool-small", POOL, FindingState.UNKNOWN, f"{text}; but {place}")
    return _finding_with_proposal(
        "pool-small",
        action,
        text,
        numbers=numbers,
        expected="a higher hit rate, fewer turnovers",
        verified_by="capacity grows by the holder's size; the hit rate is compared after the window has passed",
    )


def _no_room_advice(hosts: Iterable[HostSnapshot], step_bytes: int, obstacle: str) -> str:
    """Returns the advice when no holder can be placed: memory is lacking, or ``[pool] dram`` should be raised.

    The latter needs a host with ``step_bytes`` to spare beyond twice its reserve. ``obstacle`` is only quoted.
    """
    # Growth leaves a host twice its reserve; this must match ``NodeSources._room_bytes``.
    spare_bytes = max(((host.available_bytes or 0) - 2 * host.headroom_bytes for host in hosts), default=0)
    if spare_bytes < step_bytes:
        return f"the pool is too small and no host has room for more: {obstacle}"
    return (
        f"the pool is too small, and cannot grow by itself ({obstacle}), although a host has"
        f" {format_size(spare_bytes)} to spare: raise [pool] dram; kvtierctl apply --dry-run says what that restarts"
        " and whether it fits"
    )


def evaluate_pool_idle(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields one finding, proposing to remove an added holder if the pool is hardly used and evicts nothing.

    Nothing is proposed if the pool would then be too full. Without an added holder, the finding advises a smaller
    ``[pool] dram``.
    """
    rule = "pool-idle"
    watched = pool_and_window(snapshot, policy, HOUR_SECONDS)
    if isinstance(watched, str):
        yield Finding(rule, POOL, FindingState.UNKNOWN, watched)
        return
    pool, window = watched
    use = fraction_of(pool.used_bytes, pool.capacity_bytes)
    turnovers = valid_reading(window.turnovers_per_hour)
    if use is None or turnovers is None:
        yield Finding(rule, POOL, FindingState.UNKNOWN, "use or turnovers are not known")
        return
    text = f"{use:.0%} of the pool is used and it turns over {turnovers:.2f} times an hour"
    if use > policy.idle_use + 0.1 or turnovers > 2 * IDLE_TURNOVERS:
        yield Finding(rule, POOL, FindingState.CLEAR, text)
        return
    if use > policy.idle_use or turnovers > IDLE_TURNOVERS:
        yield Finding(rule, POOL, FindingState.BETWEEN, text)
        return
    victims = (holder for host in fresh_hosts(snapshot, policy) for holder in list_added_holders(host, pool))
    # A size of 0 is unknown, and the use after that holder's removal could not be checked.
    victim = min((v for v in victims if v.bytes), key=lambda v: (v.used_bytes, v.unit), default=None)
    numbers: Numbers = {"use": use, "turnovers_per_hour": turnovers}
    if victim is None:
        advice = Advise("the pool is larger than its traffic needs: [pool] dram can be smaller")
        yield _finding_with_proposal(rule, advice, text, numbers=numbers, severity="info")
        return
    capacity = pool.capacity_bytes or 0
    used = pool.used_bytes or 0
    after = fraction_of(used, capacity - victim.bytes)
    if after is None or after > IDLE_USE_AFTER:
        yield Finding(
            rule, POOL, FindingState.HOLDS, f"{text}; but without {victim.unit} it would be too full"
        )
        return
    yield _finding_with_proposal(
        rule,
        victim.removal,
        text,
        numbers=numbers,
        severity="info",
        expected="memory of the host is free again",
        verified_by="capacity falls by the holder's size, the host's available memory rises",
    )


def evaluate_host_short(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory
) -> Iterator[Finding]:
    """Yields a finding for each host, proposing to take added memory back if the host is below its reserve.

    Without a pool that answers, a shortage counts only if grown units explain it. A follower judges no host.
    """
    pool = pool_or_reason(snapshot, policy)
    if isinstance(pool, str) and not snapshot.is_master:
        yield Finding(_HOST_SHORT_RULE, POOL, FindingState.UNKNOWN, pool)
        return
    for host in fresh_hosts(snapshot, policy):
        yield _judge_host_memory(host, pool, snapshot, policy, history)


def _judge_host_memory(
    host: HostSnapshot,
    pool: PoolSnapshot | str,
    snapshot: Snapshot,
    policy: PolicySettings,
    history: ActionHistory,
) -> Finding:
    """Returns the finding of host-short for one host. ``pool`` may be the reason why none is known."""
    rule = _HOST_SHORT_RULE
    available = valid_reading(host.available_bytes)
    if available is None:
        text = f"{host.node}: its memory is not known"
        return Finding(rule, POOL, FindingState.UNKNOWN, text, key=host.node)
    text = (
        f"{host.node} has {format_size(int(available))} available, {format_size(host.headroom_bytes)}"
        " must stay available"
    )
    if available >= host.headroom_bytes * HOST_SHORT_CLEAR_FACTOR:
        return Finding(rule, POOL, FindingState.CLEAR, text, key=host.node)
    if available >= host.headroom_bytes:
        return Finding(rule, POOL, FindingState.BETWEEN, text, key=host.node)
    missing_bytes = int(host.headroom_bytes - available)
    grown_units = _find_units_behind_shortage(host, missing_bytes)
    advice = ""
    grown_unit = ""
    if grown_units:
        text = f"{text}; {_describe_growth(grown_units)}"
        advice = _advise_on_growth(grown_units, host.node, missing_bytes)
        grown_unit = grown_units[0].unit
    relief: Action
    if not isinstance(pool, str):
        relief = _choose_memory_relief(host, pool, snapshot, policy, history, advice=advice)
    elif advice:
        relief = Advise(advice)
    else:
        return Finding(rule, POOL, FindingState.UNKNOWN, pool, key=host.node)
    finding = _finding_with_proposal(
        rule,
        relief,
        text,
        key=host.node,
        severity="error",
        problem_kind=HOST_SHORT,
        urgent=True,
        numbers={"available_bytes": int(available), "headroom_bytes": host.headroom_bytes},
        expected="the host has its reserve again",
        verified_by="the pool's memory there is smaller and the host's available memory rises",
    )
    return dataclasses.replace(
        finding,
        causing_unit=grown_unit if host.node == snapshot.node else "",
        further_advice=advice,
        advice_topic=grown_unit,
    )


def _find_units_behind_shortage(host: HostSnapshot, missing_bytes: int) -> Sequence[UnitMemory]:
    """Returns the units whose growth explains the shortage, or else those that seem to leak; the most grown first.

    Every engine grows a little as it warms up, which does not make it the cause of a large shortage.
    """
    grown_units = list_grown_units(host.units)
    if sum(unit.grown_bytes for unit in grown_units) >= missing_bytes:
        return grown_units
    return [unit for unit in grown_units if unit.memory_bytes >= LEAK_FACTOR * (unit.ready_bytes or 0)]


def _describe_growth(grown_units: Sequence[UnitMemory]) -> str:
    """Returns the figures of the first unit, and the sum of the others."""
    first, *others = grown_units
    text = (
        f"{first.unit} has grown by {format_size(first.grown_bytes)} to {format_size(first.memory_bytes)}"
        " since it became ready"
    )
    if not others:
        return text
    others_bytes = sum(unit.grown_bytes for unit in others)
    return f"{text}, and {pluralize(len(others), 'other unit')} by {format_size(others_bytes)}"


def _advise_on_growth(grown_units: Sequence[UnitMemory], node: str, missing_bytes: int) -> str:
    """Returns the advice to restart the most grown unit. A smaller pool would only give a leak more to take."""
    name = unit_name(grown_units[0].unit)
    advice = f"{name} may leak memory: kvtierctl restart {name} on {node} frees it"
    unexplained_bytes = missing_bytes - sum(unit.grown_bytes for unit in grown_units)
    if unexplained_bytes > 0:
        return (
            f"{advice}, but {format_size(unexplained_bytes)} more are missing, so see what else takes memory"
        )
    if len(grown_units) > 1:
        return f"{advice}, and kvtierctl status --all there shows the others"
    return advice


def _choose_memory_relief(
    host: HostSnapshot,
    pool: PoolSnapshot,
    snapshot: Snapshot,
    policy: PolicySettings,
    history: ActionHistory,
    *,
    advice: str,
) -> Action:
    """Returns the action that frees the host's memory: move or remove a holder, or shrink an engine.

    If there is none, returns ``advice``, or else general advice.
    """
    victim = choose_holder_to_remove(
        host, pool, host.headroom_bytes * HOST_SHORT_CLEAR_FACTOR - (valid_reading(host.available_bytes) or 0)
    )
    if victim is None:
        return plan_engine_shrink(host, list(fresh_hosts(snapshot, policy))) or Advise(
            advice
            or f"{host.node} is short of memory, and the policy has added none there: see what takes it,"
            " or make [pool] dram or host_free smaller"
        )
    window = pool.windows.get(policy.window_seconds)
    turnovers = valid_reading(window.turnovers_per_hour) if window else None
    # A pool that evicts this much still needs the memory, so the holder moves to another host if one has room.
    if victim.bytes and turnovers is not None and turnovers >= policy.grow_turnovers / 2:
        place = choose_holder_placement(
            snapshot,
            policy,
            history,
            victim.bytes,
            min_bytes=int(victim.bytes * MIN_STEP_FRACTION),
            exclude=host.node,
        )
        if isinstance(place, AddHolder):
            return Rebalance(place, victim.removal)
    return victim.removal


def evaluate_idle_memory(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields a finding for each host, advising a larger pool if its memory is unused while the pool evicts.

    There is no advice if the hit-rate curve predicts too little gain.
    """
    rule = "idle-memory"
    watched = pool_and_window(snapshot, policy, HOUR_SECONDS)
    if isinstance(watched, str):
        yield Finding(rule, POOL, FindingState.UNKNOWN, watched)
        return
    pool, window = watched
    turnovers = valid_reading(window.turnovers_per_hour)
    for host in fresh_hosts(snapshot, policy):
        room = valid_reading(host.room_bytes)
        room_share = fraction_of(host.room_bytes, host.total_bytes)
        if turnovers is None or room is None or room_share is None:
            yield Finding(
                rule,
                POOL,
                FindingState.UNKNOWN,
                f"{host.node}: room or turnovers are not known",
                key=host.node,
            )
            continue
        text = (
            f"{host.node} has room for {format_size(int(room))} more ({room_share:.0%} of its memory)"
            f" while the pool turns over {turnovers:.2f} times an hour"
        )
        forecast = forecast_addition(snapshot, pool.capacity_bytes or 0, int(room))
        if forecast is not None:
            text = f"{text}; {forecast.text}"
        futile = forecast is not None and forecast.gain < policy.grow_gain
        if futile or turnovers < policy.grow_turnovers / 8 or room_share < policy.idle_room / 2:
            yield Finding(rule, POOL, FindingState.CLEAR, text, key=host.node)
        elif turnovers < policy.grow_turnovers / 4 or room_share < policy.idle_room:
            yield Finding(rule, POOL, FindingState.BETWEEN, text, key=host.node)
        else:
            yield _finding_with_proposal(
                rule,
                Advise(f"[pool] dram of {host.node} can be larger by up to {format_size(int(room))}"),
                text,
                key=host.node,
                severity="info",
                numbers={"room_bytes": int(room), "turnovers_per_hour": turnovers},
            )


def _finding_with_proposal(
    rule: str,
    action: Action,
    text: str,
    *,
    numbers: Numbers,
    key: str = "",
    severity: Severity = "warning",
    urgent: bool = False,
    expected: str = "",
    verified_by: str = "",
    problem_kind: ProblemKind | None = None,
) -> Finding:
    """Returns a finding about the pool, in the state ``HOLDS``, that proposes the action.

    The proposal of a resize has the engine as its target, not the pool.
    """
    # An engine takes long to start, and must not hold up other actions on the pool, such as a MetaService's restart.
    target = f"{action.unit} on {action.node}" if isinstance(action, ResizeEngine) else POOL
    proposal = Proposal(
        rule,
        target,
        action,
        text,
        severity=severity,
        urgent=urgent,
        numbers=numbers,
        expected=expected,
        verified_by=verified_by,
        direction=direction_of(action),
    )
    return Finding(rule, POOL, FindingState.HOLDS, text, proposal, key=key, problem_kind=problem_kind)
