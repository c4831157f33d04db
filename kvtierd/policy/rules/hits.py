"""Rules for ineffective tiers: no L3 hits despite repeats, an L2 that is not worth its memory, a pool that harms.

All come from the configuration, so these rules only advise, naming the cause where it can be detected.
"""

from collections.abc import Iterator

from kvtierd.engines.benefit.report import advise, summarize
from kvtierd.observe.snapshot import EngineSnapshot, Snapshot
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.finding import Finding, FindingState
from kvtierd.policy.proposals import Advise, Proposal
from kvtierd.policy.rules.readings import (
    pool_or_reason,
    tier_window,
    token_counts,
    unit_group,
    valid_reading,
    why_metrics_unusable,
)
from kvtierd.quantities import GIB, HOUR_SECONDS, format_size
from kvtierd.settings.policy import PolicySettings

_NO_CAUSE = (
    "no cause can be seen: kvtierctl status --cluster notes where the engines of a model differ in weights or options,"
    " and kvtierctl verify shows whether a prompt comes back"
)


def evaluate_zero_hits(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields a finding for each engine, with advice if many L3 lookups never hit although L1 or L2 do."""
    rule = "zero-hits"
    for engine in snapshot.engines:
        why = why_metrics_unusable(engine, snapshot, policy)
        queried, hit = token_counts(tier_window(engine, HOUR_SECONDS, "L3"))
        if not engine.has_l3:
            yield Finding(rule, engine.unit, FindingState.CLEAR, "it does not use L3 now")
            continue
        if why or queried is None or hit is None:
            yield Finding(
                rule,
                engine.unit,
                FindingState.UNKNOWN,
                why or "it has not been watched for an hour, or has no counters",
            )
            continue
        text = f"L3 was asked for {queried:.0f} tokens within an hour and had {hit:.0f} of them"
        # The finding clears at half the lookups at which it fires, so that it does not flap.
        if hit > 0 or queried < policy.zero_hits_tokens / 2:
            yield Finding(rule, engine.unit, FindingState.CLEAR, text)
            continue
        repeats = _prefix_repeat_rate(engine)
        if queried < policy.zero_hits_tokens or repeats is None or repeats < policy.repeat_hit_rate:
            repetition = "are not known to repeat" if repeats is None else f"repeat at {repeats:.0%}"
            yield Finding(rule, engine.unit, FindingState.BETWEEN, f"{text}; prefixes {repetition}")
            continue
        cause = zero_hits_cause(engine, snapshot, policy)
        text = f"{text}, though its own tiers hit {repeats:.0%}"
        proposal = Proposal(
            rule,
            engine.unit,
            Advise(f"{engine.unit} never hits in L3: {cause}"),
            text,
            group=unit_group(engine),
            numbers={"query_tokens": int(queried), "repeat_hit_rate": repeats},
            expected="hits in L3 within minutes",
        )
        yield Finding.proposing(proposal)


def _prefix_repeat_rate(engine: EngineSnapshot) -> float | None:
    """Returns the better of the engine's L1 and L2 hit rates in the last hour; ``None`` if neither is known."""
    rates = []
    for tier in ("L1", "L2"):
        queried_tokens, hit = token_counts(tier_window(engine, HOUR_SECONDS, tier))
        if queried_tokens and hit is not None:
            rates.append(min(hit / queried_tokens, 1.0))
    return max(rates, default=None)


def zero_hits_cause(engine: EngineSnapshot, snapshot: Snapshot, policy: PolicySettings) -> str:
    """Describes the most certain cause of no L3 hits, or what to compare if none is seen."""
    if engine.hash_seed in {"", "random"}:
        return (
            "PYTHONHASHSEED is not set to a number in its process, so each process makes other keys; set the same number"
            " on every node"
        )
    return _cause_in_pool(snapshot, policy) or _unequal_hash_seeds(engine, snapshot) or _NO_CAUSE


def _unequal_hash_seeds(engine: EngineSnapshot, snapshot: Snapshot) -> str | None:
    """Names an engine with the pool whose hash seed is known to differ, unless the two are in different groups."""
    if engine.hash_seed is None:
        return None
    here = [(other.unit, other) for other in snapshot.engines if other.uses_pool]
    elsewhere = [(f"{other.unit} on {other.node}", other) for other in snapshot.engines_elsewhere]
    for place, other in here + elsewhere:
        is_other_group = bool(engine.group and other.group) and other.group != engine.group
        if not is_other_group and other.hash_seed not in {None, engine.hash_seed}:
            return (
                f"PYTHONHASHSEED is {engine.hash_seed} here and {other.hash_seed or 'not set'} on {place};"
                " engines that are to share blocks need the same number"
            )
    return None


def _cause_in_pool(snapshot: Snapshot, policy: PolicySettings) -> str | None:
    """Describes what in the pool's state explains zero hits; ``None`` if nothing does."""
    pool = pool_or_reason(snapshot, policy)
    if not isinstance(pool, str):
        if pool.capacity_bytes == 0:
            return "the pool has no memory: no pool holder has joined"
        if pool.stored_keys == 0:
            return "nothing is stored in the pool: no engine writes to it, or its writes fail"
        hour = pool.windows.get(HOUR_SECONDS)
        if hour is not None and valid_reading(hour.query_keys) == 0:
            return (
                "the MetaService was asked for no key: the engine does not reach it, though it counts lookups"
            )
    return None


def evaluate_l2_costs(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields a finding for each engine, with advice if its L2 rarely hits, and far less per GiB than the pool.

    This node's hits are divided by the capacity of the whole pool, which favours L2 in a cluster.
    """
    rule = "l2-costs"
    pool = pool_or_reason(snapshot, policy)
    for engine in snapshot.engines:
        if not engine.l2_capacity_bytes:
            yield Finding(rule, engine.unit, FindingState.CLEAR, "it has no L2, or its size is not known")
            continue
        why = why_metrics_unusable(engine, snapshot, policy)
        queried_tokens, hit = token_counts(tier_window(engine, HOUR_SECONDS, "L2"))
        _, pool_hit = token_counts(snapshot.tiers.get(HOUR_SECONDS, {}).get("L3"))
        capacity = None if isinstance(pool, str) else valid_reading(pool.capacity_bytes)
        if why or queried_tokens is None or hit is None or pool_hit is None or not capacity:
            yield Finding(
                rule,
                engine.unit,
                FindingState.UNKNOWN,
                why or "an hour of hits in L2 and L3, or the pool, is not known",
            )
            continue
        if queried_tokens < policy.zero_hits_tokens:
            yield Finding(
                rule,
                engine.unit,
                FindingState.CLEAR,
                f"{queried_tokens:.0f} tokens looked up in L2 within an hour are too few to judge",
            )
            continue
        rate = min(hit / queried_tokens, 1.0)
        l2_per_gib = hit * GIB / engine.l2_capacity_bytes
        pool_per_gib = pool_hit * GIB / capacity
        text = (
            f"L2 of {engine.unit} ({format_size(engine.l2_capacity_bytes)}) hits {rate:.1%}: {l2_per_gib:.0f}"
            f" tokens per GiB and hour, the pool {pool_per_gib:.0f}"
        )
        # The finding fires below ``l2_hit_rate`` and clears at twice that, so that it does not flap.
        if rate >= 2 * policy.l2_hit_rate or pool_per_gib < l2_per_gib:
            yield Finding(rule, engine.unit, FindingState.CLEAR, text)
        elif rate >= policy.l2_hit_rate or pool_per_gib < policy.l2_ratio * l2_per_gib or pool_per_gib == 0:
            yield Finding(rule, engine.unit, FindingState.BETWEEN, text)
        else:
            advice = Advise(
                f"L2 of {engine.unit} costs more than it gives: leave out l2 and give its"
                f" {format_size(engine.l2_capacity_bytes)} to [pool] dram"
            )
            proposal = Proposal(
                rule,
                engine.unit,
                advice,
                text,
                severity="info",
                group=unit_group(engine),
                numbers={
                    "l2_hit_rate": rate,
                    "l2_tokens_per_gib": l2_per_gib,
                    "pool_tokens_per_gib": pool_per_gib,
                },
            )
            yield Finding.proposing(proposal)


def evaluate_pool_harms(
    snapshot: Snapshot, _policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields a finding for each engine, with advice if its first token comes later with the pool than without.

    It only advises: TTFT is not all that an operator may care for.
    """
    rule = "pool-harms"
    for engine in snapshot.engines:
        benefit = engine.benefit
        if benefit is None or not engine.has_l3:
            yield Finding(rule, engine.unit, FindingState.CLEAR, "no requests use L3 now")
            continue
        text = summarize(benefit)
        if benefit.verdict != "harms":
            state = FindingState.UNKNOWN if benefit.verdict == "unknown" else FindingState.CLEAR
            yield Finding(rule, engine.unit, state, text)
            continue
        advice = Advise(f"the pool slows {engine.unit} down; {advise(engine, benefit, {})}")
        proposal = Proposal(rule, engine.unit, advice, text, group=unit_group(engine))
        yield Finding.proposing(proposal)
