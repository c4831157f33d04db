"""Evaluates the steps of a verification and diagnoses failures. No I/O."""

from __future__ import annotations

import dataclasses
from typing import Final, Literal

from kvtierd.plan.engine import TierTokens
from kvtierd.plan.model_cache import PoolSupport

StepName = Literal["cold", "warm", "restored", "again"]

MIN_RESTORED_SHARE: Final = 0.9
"""Share of what L1 had that must come back from L3. The last blocks may be missing: block sizes differ by tier."""


@dataclasses.dataclass(frozen=True, slots=True)
class VerifyStep:
    """One request: which tier served how many tokens of its prompt, and what it generated."""

    name: StepName
    tokens: TierTokens
    text: str
    seconds: float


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
    support: PoolSupport = dataclasses.field(default_factory=PoolSupport)


@dataclasses.dataclass(frozen=True, slots=True)
class Fault:
    """Why the proof failed: a stable code, what was seen, what to do."""

    code: str
    message: str
    hint: str = ""


def judge_cold(cold: VerifyStep) -> Fault | None:
    """A prompt that nobody has asked before must be computed."""
    tokens = cold.tokens
    if _unknown(tokens):
        return _details_off(tokens)
    hit_tokens = (tokens.l1 or 0) + (tokens.l2 or 0) + (tokens.l3 or 0)
    if hit_tokens * 10 > (tokens.prompt or 0):
        return Fault(
            "not-cold",
            f"the first request was served from a cache already ({_describe(tokens)})",
            "use another --seed: with this one the prompt was asked before",
        )
    return None


def judge_warm(warm: VerifyStep) -> Fault | None:
    """The same prompt again must come from L1, and from L1 only."""
    tokens = warm.tokens
    if _unknown(tokens):
        return _details_off(tokens)
    if not tokens.l1:
        return Fault(
            "no-l1-hit",
            f"the same prompt again was not served from L1 ({_describe(tokens)})",
            "the engine's own prefix cache is off, the prompt is shorter than one block (raise --length; hybrid models"
            " need thousands of tokens), or L1 is too small to keep it",
        )
    if tokens.l2 or tokens.l3:
        return Fault(
            "l1-incomplete",
            f"L1 did not have the whole prompt a moment after it was computed ({_describe(tokens)})",
            "others use the engine now, or L1 is too small: try when it is quiet, or lower --length",
        )
    return None


def shows_l3(warm: VerifyStep, l3_query_tokens: int | None) -> bool:
    """Whether the engine has an L3, after it has computed a new prompt.

    vLLM exports its counter of lookups without an L3 too, at 0. SGLang may export none yet, but names L3 in its answer.
    """
    return warm.tokens.l3 is not None if l3_query_tokens is None else l3_query_tokens > 0


def enough_restored(wanted: int, restored: VerifyStep) -> bool:
    """L3 gave back the ``wanted`` tokens, and the tiers above it were empty."""
    tokens = restored.tokens
    return not tokens.l1 and not tokens.l2 and (tokens.l3 or 0) >= MIN_RESTORED_SHARE * wanted


def judge_restored(wanted: int, restored: VerifyStep, stored: RestoreContext) -> Fault | None:
    """After L1 and L2 were emptied the prompt must come from L3. Its text is judged separately."""
    tokens = restored.tokens
    if tokens.l1:
        return Fault(
            "flush-no-effect",
            f"L1 still had the prompt after it was emptied ({_describe(tokens)})",
            "requests of others hold its blocks: try when the engine is idle",
        )
    if _unknown(tokens):
        return _details_off(tokens)
    if tokens.l2:
        return Fault(
            "flush-no-effect",
            f"L2 still had the prompt after it was emptied ({_describe(tokens)})",
            "try when the engine is idle",
        )
    if not enough_restored(wanted, restored):
        return _not_restored(tokens, wanted, stored)
    return None


def judge_texts(
    cold: VerifyStep, warm: VerifyStep, restored: VerifyStep, again: VerifyStep
) -> tuple[Fault | None, str]:
    """Whether a tier changed the text, and a remark about the engine itself.

    The output from L3 is compared with that from L1. Recomputing a prompt may round differently from the cached KV,
    so a difference is only a remark as long as L3 matches one of the two.
    """
    if restored.text == warm.text:
        if cold.text != warm.text:
            return (
                None,
                "the engine itself gives another text when it computes the prompt than from its own cache",
            )
        if again.text != restored.text:
            return (
                None,
                "the last answer, from L1, differs from the one restored: the engine itself is not deterministic",
            )
        return None, ""
    if restored.text == cold.text:
        return (
            None,
            "the engine itself gives another text from L1 than when it computes; L3 agrees with the computed one",
        )
    if warm.text != again.text:
        return (
            Fault(
                "engine-differs",
                "the engine gives different texts for one prompt even from L1, so the texts prove nothing about L3",
                "verify with a deterministic engine: temperature 0, no speculative decoding, no other load",
            ),
            "",
        )
    return (
        Fault(
            "wrong-text",
            "what L3 gave back changed the text: wrong KV is worse than none",
            "kvtierctl purge, then verify again; if it stays, take L3 off the engine and report it",
        ),
        "",
    )


