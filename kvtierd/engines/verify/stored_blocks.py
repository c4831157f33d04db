"""Checks blocks that an earlier proof has saved, on this host or another. It needs a guard, and saves nothing."""

from __future__ import annotations

import itertools

from kvtierd.engines.ranks import RankAddress
from kvtierd.engines.verify.asking import Asker, Route
from kvtierd.engines.verify.comparison import Comparison, Judgement, PromptSample, judge
from kvtierd.engines.verify.prompts import nth_seed, random_prompt


async def judge_stored_blocks(
    asker: Asker, seed: int, length: int, rank: RankAddress | None
) -> Judgement | None:
    """Compares hits of that proof's two prompts with computed answers; ``None`` if the pool has evicted them."""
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
        if judgement.outcome is not Comparison.NEEDS_ANOTHER_PROMPT:
            return judgement
    return None
