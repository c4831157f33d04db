"""Evaluates the steps of a verification and diagnoses failures. No I/O."""

import dataclasses
from typing import Final, Literal

from kvtierd.engines.verify.comparison import HitOutcome, Judgement
from kvtierd.plan.engine import TierTokens
from kvtierd.plan.model_cache import PoolSupport

StepName = Literal["cold", "warm", "restored", "again", "shared"]

# The failures of a restore that a prompt below the pool's unit of hits has too.
SHORT_PROMPT_CODES: Final = frozenset({"not-restored", "partly-restored"})
MIN_RESTORED_SHARE: Final = 0.9
"""Share of what L1 had that must come back from L3. The last blocks may be missing: block sizes differ by tier."""


@dataclasses.dataclass(frozen=True, slots=True)
class VerifyStep:
    """One request: which tier served how many tokens of its prompt, and what it generated.

    ``rank`` is the data-parallel rank that it was sent to, if the engine has several.
    """

    name: StepName
    tokens: TierTokens
    text: str
    seconds: float
    rank: str | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class RestoreContext:
    """Facts about L3 that help diagnose a failed restore.

    ``written_tokens`` is how many tokens L3 took since before the first request, ``None`` when the engine does not say.
    ``l2_capacity_tokens`` is the capacity of the engine's own second tier, through which SGLang brings back what L3 has.
    ``after_restart``: L1 and L2 were emptied by a restart, not by a flush. ``pool_lost``: memory of the pool went with it.
    """

    written_tokens: int | None = None
    has_l3: bool | None = None
    l2_capacity_tokens: int | None = None
    after_restart: bool = False
    hash_seed: str | None = None  # PYTHONHASHSEED of the engine; None: it is not set, or not known
    pool_lost: bool = False
    is_decode: bool = False
    support: PoolSupport = dataclasses.field(default_factory=PoolSupport)


@dataclasses.dataclass(frozen=True, slots=True)
class VerifyFault:
    """Why the proof failed: a stable code, what was seen, what to do."""

    code: str
    message: str
    hint: str = ""


def judge_cold(cold: VerifyStep) -> VerifyFault | None:
    """Returns a fault if caches served over a tenth of the new prompt, or the tiers are unknown; else ``None``."""
    tokens = cold.tokens
    if _is_l1_count_unknown(tokens):
        return _tiers_unreported_fault(tokens)
    hit_tokens = (tokens.l1 or 0) + (tokens.l2 or 0) + (tokens.l3 or 0)
    if hit_tokens * 10 > (tokens.prompt or 0):
        return VerifyFault(
            "not-cold",
            f"the first request was served from a cache already ({_format_tier_tokens(tokens)})",
            "use another --seed: with this one the prompt was asked before",
        )
    return None


def judge_warm(warm: VerifyStep) -> VerifyFault | None:
    """Returns a fault unless L1 served at least half of the repeated prompt's hit.

    With drafts, L1 keeps its last block back, and L3 then gives that one.
    """
    tokens = warm.tokens
    if _is_l1_count_unknown(tokens):
        return _tiers_unreported_fault(tokens)
    if not tokens.l1:
        return VerifyFault(
            "no-l1-hit",
            f"the same prompt again was not served from L1 ({_format_tier_tokens(tokens)})",
            "the engine's own prefix cache is off, the prompt is shorter than its unit of hits (leave --length"
            " out, or raise it), or L1 is too small to keep it; with data-parallel ranks, the engine's metrics"
            " must be on, so that verify can keep to one rank",
        )
    if (tokens.l2 or 0) + (tokens.l3 or 0) > tokens.l1:
        return VerifyFault(
            "l1-incomplete",
            f"L1 did not have the whole prompt a moment after it was computed ({_format_tier_tokens(tokens)})",
            "others use the engine now, or L1 is too small: try when it is quiet, or lower --length",
        )
    return None


def shows_l3(warm: VerifyStep, l3_query_tokens: int | None) -> bool:
    """Returns whether the engine has an L3, judged after the engine has computed a new prompt.

    vLLM exports its counter of lookups without an L3 too, at 0. SGLang may export none yet, but names L3 in its answer.
    """
    return warm.tokens.l3 is not None if l3_query_tokens is None else l3_query_tokens > 0


