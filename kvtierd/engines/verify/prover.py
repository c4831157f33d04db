"""Makes one automatic proof of an engine's hits, and says what it has found."""

import asyncio
import contextlib
import dataclasses
import secrets
from typing import Final

from kvtierd.cluster.peers.facts import ProofFacts
from kvtierd.engines.client import EngineRefusedError
from kvtierd.engines.ranks import list_ranks
from kvtierd.engines.verify.asking import Asker
from kvtierd.engines.verify.comparison import MAX_ROUNDS, HitOutcome, Judgement, judge
from kvtierd.engines.verify.engine_under_test import EngineUnderTest
from kvtierd.engines.verify.engine_use import IN_USE
from kvtierd.engines.verify.prompts import random_prompt
from kvtierd.engines.verify.sampling import HITS_PER_ROUND, Sampler
from kvtierd.engines.verify.steps import Proof, ProofOptions, verify_engine
from kvtierd.engines.verify.trust import ProofFinding
from kvtierd.errors import KvtierError
from kvtierd.node.stores.hit_proofs import ProofVerdict

DEADLINE_SECONDS: Final = 120.0
# A guarded engine is proved under load too, where each probe waits for a seat and shares its steps with long prompts.
# It gets no pool without a proof, and a new one would be no faster. So a proof goes on while its probes are answered.
GUARDED_PROBE_SECONDS: Final = 600.0
GUARDED_DEADLINE_SECONDS: Final = 6 * 3600.0
HITS_AFTER_AN_OFF_HIT: Final = 4 * HITS_PER_ROUND
_ANSWER_TOKENS: Final = 4
_SETTLE_SECONDS: Final = 0.2
_FIRST_LENGTH: Final = 750  # enough where each character is a token
_SEED_BITS: Final = 32
_DECODE_NEEDS_NONE: Final = ProofFinding(
    ProofVerdict.NOT_NEEDED, "a decode engine saves no blocks by default"
)
_VERDICTS: Final = {
    HitOutcome.RIGHT: ProofVerdict.RIGHT,
    HitOutcome.POOL_IS_WRONG: ProofVerdict.WRONG,
    HitOutcome.L1_IS_WRONG: ProofVerdict.WRONG,
}


def _deadline_seconds(subject: EngineUnderTest) -> float:
    return GUARDED_DEADLINE_SECONDS if subject.probe_key else DEADLINE_SECONDS


def _probe_seconds(subject: EngineUnderTest) -> float | None:
    return GUARDED_PROBE_SECONDS if subject.probe_key else None


def _answer_tokens(subject: EngineUnderTest) -> int:
    return 1 if subject.is_prefill else _ANSWER_TOKENS  # further tokens are a decode engine's work


async def prove_new_blocks(
    subject: EngineUnderTest, rank_offset: int, *, had_off_hits: bool = False
) -> ProofFinding:
    """Runs the steps of ``kvtierctl verify``. After a proof that ``had_off_hits``, it takes more of them."""
    if not subject.probe_key and subject.flush is None:
        return ProofFinding(ProofVerdict.UNDECIDED, f"its L1 cannot be emptied: {subject.no_flush}")
    options = ProofOptions(
        seed=secrets.randbits(_SEED_BITS),
        max_tokens=_answer_tokens(subject),
        deadline_seconds=_deadline_seconds(subject),
        probe_seconds=_probe_seconds(subject),
        settle_seconds=_SETTLE_SECONDS,
        yields_to_clients=True,
        rank_offset=rank_offset,
        first_length=_FIRST_LENGTH,
        wanted_hits=HITS_AFTER_AN_OFF_HIT if had_off_hits else HITS_PER_ROUND,
    )
    try:
        proof = await verify_engine(subject, options, lambda _: None)
    except KvtierError as error:
        if subject.is_decode and isinstance(error, EngineRefusedError):
            return _DECODE_NEEDS_NONE
        is_in_use = error.stable_code == IN_USE
        why = "it may have clients, whose blocks the proof would empty" if is_in_use else error.message
        return ProofFinding(ProofVerdict.UNDECIDED, why, is_cut_short=not is_in_use)
    return _describe_proof(subject, proof)


