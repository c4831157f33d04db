"""Rules for the size of the pool and the hosts' memory.

A pool is too small when it has both a high turnover and a low hit rate. A scan causes both in a pool of any size, so
the hit-rate curve is asked first (``growth``), and each growth is evaluated afterwards (``history``): two in a row that
do not raise the hit rate suspend growth. Where the memory lies does not matter: MemCache writes to any rank that has
room, and evicts by the use of the whole pool.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvtierd.base.events import Severity
from kvtierd.observe.snapshot import HostSnapshot, PoolSnapshot, Snapshot
from kvtierd.policy.finding import Finding, FindingState
from kvtierd.policy.history import ActionHistory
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
from kvtierd.policy.rules.growth import MIN_STEP, curve_of, forecast_addition, forecast_growth
from kvtierd.policy.rules.placement import holder_to_relieve, holders_of, place_for_holder, step_bytes
from kvtierd.policy.rules.readings import hit_rate, hosts_of, known, pool_of, share, watched_pool
from kvtierd.policy.rules.shares import grow_engines, shrink_engine
from kvtierd.quantities import HOUR_SECONDS, format_size
from kvtierd.settings.policy import PolicySettings

CLEAR_HIT_RATE = 0.05  # pool-small clears this far above grow_hit_rate
IDLE_TURNOVERS = 0.05  # per hour; less counts as no eviction
IDLE_USE_AFTER = 0.6  # maximum usage of the pool after a holder is removed
SHORT_CLEAR = 1.25  # of the reserve
UNFILLED = "the traffic has yet to fill a larger pool"

Numbers = dict[str, float | int | str]


def pool_small(snapshot: Snapshot, policy: PolicySettings, history: ActionHistory) -> Iterator[Finding]:
    """Sustained turnover with a poor or falling hit rate."""
    rule = "pool-small"
    watched = watched_pool(snapshot, policy, policy.window_seconds)
    if isinstance(watched, str):
        yield Finding(rule, POOL, FindingState.UNKNOWN, watched)
        return
    pool, window = watched
    hour = pool.windows.get(HOUR_SECONDS) if policy.window_seconds < HOUR_SECONDS else None
    # Eviction comes in bursts of a tenth of the pool, which distorts short windows: prefer the hour.
    turnovers = known((hour or window).turnovers_per_hour)
    queries = known(window.query_keys)
    rate = hit_rate(window)
    capacity = known(pool.capacity_bytes)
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
    curve = curve_of(snapshot, int(capacity))
    hosts = list(hosts_of(snapshot, policy))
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
    if curve and by_engines and isinstance(grow_engines(hosts, curve, policy, history).action, ResizeEngine):
        # dram_max asks for any gain that is worth a restart.
        poor = True
        fine = False
    if turnovers < policy.grow_turnovers / 2 or fine:
        yield Finding(rule, POOL, FindingState.CLEAR, text)
    elif turnovers < policy.grow_turnovers or not poor:
        yield Finding(rule, POOL, FindingState.BETWEEN, text)
    elif known(window.turnovers_per_hour) == 0:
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
        grow = _grow_engines if by_engines else _add_holder
        yield grow(snapshot, policy, history, text, numbers)


def _advice_against_growth(snapshot: Snapshot, history: ActionHistory) -> Advise | None:
    verdicts = {engine.benefit.verdict for engine in snapshot.engines if engine.benefit is not None}
    if "harms" in verdicts and "pays" not in verdicts:
        return Advise("the pool is not grown: it slows this node's engines down; see kvtierctl status")
    if history.futile_until_seconds > snapshot.now_seconds:
        return Advise(
            "more memory did not raise the hit rate lately: prefixes repeat too rarely for this pool, or too far apart; "
            "see which engine asks for what never comes back"
        )
    return None


def _grow_engines(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory, text: str, numbers: Numbers
) -> Finding:
    curve = curve_of(snapshot, int(numbers["capacity_bytes"]))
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
        return _finding("pool-small", Advise(advice), text, numbers=numbers)
    growth = grow_engines(list(hosts_of(snapshot, policy)), curve, policy, history)
    text = f"{text}; {growth.text}"
    if growth.action is None:
        return Finding("pool-small", POOL, FindingState.HOLDS, text, waiting=UNFILLED)
    numbers["predicted_gain"] = growth.gain
    if growth.gain < policy.grow_gain:
        del numbers["hit_rate"]  # no trial: a step towards a cliff gains nothing by itself
    return _finding(
        "pool-small",
        _advice_against_growth(snapshot, history) or growth.action,
        text,
        numbers=numbers,
        expected="a higher hit rate, fewer turnovers",
        verified_by="the engine's new memory is in the pool; the hit rate is compared once it has filled",
    )


def _add_holder(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory, text: str, numbers: Numbers
) -> Finding:
    action: Action
    step = step_bytes(int(numbers["capacity_bytes"]), policy)
    forecast = forecast_growth(snapshot, policy, history, int(numbers["capacity_bytes"]))
    if forecast is not None:
        text = f"{text}; {forecast.text}"
        if not forecast.settled:
            return Finding("pool-small", POOL, FindingState.HOLDS, text, waiting=UNFILLED)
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
        place = place_for_holder(snapshot, policy, history, step, min_bytes=int(step * MIN_STEP))
        if isinstance(place, AddHolder):
            action = place
        elif any(h.room_bytes is not None for h in hosts_of(snapshot, policy)):
            action = Advise(_no_room_advice(hosts_of(snapshot, policy), step, place))
        else:
            return Finding("pool-small", POOL, FindingState.UNKNOWN, f"{text}; but {place}")
    return _finding(
        "pool-small",
        action,
        text,
        numbers=numbers,
        expected="a higher hit rate, fewer turnovers",
        verified_by="capacity grows by the holder's size; the hit rate is compared after the window has passed",
    )


def _no_room_advice(hosts: Iterable[HostSnapshot], step_bytes: int, obstacle: str) -> str:
    """Tells a lack of memory from a pool that cannot take another holder."""
    # Growth leaves a host twice its reserve; this must match ``NodeSources._room_bytes``.
    spare_bytes = max(((host.available_bytes or 0) - 2 * host.headroom_bytes for host in hosts), default=0)
    if spare_bytes < step_bytes:
        return f"the pool is too small and no host has room for more: {obstacle}"
    return (
        f"the pool is too small, and cannot grow by itself ({obstacle}), although a host has"
        f" {format_size(spare_bytes)} to spare: raise [pool] dram; kvtierctl apply --dry-run says what that restarts"
        " and whether it fits"
    )


def pool_idle(snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory) -> Iterator[Finding]:
    """Proposes to remove an added holder when the pool is hardly used and evicts nothing."""
    rule = "pool-idle"
    watched = watched_pool(snapshot, policy, HOUR_SECONDS)
    if isinstance(watched, str):
        yield Finding(rule, POOL, FindingState.UNKNOWN, watched)
        return
    pool, window = watched
    use = share(pool.used_bytes, pool.capacity_bytes)
    turnovers = known(window.turnovers_per_hour)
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
    victims = (holder for host in hosts_of(snapshot, policy) for holder in holders_of(host, pool))
    # A size of 0 is unknown, and the use after that holder's removal could not be checked.
    victim = min((v for v in victims if v.bytes), key=lambda v: (v.used_bytes, v.unit), default=None)
    numbers: Numbers = {"use": use, "turnovers_per_hour": turnovers}
    if victim is None:
        advice = Advise("the pool is larger than its traffic needs: [pool] dram can be smaller")
        yield _finding(rule, advice, text, numbers=numbers, severity="info")
        return
    capacity = pool.capacity_bytes or 0
    used = pool.used_bytes or 0
    after = share(used, capacity - victim.bytes)
    if after is None or after > IDLE_USE_AFTER:
        yield Finding(
            rule, POOL, FindingState.HOLDS, f"{text}; but without {victim.unit} it would be too full"
        )
        return
    yield _finding(
        rule,
        victim.removal,
        text,
        numbers=numbers,
        severity="info",
        expected="memory of the host is free again",
        verified_by="capacity falls by the holder's size, the host's available memory rises",
    )


def host_short(snapshot: Snapshot, policy: PolicySettings, history: ActionHistory) -> Iterator[Finding]:
    """Takes added memory back from a host whose available memory is below its reserve."""
    # ``ActionHistory.record_success`` knows this name, and keeps growth away from such a host for a while.
    rule = "host-short"
    pool = pool_of(snapshot, policy)
    if isinstance(pool, str):
        yield Finding(rule, POOL, FindingState.UNKNOWN, pool)
        return
    for host in hosts_of(snapshot, policy):
        available = known(host.available_bytes)
        if available is None:
            yield Finding(
                rule, POOL, FindingState.UNKNOWN, f"{host.node}: its memory is not known", key=host.node
            )
            continue
        text = (
            f"{host.node} has {format_size(int(available))} available, {format_size(host.headroom_bytes)}"
            " must stay available"
        )
        if available >= host.headroom_bytes * SHORT_CLEAR:
            yield Finding(rule, POOL, FindingState.CLEAR, text, key=host.node)
        elif available >= host.headroom_bytes:
            yield Finding(rule, POOL, FindingState.BETWEEN, text, key=host.node)
        else:
            yield _finding(
                rule,
                _relieve(host, pool, snapshot, policy, history),
                text,
                key=host.node,
                severity="error",
                urgent=True,
                numbers={"available_bytes": int(available), "headroom_bytes": host.headroom_bytes},
                expected="the host has its reserve again",
                verified_by="the pool's memory there is smaller and the host's available memory rises",
            )


def _relieve(
    host: HostSnapshot, pool: PoolSnapshot, snapshot: Snapshot, policy: PolicySettings, history: ActionHistory
) -> Action:
    victim = holder_to_relieve(
        host, pool, host.headroom_bytes * SHORT_CLEAR - (known(host.available_bytes) or 0)
    )
    if victim is None:
        return shrink_engine(host, list(hosts_of(snapshot, policy))) or Advise(
            f"{host.node} is short of memory, and the policy has added none there: make [pool] dram smaller,"
            " or see what takes it"
        )
    window = pool.windows.get(policy.window_seconds)
    turnovers = known(window.turnovers_per_hour) if window else None
    # A pool that evicts this much still needs the memory, so the holder moves to another host if one has room.
    if victim.bytes and turnovers is not None and turnovers >= policy.grow_turnovers / 2:
        place = place_for_holder(
            snapshot, policy, history, victim.bytes, min_bytes=int(victim.bytes * MIN_STEP), exclude=host.node
        )
        if isinstance(place, AddHolder):
            return Rebalance(place, victim.removal)
    return victim.removal


def idle_memory(snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory) -> Iterator[Finding]:
    """Advises a larger pool when a host's memory stays unused while the pool evicts, unless it would gain too little."""
    rule = "idle-memory"
    watched = watched_pool(snapshot, policy, HOUR_SECONDS)
    if isinstance(watched, str):
        yield Finding(rule, POOL, FindingState.UNKNOWN, watched)
        return
    pool, window = watched
    turnovers = known(window.turnovers_per_hour)
    for host in hosts_of(snapshot, policy):
        room = known(host.room_bytes)
        room_share = share(host.room_bytes, host.total_bytes)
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
            yield _finding(
                rule,
                Advise(f"[pool] dram of {host.node} can be larger by up to {format_size(int(room))}"),
                text,
                key=host.node,
                severity="info",
                numbers={"room_bytes": int(room), "turnovers_per_hour": turnovers},
            )


def _finding(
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
) -> Finding:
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
    return Finding(rule, POOL, FindingState.HOLDS, text, proposal, key=key)
