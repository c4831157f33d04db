"""Rules for engines that lost their registration with the pool, or whose KV loads fail.

A failed load can make an engine produce wrong output (seen in public reports). So the first failure is reported and
repeated ones detach L3: a cold cache does less harm. The cause is often a provider's link, so by default only an engine
that may keep wrong blocks is restarted. ``pool.copies`` decides by share whether the failures are a problem.
"""

from collections.abc import Iterator

from kvtierd.base.wording import pluralize
from kvtierd.observe.snapshot import EngineSnapshot, Snapshot
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.finding import Finding, FindingState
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
from kvtierd.policy.rules.readings import pool_or_reason, unit_group, valid_reading, why_metrics_unusable
from kvtierd.quantities import format_duration
from kvtierd.settings.policy import PolicySettings

MAX_WAIT_SECONDS = 86400.0
# Must be one of ``observe.snapshot.WINDOWS_SECONDS``: it is used as the key of a window.
RECENT_SECONDS = 60
FAILED_LOADS_ADVICE = "check the cards' links with kvtierctl doctor --only network, and see kvtierctl status"


def evaluate_engine_unregistered(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields a finding for each engine, with a remedy if it is ready but not registered with the MetaService.

    If several engines use the pool and all are unregistered, an engine that still dials only gets advice. Nothing is
    proposed while there is no master or the MetaService does not answer.
    """
    rule = "engine-unregistered"
    using = [e for e in snapshot.engines if e.has_l3 and e.instance is not None]
    lost = [e for e in using if e.registered is False]
    for engine in snapshot.engines:
        why = why_metrics_unusable(engine, snapshot, policy)
        if not engine.has_l3:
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
                action = _choose_remedy(
                    engine,
                    policy.unregistered,
                    "it lost its registration: kvtierctl restart brings it back",
                )
            proposal = Proposal(
                rule,
                engine.unit,
                action,
                text,
                group=unit_group(engine),
                numbers={"registered": "no"},
                expected="it finds and stores blocks in L3 again",
                verified_by="its links at the endpoint",
            )
            yield Finding.proposing(proposal)


def _pool_problem(snapshot: Snapshot) -> str:
    """Returns why the pool is unavailable, for lack of a master or of the MetaService's answer; else ""."""
    if not snapshot.master:
        return "there is no master"
    if snapshot.is_master and (snapshot.pool is None or snapshot.pool.hung_seconds):
        return "the MetaService does not answer"
    return ""


def _choose_remedy(engine: EngineSnapshot, how: str, advice: str) -> Action:
    """Returns the action that the setting ``how`` asks for: advice, detaching L3, or a drained restart.

    With "detach", an engine that cannot switch its L3 is restarted.
    """
    if how == "advise":
        return Advise(f"{engine.unit}: {advice}")
    if how == "detach" and engine.can_switch_l3:
        return DetachL3(engine.unit)
    return RestartUnit(engine.unit, drained=True, rolling=True)


def _why_exempt(engine: EngineSnapshot, policy: PolicySettings) -> str:
    """Returns why these rules leave an engine's failed loads alone, or "".

    An engine is exempt if it does not use L3, or if it ignores failed loads and ``wrong-blocks`` may heal it.
    """
    if not engine.has_l3:
        return "it does not use L3 now"
    if engine.ignores_failed_loads and why_not_heal(policy) is None:
        return "it ignores failed loads: see wrong-blocks"
    return ""


def _describe_next_step(engine: EngineSnapshot, policy: PolicySettings) -> str:
    """Returns the advice that says what the rule will do if the engine's loads go on failing."""
    most = policy.failed_loads_most
    if _only_gets_advice(engine, policy):
        return f"kvtierctl logs {engine.unit} may say why"
    if _needs_lasting_failures(engine, policy):
        return f"it is restarted only if that goes on: at {most} in the last minute and {most} before it"
    remedy = (
        "its L3 is detached"
        if policy.failed_loads == "detach" and engine.can_switch_l3
        else "it is restarted"
    )
    return f"{remedy} at {most} or more"


def _only_gets_advice(engine: EngineSnapshot, policy: PolicySettings) -> bool:
    """Returns whether the policy says "advise", or says "detach" for a healthy engine that cannot do that."""
    cannot_detach = policy.failed_loads == "detach" and not engine.can_switch_l3
    return policy.failed_loads == "advise" or (cannot_detach and engine.discards_failed_loads)


def _needs_lasting_failures(engine: EngineSnapshot, policy: PolicySettings) -> bool:
    """Returns whether only lasting failures restart the engine: the policy says "detach", but it cannot.

    That also needs a window longer than ``RECENT_SECONDS``.
    """
    return (
        policy.failed_loads == "detach"
        and not engine.can_switch_l3
        and policy.window_seconds > RECENT_SECONDS
    )


def _find_failing_engines(snapshot: Snapshot, policy: PolicySettings) -> tuple[list[EngineSnapshot], int]:
    """Returns the engines whose loads keep failing, and the number of non-exempt engines with usable metrics."""
    observed = [
        e
        for e in snapshot.engines
        if not _why_exempt(e, policy) and not why_metrics_unusable(e, snapshot, policy)
    ]
    failing = [
        e
        for e in observed
        if (valid_reading(e.failed_loads_windows.get(policy.window_seconds)) or 0) >= policy.failed_loads_most
    ]
    return failing, len(observed)


def _is_spared_restart(engine: EngineSnapshot, policy: PolicySettings, failed: float) -> bool:
    """Returns whether an engine that cannot detach L3 keeps running, as one pool fault explains its failures.

    ``failed`` counts the engine's failed loads in the policy's window.

    Such a fault fails all open loads at once. Loads keep failing if many did so both in the last minute and before.
    """
    if not _needs_lasting_failures(engine, policy):
        return False
    recent = valid_reading(engine.failed_loads_windows.get(RECENT_SECONDS)) or 0
    return min(recent, failed - recent) < policy.failed_loads_most


def evaluate_failed_loads(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields two findings for each engine: advice at its first failed L3 load, and a remedy if failures go on.

    An exempt engine gets neither. There is no remedy if all of several engines fail and the policy purges for that.
    """
    rule = "failed-loads"
    failing, engine_count = _find_failing_engines(snapshot, policy)
    purge_instead = policy.failed_loads_everywhere == "purge" and len(failing) == engine_count > 1
    for engine in snapshot.engines:
        # Each engine has two findings: advice at its first failure, under this key, and the remedy for repeated ones.
        first_failure_key = f"{engine.unit} first"
        why = why_metrics_unusable(engine, snapshot, policy)
        failed = valid_reading(engine.failed_loads_windows.get(policy.window_seconds))
        if exemption := _why_exempt(engine, policy):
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
        text = f"{pluralize(int(failed), 'KV load')} of {engine.unit} failed within {format_duration(policy.window_seconds)}"
        numbers: dict[str, float | int | str] = {"failed_loads": int(failed)}
        if failed == 0:
            yield Finding(rule, engine.unit, FindingState.CLEAR, text, key=first_failure_key)
        else:
            advice = Advise(_describe_next_step(engine, policy))
            proposal = Proposal(rule, engine.unit, advice, text, group=unit_group(engine), numbers=numbers)
            yield Finding.proposing(proposal, key=first_failure_key)
        # The finding clears only at a quarter of the level at which it fires, so that it does not flap.
        if failed <= policy.failed_loads_most / 4:
            yield Finding(rule, engine.unit, FindingState.CLEAR, text)
        elif failed < policy.failed_loads_most or _is_spared_restart(engine, policy, failed):
            yield Finding(rule, engine.unit, FindingState.BETWEEN, text)
        elif purge_instead:
            yield Finding(
                rule,
                engine.unit,
                FindingState.CLEAR,
                f"{text}; all engines are affected: see failed-loads-everywhere",
            )
        else:
            how = "advise" if _only_gets_advice(engine, policy) else policy.failed_loads
            proposal = Proposal(
                rule,
                engine.unit,
                _choose_remedy(engine, how, f"its KV loads fail; {FAILED_LOADS_ADVICE}"),
                text,
                group=unit_group(engine),
                numbers=numbers,
                severity="error",
                urgent=True,
                expected="no more failed loads; without L3 it computes what it would have loaded",
                verified_by="its count of failed loads stands still",
            )
            yield Finding.proposing(proposal)


def evaluate_failed_loads_everywhere(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields one finding, with a purge or advice if the loads of all engines, at least two, keep failing.

    The pool is then at fault. A purge needs ``failed_loads_everywhere = "purge"``, the master, and a known pool.
    """
    rule = "failed-loads-everywhere"
    failing, engine_count = _find_failing_engines(snapshot, policy)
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
        pool = pool_or_reason(snapshot, policy)
        if isinstance(pool, str):
            # Loads from a MetaService that does not answer fail as well, and what it holds is not at fault.
            yield Finding(rule, POOL, FindingState.UNKNOWN, f"{text}; but {pool}")
            return
        proposal = Proposal(
            rule,
            POOL,
            Purge(),
            text,
            severity="error",
            urgent=True,
            numbers={"engines": engine_count},
            expected="loads succeed again, from an empty pool",
            verified_by="no failed loads in the next window",
        )
        yield Finding.proposing(proposal)
    else:
        advice = Advise(f"all engines' KV loads fail; {FAILED_LOADS_ADVICE}")
        proposal = Proposal(rule, POOL, advice, text, severity="error", numbers={"engines": engine_count})
        yield Finding.proposing(proposal)


def evaluate_l3_attach(
    snapshot: Snapshot, policy: PolicySettings, history: ActionHistory
) -> Iterator[Finding]:
    """Yields a finding for each engine, proposing to reattach an L3 that a rule detached.

    The wait before that doubles with each detachment. Recent failed loads or an unavailable pool also delay it.
    """
    rule = "l3-attach"
    for engine in snapshot.engines:
        detached = history.detached.get(engine.unit)
        why = why_metrics_unusable(engine, snapshot, policy)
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
        failed = valid_reading(engine.failed_loads_windows.get(policy.window_seconds))
        if elapsed < wait or failed:
            yield Finding(rule, engine.unit, FindingState.BETWEEN, text)
        else:
            proposal = Proposal(
                rule,
                engine.unit,
                AttachL3(engine.unit),
                text,
                group=unit_group(engine),
                numbers={"detached_times": detached.times},
                severity="info",
                expected="it finds blocks in L3 again",
                verified_by="lookups in L3, and no failed loads",
            )
            yield Finding.proposing(proposal)