def judge_text_without_l1(cold: VerifyStep, restored: VerifyStep) -> Fault | None:
    """Without L1 there is no answer from cached KV to compare with, so a difference may be one of rounding."""
    if restored.text == cold.text:
        return None
    return Fault(
        "text-differs",
        "the text from L3 differs from the computed one; with prefix caching off, wrong KV cannot be told from rounding",
        "verify with other --seed values, and once with prefix caching on; if they fail too, take L3 off the engine",
    )


def judge_again(again: VerifyStep) -> Fault | None:
    """What L3 gave back must be in L1 now."""
    if not again.tokens.l1:
        return Fault(
            "not-in-l1-again",
            f"after L3 had given the prompt back, L1 did not have it ({_describe(again.tokens)})",
            "L1 is too small, or others use the engine: try when it is quiet",
        )
    return None


def _not_restored(tokens: TierTokens, wanted: int, stored: RestoreContext) -> Fault:
    """The first cause that fits. Certain causes come first, since they also show the symptoms of the later ones."""
    shortfall = f"L3 gave back {tokens.l3 or 0} of {wanted} tokens"
    if stored.support.obstacle:
        return Fault("pool-cannot-hit", f"{shortfall}: {stored.support.obstacle}", stored.support.remedy)
    if stored.has_l3 is False:
        return Fault(
            "no-l3",
            f"{shortfall}: the engine has no L3",
            "l3 is off in its settings, or detached: kvtierctl status",
        )
    if stored.pool_lost:
        return Fault(
            "pool-in-engine",
            f"{shortfall}: the pool's memory is in the engine's processes, and the blocks there were lost with the restart",
            'verify without --restart (vllm-ascend needs VLLM_SERVER_DEV_MODE = "1" under [engine.env] for that)',
        )
    written = stored.written_tokens
    if written is not None and written < MIN_RESTORED_SHARE * wanted:
        return Fault(
            "not-persisted",
            f"{shortfall}: only {written} tokens had been written to it",
            "wait longer (--deadline); SGLang writes after the first request only with"
            " --hicache-write-policy write_through; a pool that is full or has no holder takes nothing (kvtierctl status)",
        )
    if not tokens.l3:
        if stored.after_restart and stored.hash_seed in {None, "random"}:
            seed_state = "is not set" if stored.hash_seed is None else "is random"
            return Fault(
                "hash-seed",
                f"{shortfall} after the restart: PYTHONHASHSEED {seed_state}, so block names differ in every process",
                'PYTHONHASHSEED = "0" under [engine.env], on every host',
            )
        if written is None:
            return Fault(
                "not-restored",
                f"{shortfall}: not written yet, or not asked for (the engine does not say how much it wrote)",
                "wait longer (--settle); kvtierctl status shows whether the pool's use grew and whether lookups hit",
            )
        return Fault(
            "not-prefetched",
            f"{shortfall}, though {written} tokens had been written to it",
            "SGLang: --hicache-storage-prefetch-policy wait_complete; others: the pool was purged or evicted meanwhile",
        )
    capacity = stored.l2_capacity_tokens
    if capacity is not None and capacity < wanted:
        return Fault(
            "host-too-small",
            f"{shortfall}: they pass through L2, which has room for {capacity} tokens",
            "give the engine more L2 (l2 in its settings, SGLang's --hicache-size), or lower --length",
        )
    return Fault(
        "partly-restored",
        f"{shortfall}",
        "the prefetch was cut off (SGLang: wait_complete), the pool evicted the rest, or the engine's host memory is short",
    )


def _unknown(tokens: TierTokens) -> bool:
    return tokens.l1 is None


def _details_off(tokens: TierTokens) -> Fault:
    return Fault(
        "details-off",
        f"the engine does not say which tier served the prompt ({_describe(tokens)})",
        "SGLang: --enable-cache-report and --enable-metrics; vLLM: its metrics (no --disable-log-stats)",
    )


def _describe(tokens: TierTokens) -> str:
    parts = [f"{name} {'unknown' if value is None else value}" for name, value in _tiers(tokens)]
    return f"of {'unknown' if tokens.prompt is None else tokens.prompt} tokens: {', '.join(parts)}"


def _tiers(tokens: TierTokens) -> tuple[tuple[str, int | None], ...]:
    return (("L1", tokens.l1), ("L2", tokens.l2), ("L3", tokens.l3))