def _describe_proof(subject: EngineUnderTest, proof: Proof) -> ProofFinding:
    if proof.answered:
        return ProofFinding(ProofVerdict.NOT_NEEDED, "it generates no text")
    if proof.fault is None:
        return ProofFinding(ProofVerdict.RIGHT, proof.evidence, proof.saved)
    if proof.judgement is not None and proof.judgement.outcome is not HitOutcome.RIGHT:
        return _describe_judgement(proof.judgement, proof.fault.message)._replace(
            had_clients=proof.had_clients
        )
    if subject.is_decode:
        return _DECODE_NEEDS_NONE
    return ProofFinding(
        ProofVerdict.UNDECIDED, proof.fault.message, is_cut_short=proof.fault.code == "deadline"
    )


def _describe_judgement(judgement: Judgement, detail: str) -> ProofFinding:
    return ProofFinding(
        _VERDICTS.get(judgement.outcome, ProofVerdict.UNDECIDED),
        detail,
        off_hits=judgement.off_hits,
        is_too_noisy=judgement.outcome is HitOutcome.TOO_NOISY,
        is_l1_wrong=judgement.outcome is HitOutcome.L1_IS_WRONG,
    )


async def prove_stored_and_new_blocks(
    subject: EngineUnderTest, saved: tuple[int, int] | None, rank_offset: int, *, had_off_hits: bool
) -> ProofFinding:
    """Checks the blocks that an earlier proof has ``saved``, and then new ones."""
    stored = await _judge_saved_prompt(subject, *saved, rank_offset) if saved else None
    if stored is not None and stored.off_hits:
        return _describe_judgement(stored, f"blocks that it saved earlier have gone wrong: {stored.evidence}")
    finding = await prove_new_blocks(subject, rank_offset, had_off_hits=had_off_hits)
    # The old blocks serve until they are evicted. New ones would not show bytes that were spoilt during this proof.
    return finding if stored is None else finding._replace(saved=saved)


async def compare_foreign_blocks(subject: EngineUnderTest, peer: ProofFacts, rank_offset: int) -> str | None:
    """Returns how the blocks of another host's proof differ, or "". ``None``: they give no hit here, or no verdict."""
    judgement = await _judge_saved_prompt(subject, peer.seed, peer.length, rank_offset)
    if judgement is None or judgement.outcome not in _VERDICTS:
        return None
    return "" if judgement.outcome is HitOutcome.RIGHT else judgement.evidence


async def _judge_saved_prompt(
    subject: EngineUnderTest, seed: int, length: int, rank_offset: int
) -> Judgement | None:
    """Compares hits of an earlier proof's prompt with computed answers; ``None`` if the pool has evicted it.

    That proof may have run on another host.
    """
    seconds = _deadline_seconds(subject)
    probe_seconds = _probe_seconds(subject) or seconds
    asker = Asker(subject, max_tokens=_answer_tokens(subject), timeout_seconds=probe_seconds)
    judgement = None
    # The proof with new blocks meets the same errors, and reports them.
    with contextlib.suppress(KvtierError, TimeoutError):
        async with asyncio.timeout(seconds):
            asker.model, _ = await asker.fetch_served_model()
            ranks = list_ranks(subject.driver, await asker.scrape())
            rank = ranks[rank_offset % len(ranks)] if ranks else None
            # They were computed under another load or on other cards, so this engine's rounding is no measure.
            sampler = Sampler(dataclasses.replace(subject, block_tokens=0), asker, rank)
            while len(sampler.rounds) < MAX_ROUNDS and await sampler.take_stored_hits(
                random_prompt(seed, length)
            ):
                if judge(sampler.rounds, wanted_hits=1).off_hits:
                    await sampler.take_repeats()
                judgement = judge(sampler.rounds, wanted_hits=1)
                if not judgement.outcome.wants_more_rounds:
                    break
    return judgement
