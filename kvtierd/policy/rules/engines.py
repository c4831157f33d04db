"""Rules for engines that lost their registration with the pool, or whose KV loads fail.

A failed load can make an engine produce wrong output (seen in public reports). So the first failure is reported and
repeated ones detach L3: a cold cache does less harm. A failure of all engines at once is not blamed on any one of
them.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvtierd.base.events import Severity
from kvtierd.base.wording import counted
from kvtierd.observe.snapshot import EngineSnapshot, Snapshot
from kvtierd.policy.finding import Finding, FindingState
from kvtierd.policy.history import ActionHistory
from kvtierd.policy.proposals import (
    POOL,
    Action,
    Advise,
    AttachL3,
    DetachL3,
    Proposal,
    Purge,
    RestartUnit,
)
from kvtierd.policy.rules.healing import why_not_heal
from kvtierd.policy.rules.readings import engine_problem, known, pool_of, unit_group
from kvtierd.quantities import format_duration
from kvtierd.settings.policy import PolicySettings

MAX_WAIT_SECONDS = 86400.0
# Must be one of ``observe.snapshot.WINDOWS_SECONDS``: it is used as the key of a window.
RECENT_SECONDS = 60


def engine_unregistered(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """A ready engine that has no links with the MetaService."""
    rule = "engine-unregistered"
    using = [e for e in snapshot.engines if e.uses_pool and not e.l3_detached and e.instance is not None]
    lost = [e for e in using if e.registered is False]
    for engine in snapshot.engines:
        why = engine_problem(engine, snapshot, policy)
        if not engine.uses_pool or engine.l3_detached:
            yield Finding(rule, engine.unit, FindingState.CLEAR, "it does not use L3 now")
        elif why:
            yield Finding(rule, engine.unit, FindingState.UNKNOWN, why)
        elif engine.registered is None:
            yield Finding(rule, engine.unit, FindingState.UNKNOWN, "whether it is registered cannot be seen")
        elif engine.registered:
            yield Finding(rule, engine.unit, FindingState.CLEAR, "it is registered with the MetaService")
        elif _pool_problem(snapshot):
            yield Finding(
                rule,
                engine.unit,
                FindingState.UNKNOWN,
                f"it is not registered; but {_pool_problem(snapshot)}",
            )
        else:
            text = f"{engine.unit} is ready and has no registration with the MetaService"
            action: Action
            # One crash can make all clients give up dialling, and then only their restarts help.
            if len(lost) == len(using) > 1 and not engine.has_stopped_dialling:
                action = Advise(
                    f"all {len(using)} engines of {snapshot.node} lost their registration: see its endpoint and the"
                    " MetaService, not the engines"
                )
            else:
                action = _remedy(
                    engine,
                    policy.unregistered,
                    "it lost its registration: kvtierctl restart brings it back",
                )
            yield _finding(
                rule,
                engine,
                action,
                text,
                {"registered": "no"},
                expected="it finds and stores blocks in L3 again",
                verified_by="its links at the endpoint",
            )


def _pool_problem(snapshot: Snapshot) -> str:
    if not snapshot.master:
        return "there is no master"
    if snapshot.is_master and (snapshot.pool is None or snapshot.pool.hung_seconds):
        return "the MetaService does not answer"
    return ""


def _remedy(engine: EngineSnapshot, how: str, advice: str) -> Action:
    """The action for the setting ``how``. With "detach", an engine that cannot switch its L3 is restarted."""
    if how == "advise":
        return Advise(f"{engine.unit}: {advice}")
    if how == "detach" and engine.can_switch_l3:
        return DetachL3(engine.unit)
    return RestartUnit(engine.unit, drained=True, rolling=True)


def _exemption(engine: EngineSnapshot, policy: PolicySettings) -> str:
    """Why these rules leave an engine's failed loads alone, or ""."""
    if not engine.uses_pool or engine.l3_detached:
        return "it does not use L3 now"
    if engine.ignores_failed_loads and why_not_heal(policy) is None:
        return "it ignores failed loads: see wrong-blocks"
    return ""


