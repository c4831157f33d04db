"""Makes one automatic proof of an engine's hits, and says what it has found."""

from __future__ import annotations

import asyncio
import itertools
import secrets
from typing import Final, NamedTuple

from kvtierd.cluster.peers.facts import ProofFacts
from kvtierd.engines.ranks import RankAddress, list_ranks
from kvtierd.engines.verify.asking import Asker, Route
from kvtierd.engines.verify.comparison import HitOutcome, Judgement, PromptSample, judge
from kvtierd.engines.verify.engine_under_test import EngineUnderTest
from kvtierd.engines.verify.prompts import nth_seed, random_prompt
from kvtierd.engines.verify.steps import IN_USE, ProofOptions, verify_engine
from kvtierd.engines.verify.verdict import WRONG_ANSWER_CODES
from kvtierd.errors import KvtierError
from kvtierd.node.stores.hit_proofs import ProofVerdict

DEADLINE_SECONDS: Final = 120.0
_SETTLE_SECONDS: Final = 0.2
_FIRST_LENGTH: Final = 750  # enough where each character is a token
_SEED_BITS: Final = 32


class ProofFinding(NamedTuple):
    """``saved`` is as in ``ProofRecord``. ``had_clients``: others may have used the engine by the end."""

    verdict: ProofVerdict
    detail: str
    saved: tuple[int, int] | None = None
    had_clients: bool = False


async def prove_new_blocks(subject: EngineUnderTest, rank_offset: int) -> ProofFinding:
    """Runs the steps of ``kvtierctl verify`` with one token, as a prefill engine can give it."""
    if not subject.probe_key and subject.flush is None:
        return ProofFinding(ProofVerdict.UNDECIDED, f"its L1 cannot be emptied: {subject.no_flush}")
    options = ProofOptions(
        seed=secrets.randbits(_SEED_BITS),
        max_tokens=1,
        deadline_seconds=DEADLINE_SECONDS,
        settle_seconds=_SETTLE_SECONDS,
        yields_to_clients=True,
        rank_offset=rank_offset,
        first_length=_FIRST_LENGTH,
    )
    try:
        proof = await verify_engine(subject, options, lambda _: None)
    except KvtierError as error:
        is_in_use = error.stable_code == IN_USE
        why = "it may have clients, whose blocks the proof would empty" if is_in_use else error.message
        return ProofFinding(ProofVerdict.UNDECIDED, why)
    if proof.answered:
        return ProofFinding(ProofVerdict.NOT_NEEDED, "it generates no text")
    if proof.fault is None:
        return ProofFinding(ProofVerdict.RIGHT, proof.evidence, proof.saved)
    if proof.fault.code in WRONG_ANSWER_CODES:
        return ProofFinding(ProofVerdict.WRONG, proof.fault.message, had_clients=proof.had_clients)
    return ProofFinding(ProofVerdict.UNDECIDED, proof.fault.message)


async def prove_stored_and_new_blocks(
    subject: EngineUnderTest, saved: tuple[int, int] | None, rank_offset: int
) -> ProofFinding:
    """Checks the blocks that an earlier proof has ``saved``, and then new ones."""
    stored = await _judge_saved_prompts(subject, *saved, rank_offset) if saved else None
    if stored is not None and stored.outcome is HitOutcome.POOL_IS_WRONG:
        evidence = f"blocks that it saved earlier have gone wrong: {stored.evidence}"
        return ProofFinding(ProofVerdict.WRONG, evidence)
    finding = await prove_new_blocks(subject, rank_offset)
    # The old blocks serve until they are evicted. New ones would not show bytes that were spoilt during this proof.
    return finding if stored is None else finding._replace(saved=saved)


async def compare_foreign_blocks(subject: EngineUnderTest, peer: ProofFacts, rank_offset: int) -> str | None:
    """Returns how the blocks of another host's proof differ, or "". ``None``: they give no hit here."""
    judgement = await _judge_saved_prompts(subject, peer.seed, peer.length, rank_offset)
    if judgement is None or judgement.outcome is HitOutcome.UNDECIDED:
        return None
    return "" if judgement.outcome is HitOutcome.RIGHT else judgement.evidence


async def _judge_saved_prompts(
    subject: EngineUnderTest, seed: int, length: int, rank_offset: int
) -> Judgement | None:
    asker = Asker(subject, max_tokens=1, timeout_seconds=DEADLINE_SECONDS)
    try:
        async with asyncio.timeout(DEADLINE_SECONDS):
            asker.model, _ = await asker.fetch_served_model()
            ranks = list_ranks(subject.driver, await asker.scrape())
            rank = ranks[rank_offset % len(ranks)] if ranks else None
            return await judge_stored_blocks(asker, seed, length, rank)
    except (KvtierError, TimeoutError):
        return None  # the proof with new blocks meets the same, and reports it


async def judge_stored_blocks(
    asker: Asker, seed: int, length: int, rank: RankAddress | None
) -> Judgement | None:
    """Compares hits of an earlier proof's two prompts with computed answers; ``None`` if the pool has evicted them.

    That proof may have run on another host. It needs a guard, and saves nothing.
    """
    prompts = [random_prompt(nth_seed(seed, number), length) for number in (0, 1)]
    samples = []
    for prompt, other_prompt in itertools.cycle(itertools.permutations(prompts)):
        hit = await asker.ask_pool(prompt, rank)
        if not (hit.tokens.l3 or hit.answer.is_broken):
            break
        computed = [(await asker.ask(prompt, Route.COMPUTE, rank)).answer for _ in range(2)]
        other = await asker.ask(other_prompt, Route.COMPUTE, rank)
        samples.append(PromptSample(computed[0], other.answer, tuple(computed), from_pool=(hit.answer,)))
        judgement = judge(samples)
        if judgement.outcome is not HitOutcome.NEEDS_ANOTHER_PROMPT:
            return judgement
    return None