def is_enough_restored(wanted: int, restored: VerifyStep) -> bool:
    """Returns whether L3 served at least 90 % of the ``wanted`` tokens, and L1 and L2 served none."""
    tokens = restored.tokens
    return not tokens.l1 and not tokens.l2 and (tokens.l3 or 0) >= MIN_RESTORED_SHARE * wanted


def judge_restored(wanted: int, restored: VerifyStep, context: RestoreContext) -> VerifyFault | None:
    """Returns a fault unless L3 served 90 % of the ``wanted`` tokens, and the emptied L1 and L2 served none.

    ``context`` only chooses the diagnosis. The answers are judged separately.
    """
    tokens = restored.tokens
    if tokens.l1:
        return VerifyFault(
            "flush-no-effect",
            f"L1 still had the prompt after it was emptied ({_format_tier_tokens(tokens)})",
            "requests of others hold its blocks: try when the engine is idle",
        )
    if _is_l1_count_unknown(tokens):
        return _tiers_unreported_fault(tokens)
    if tokens.l2:
        return VerifyFault(
            "flush-no-effect",
            f"L2 still had the prompt after it was emptied ({_format_tier_tokens(tokens)})",
            "try when the engine is idle",
        )
    if not is_enough_restored(wanted, restored):
        return _diagnose_failed_restore(tokens, wanted, context)
    return None


def judge_answers(judgement: Judgement, *, has_l1: bool) -> VerifyFault | None:
    """Returns the fault for a final comparison of the answers; ``None`` if they are right."""
    evidence = judgement.evidence
    purge = "kvtierctl purge, then verify again; if it stays, take L3 off the engine and report it"
    match judgement.outcome:
        case HitOutcome.L1_IS_WRONG:
            return VerifyFault(
                "wrong-cache",
                f"the engine's own cache gives wrong answers: {evidence}",
                "turn its prefix caching and L3 off, and report it to the engine's makers",
            )
        case HitOutcome.POOL_IS_WRONG:
            # Without L1 there is no telling whether the pool or any cache would give these answers.
            code = "wrong-text" if has_l1 else "text-differs"
            return VerifyFault(code, f"L3 gives wrong answers: {evidence}", purge)
        case HitOutcome.SOME_ARE_OFF:
            return VerifyFault("some-hits-off", f"some of its hits look wrong: {evidence}", purge)
        case HitOutcome.TOO_FEW_HITS:
            return VerifyFault(
                "few-hits", evidence, "kvtierctl status shows whether loads fail, or the pool evicts quickly"
            )
        case HitOutcome.TOO_NOISY:
            return VerifyFault(
                "engine-differs",
                f"the answers vary too much to prove anything: {evidence}",
                "verify again when the engine has no other load",
            )
    return None


def judge_again(again: VerifyStep) -> VerifyFault | None:
    """Returns a fault unless L1 served any part of the prompt after L3 had restored the prompt."""
    if not again.tokens.l1:
        return VerifyFault(
            "not-in-l1-again",
            f"after L3 had given the prompt back, L1 did not have it ({_format_tier_tokens(again.tokens)})",
            "L1 is too small, or others use the engine: try when it is quiet",
        )
    return None


def judge_shared(wanted: int, restored: VerifyStep, shared: VerifyStep) -> VerifyFault | None:
    """Returns a fault unless L3 served 90 % of the ``wanted`` tokens to a rank that has not seen the prompt."""
    tokens = shared.tokens
    if _is_l1_count_unknown(tokens):
        return _tiers_unreported_fault(tokens)
    if is_enough_restored(wanted, shared):
        return None
    if tokens.l1 or tokens.l2:
        return VerifyFault(
            "rank-ignored",
            f"the request for rank {shared.rank} was served by a rank that had the prompt already"
            f" ({_format_tier_tokens(tokens)})",
            "give --url the engine's own address: a proxy may drop the header that names the rank",
        )
    return VerifyFault(
        "not-shared",
        f"L3 gave the prompt back to rank {restored.rank}, but only {tokens.l3 or 0} of {wanted} tokens to rank"
        f" {shared.rank}",
        "that rank is not in the pool, or names its blocks differently: see kvtierctl status and the engine's log on the"
        " rank's host, and give all its hosts the same weights and PYTHONHASHSEED",
    )