def _outlook(engine: EngineSnapshot, policy: PolicySettings) -> str:
    """What the rule does if the engine's loads go on failing."""
    most = policy.failed_loads_most
    if policy.failed_loads == "advise":
        return f"kvtierctl logs {engine.unit} may say why"
    if _awaits_lasting_failures(engine, policy):
        return f"it is restarted only if that goes on: at {most} in the last minute and {most} before it"
    remedy = (
        "its L3 is detached"
        if policy.failed_loads == "detach" and engine.can_switch_l3
        else "it is restarted"
    )
    return f"{remedy} at {most} or more"


def _awaits_lasting_failures(engine: EngineSnapshot, policy: PolicySettings) -> bool:
    return (
        policy.failed_loads == "detach"
        and not engine.can_switch_l3
        and policy.window_seconds > RECENT_SECONDS
    )


def _failing(snapshot: Snapshot, policy: PolicySettings) -> tuple[list[EngineSnapshot], int]:
    """Engines whose loads keep failing, and the number of pool users with usable metrics."""
    observed = [
        e for e in snapshot.engines if not _exemption(e, policy) and not engine_problem(e, snapshot, policy)
    ]
    failing = [
        e
        for e in observed
        if (known(e.failed_loads_windows.get(policy.window_seconds)) or 0) >= policy.failed_loads_most
    ]
    return failing, len(observed)


def _spares_restart(engine: EngineSnapshot, policy: PolicySettings, failed: float) -> bool:
    """Whether an engine that cannot detach its L3 keeps running, since one fault of the pool explains its failures.

    Such a fault fails all open loads at once. Loads keep failing if many did so both in the last minute and before.
    """
    if not _awaits_lasting_failures(engine, policy):
        return False
    recent = known(engine.failed_loads_windows.get(RECENT_SECONDS)) or 0
    return min(recent, failed - recent) < policy.failed_loads_most


def failed_loads(snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory) -> Iterator[Finding]:
    """Reports the first failed load from L3, and acts when failures continue."""
    rule = "failed-loads"
    failing, engine_count = _failing(snapshot, policy)
    purge_instead = policy.failed_loads_everywhere == "purge" and len(failing) == engine_count > 1
    for engine in snapshot.engines:
        # Each engine has two findings: advice at its first failure, under this key, and the remedy for repeated ones.
        first_failure_key = f"{engine.unit} first"
        why = engine_problem(engine, snapshot, policy)
        failed = known(engine.failed_loads_windows.get(policy.window_seconds))
        if exemption := _exemption(engine, policy):
            yield Finding(rule, engine.unit, FindingState.CLEAR, exemption)
            yield Finding(rule, engine.unit, FindingState.CLEAR, exemption, key=first_failure_key)
            continue
        if why or failed is None:
            yield Finding(rule, engine.unit, FindingState.UNKNOWN, why or "its failed loads are not known")
            yield Finding(
                rule,
                engine.unit,
                FindingState.UNKNOWN,
                why or "its failed loads are not known",
                key=first_failure_key,
            )
            continue
        text = f"{counted(int(failed), 'KV load')} of {engine.unit} failed within {format_duration(policy.window_seconds)}"
        numbers: dict[str, float | int | str] = {"failed_loads": int(failed)}
        if failed == 0:
            yield Finding(rule, engine.unit, FindingState.CLEAR, text, key=first_failure_key)
        else:
            advice = Advise(_outlook(engine, policy))
            yield _finding(rule, engine, advice, text, numbers, key=first_failure_key)
        # The finding clears only at a quarter of the level at which it fires, so that it does not flap.
        if failed <= policy.failed_loads_most / 4:
            yield Finding(rule, engine.unit, FindingState.CLEAR, text)
        elif failed < policy.failed_loads_most or _spares_restart(engine, policy, failed):
            yield Finding(rule, engine.unit, FindingState.BETWEEN, text)
        elif purge_instead:
            yield Finding(
                rule,
                engine.unit,
                FindingState.CLEAR,
                f"{text}; all engines are affected: see failed-loads-everywhere",
            )
        else:
            yield _finding(
                rule,
                engine,
                _remedy(
                    engine, policy.failed_loads, "its KV loads fail: detach L3 (kvtierctl l3) or restart it"
                ),
                text,
                numbers,
                severity="error",
                urgent=True,
                expected="no more failed loads; without L3 it computes what it would have loaded",
                verified_by="its count of failed loads stands still",
            )


def failed_loads_everywhere(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """All engines' loads fail: the pool is at fault."""
    rule = "failed-loads-everywhere"
    failing, engine_count = _failing(snapshot, policy)
    if not engine_count:
        yield Finding(rule, POOL, FindingState.UNKNOWN, "no engine that uses L3 can be seen")
        return
    text = f"{len(failing)} of {engine_count} engines have {policy.failed_loads_most} failed KV loads or more in the window"
    # With one engine, a fault of the pool cannot be told from a fault of that engine.
    if engine_count < 2 or not failing:
        yield Finding(rule, POOL, FindingState.CLEAR, text)
    elif len(failing) < engine_count:
        yield Finding(rule, POOL, FindingState.BETWEEN, text)
    elif policy.failed_loads_everywhere == "purge" and snapshot.is_master:
        pool = pool_of(snapshot, policy)
        if isinstance(pool, str):
            # Loads from a MetaService that does not answer fail as well, and what it holds is not at fault.
            yield Finding(rule, POOL, FindingState.UNKNOWN, f"{text}; but {pool}")
            return
        yield Finding(
            rule,
            POOL,
            FindingState.HOLDS,
            text,
            Proposal(
                rule,
                POOL,
                Purge(),
                text,
                severity="error",
                urgent=True,
                numbers={"engines": engine_count},
                expected="loads succeed again, from an empty pool",
                verified_by="no failed loads in the next window",
            ),
        )
    else:
        advice = Advise(
            "all engines' KV loads fail: the pool's contents are suspect; kvtierctl purge empties it"
        )
        yield Finding(
            rule,
            POOL,
            FindingState.HOLDS,
            text,
            Proposal(rule, POOL, advice, text, severity="error", numbers={"engines": engine_count}),
        )


def l3_attach(snapshot: Snapshot, policy: PolicySettings, history: ActionHistory) -> Iterator[Finding]:
    """Reattaches an L3 that a rule detached, with exponential back-off."""
    rule = "l3-attach"
    for engine in snapshot.engines:
        detached = history.detached.get(engine.unit)
        why = engine_problem(engine, snapshot, policy)
        if detached is None or detached.attached or not engine.l3_detached:
            yield Finding(rule, engine.unit, FindingState.CLEAR, "no rule has detached its L3")
            continue
        if why or not engine.can_switch_l3 or _pool_problem(snapshot):
            yield Finding(
                rule,
                engine.unit,
                FindingState.UNKNOWN,
                why or _pool_problem(snapshot) or "its L3 cannot be switched while it runs",
            )
            continue
        # ``times`` starts at 1, and each further detachment doubles the wait. The 20 only bounds the power.
        wait = min(policy.attach_after * 2 ** min(detached.times - 1, 20), MAX_WAIT_SECONDS)
        elapsed = snapshot.now_seconds - detached.at_seconds
        text = f"{engine.unit} has been without L3 for {format_duration(max(elapsed, 0.0))} of {format_duration(wait)}"
        failed = known(engine.failed_loads_windows.get(policy.window_seconds))
        if elapsed < wait or failed:
            yield Finding(rule, engine.unit, FindingState.BETWEEN, text)
        else:
            yield _finding(
                rule,
                engine,
                AttachL3(engine.unit),
                text,
                {"detached_times": detached.times},
                severity="info",
                expected="it finds blocks in L3 again",
                verified_by="lookups in L3, and no failed loads",
            )


def _finding(
    rule: str,
    engine: EngineSnapshot,
    action: Action,
    text: str,
    numbers: dict[str, float | int | str],
    *,
    key: str = "",
    severity: Severity = "warning",
    urgent: bool = False,
    expected: str = "",
    verified_by: str = "",
) -> Finding:
    proposal = Proposal(
        rule,
        engine.unit,
        action,
        text,
        severity=severity,
        group=unit_group(engine),
        urgent=urgent,
        numbers=numbers,
        expected=expected,
        verified_by=verified_by,
    )
    return Finding(rule, engine.unit, FindingState.HOLDS, text, proposal, key=key)