def _diagnose_failed_restore(tokens: TierTokens, wanted: int, context: RestoreContext) -> VerifyFault:
    """Returns the fault for the first cause that explains why L3 served too few tokens.

    Certain causes come first, since they also show the symptoms of the later ones.
    """
    shortfall = f"L3 gave back {tokens.l3 or 0} of {wanted} tokens"
    if context.support.obstacle:
        return VerifyFault(
            "pool-cannot-hit", f"{shortfall}: {context.support.obstacle}", context.support.remedy
        )
    if context.has_l3 is False:
        return VerifyFault(
            "no-l3",
            f"{shortfall}: the engine has no L3",
            "l3 is off in its settings, or detached: kvtierctl status",
        )
    if context.pool_lost:
        return VerifyFault(
            "pool-in-engine",
            f"{shortfall}: the pool's memory is in the engine's processes, and the blocks there were lost with the restart",
            "verify without --restart",
        )
    if context.is_decode and not tokens.l3:
        return VerifyFault(
            "not-restored",
            f"{shortfall}: a decode engine gets its KV from a prefill engine, and by default neither saves nor loads",
            "verify a prefill engine, and this one with kvtierctl verify --handover on a gateway's node",
        )
    written = context.written_tokens
    if written is not None and written < MIN_RESTORED_SHARE * wanted:
        return VerifyFault(
            "not-persisted",
            f"{shortfall}: only {written} tokens had been written to it",
            "wait longer (--deadline); SGLang writes after the first request only with"
            " --hicache-write-policy write_through; a pool that is full or has no holder takes nothing (kvtierctl status)",
        )
    if not tokens.l3:
        if context.after_restart and context.hash_seed in {None, "random"}:
            seed_state = "is not set" if context.hash_seed is None else "is random"
            return VerifyFault(
                "hash-seed",
                f"{shortfall} after the restart: PYTHONHASHSEED {seed_state}, so block names differ in every process",
                'PYTHONHASHSEED = "0" under [engine.env], on every host',
            )
        if written is None:
            return VerifyFault(
                "not-restored",
                f"{shortfall}: not written yet, or not asked for (the engine does not say how much it wrote)",
                "wait longer (--settle); kvtierctl status shows whether the pool's use grew and whether lookups hit",
            )
        return VerifyFault(
            "not-prefetched",
            f"{shortfall}, though {written} tokens had been written to it",
            "SGLang: --hicache-storage-prefetch-policy wait_complete; others: the pool was purged or evicted meanwhile",
        )
    capacity = context.l2_capacity_tokens
    if capacity is not None and capacity < wanted:
        return VerifyFault(
            "host-too-small",
            f"{shortfall}: they pass through L2, which has room for {capacity} tokens",
            "give the engine more L2 (l2 in its settings, SGLang's --hicache-size), or lower --length",
        )
    return VerifyFault(
        "partly-restored",
        f"{shortfall}",
        "the prefetch was cut off (SGLang: wait_complete), the pool evicted the rest, or the engine's host memory is short",
    )


def _is_l1_count_unknown(tokens: TierTokens) -> bool:
    return tokens.l1 is None


def _tiers_unreported_fault(tokens: TierTokens) -> VerifyFault:
    return VerifyFault(
        "details-off",
        f"the engine does not say which tier served the prompt ({_format_tier_tokens(tokens)})",
        "SGLang: --enable-cache-report and --enable-metrics; vLLM: its metrics (no --disable-log-stats)",
    )


def _format_tier_tokens(tokens: TierTokens) -> str:
    parts = [
        f"{name} {'unknown' if value is None else value}" for name, value in _tokens_by_tier_name(tokens)
    ]
    return f"of {'unknown' if tokens.prompt is None else tokens.prompt} tokens: {', '.join(parts)}"


def _tokens_by_tier_name(tokens: TierTokens) -> tuple[tuple[str, int | None], ...]:
    return (("L1", tokens.l1), ("L2", tokens.l2), ("L3", tokens.l3))
