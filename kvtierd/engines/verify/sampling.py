"""Collects the answers that ``comparison`` judges. ``steps`` begins each round, and checks which tier has served."""

import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from kvtierd.engines.client import EngineRefusedError
from kvtierd.engines.ranks import RankAddress
from kvtierd.engines.verify.asking import TOO_LONG_STATUSES, Asker, Reply, Route
from kvtierd.engines.verify.comparison import (
    Hit,
    PromptSample,
    count_hits,
    has_off_hit,
    list_unexplained_lengths,
    measure_scale,
)
from kvtierd.engines.verify.engine_under_test import EngineUnderTest
from kvtierd.engines.verify.prompts import list_questions, random_prompt

HITS_PER_ROUND: Final = 16
HITS_BEFORE_CONTINUING: Final = 10  # one for each question of two prompts
MAX_MISSES: Final = 3  # each costs a whole prompt, and in a small pool evicts the other
REPEATS_PER_HIT: Final = 2
MIN_REPEATS: Final = 4
QUESTIONS_BUDGET_TOKENS: Final = 8192  # for computing one prompt's questions, where L1 does not answer them
CONTINUED_BLOCKS: Final = 2.5  # enough for two more chunks to end within the prompt
DECODED_LENGTH: Final = 200  # in characters: the shorter the prompt, the more a wrong step weighs

Questions = list[PromptSample]
"""The samples of a prompt and of its questions, which all hit the same blocks. The prompt's own is the first."""


def _as_hit(reply: Reply, *, is_cut: bool = False) -> Hit:
    tokens = reply.tokens
    return Hit(reply.answer, (tokens.l1 or 0) + (tokens.l2 or 0) + (tokens.l3 or 0), is_cut)


def _is_hit(reply: Reply) -> bool:
    """A broken answer counts as a hit, since wrong blocks cause that."""
    return bool(reply.tokens.l3) or reply.answer.is_broken


class Sampler:
    """Asks one rank of an engine.

    Attributes:
        rounds: All that was collected.
        has_controls: The engine can repeat a prompt without the pool. One without a guard needs L1 for that.
    """

    def __init__(self, subject: EngineUnderTest, asker: Asker, rank: RankAddress | None) -> None:
        self.rounds: list[list[PromptSample]] = []
        self.has_controls = True
        self._subject = subject
        self._asker = asker
        self._rank = rank
        self._control_route = Route.COMPUTE if subject.computes_through_pool else Route.L1
        # The hits' lengths at which each prompt has been cut.
        self._cuts: set[tuple[PromptSample, int]] = set()

    @property
    def short_chunk_tokens(self) -> int:
        """Such a chunk ends just behind a block, where a state that is taken for the next block's is most wrong."""
        return self._subject.block_tokens + 1

    def begin_round(self) -> None:
        self.rounds.append([])

    def is_round_off(self) -> bool:
        return has_off_hit(self.rounds[-1], measure_scale(self.rounds))

    # -- right answers

    async def compute(self, prompt: str, route: Route = Route.COMPUTE) -> Reply:
        """Returns the answer to a prompt that no cache has or may serve. A guard computes it in short chunks."""
        return await self._asker.ask(prompt, route, self._rank, chunk_tokens=self.short_chunk_tokens)

    async def add_prompt(self, prompt: str, computed: Reply, questions: Sequence[str] = ()) -> Questions:
        """Takes the controls of a prompt that has just been computed, and those of these questions."""
        own = PromptSample(prompt, [computed.answer])
        self.rounds[-1].append(own)
        for _ in range(2):
            own.controls += await self._ask_control(prompt)
        await self._explain_by_rounding(own)
        if not own.controls:
            return [own]
        if not own.controls[-1].tokens:
            questions = _fit_into_budget(questions, computed)
        samples = [
            PromptSample(question, controls=await self._ask_control(question)) for question in questions
        ]
        samples = [sample for sample in samples if sample.controls]
        self.rounds[-1] += samples
        return [own, *samples]

    async def _ask_control(self, prompt: str) -> list[Hit]:
        """Returns the answer without the pool; none if the engine cannot give that, or finds the prompt too long."""
        if not self.has_controls:
            return []
        try:
            reply = await self._asker.ask(prompt, self._control_route, self._rank)
        except EngineRefusedError as error:
            if error.status not in TOO_LONG_STATUSES:
                raise
            return []
        # With drafts, L3 may give the last block of a hit in L1.
        is_from_pool = (reply.tokens.l3 or 0) > (reply.tokens.l1 or 0)
        return [] if is_from_pool else [_as_hit(reply)]

    async def _explain_by_rounding(self, sample: PromptSample) -> None:
        """A hit computes in other shapes than a whole prompt. If it differs, a chunk is made to end where it does."""
        while self._subject.block_tokens:
            lengths = list_unexplained_lengths(sample, measure_scale(self.rounds))
            length = next((each for each in lengths if each and (sample, each) not in self._cuts), None)
            if length is None:
                return
            self._cuts.add((sample, length))
            if not sample.computed:
                sample.computed.append((await self.compute(sample.prompt)).answer)
            cut = await self._asker.ask(sample.prompt, Route.COMPUTE, self._rank, chunk_tokens=length)
            sample.computed.append(cut.answer)

    async def add_decoded(self, seed: int) -> None:
        """Where every step loads from the pool, a computed answer is no more right than a hit after its first token."""
        prompt = random_prompt(seed, DECODED_LENGTH)
        decoded, prefilled = await self._asker.ask_decoded_and_prefilled(prompt, self._rank)
        self.rounds[-1].append(PromptSample(prompt, [prefilled], decoded=decoded))

    # -- hits from the pool

    async def add_hit(self, sample: PromptSample, reply: Reply, *, is_cut: bool = False) -> None:
        """Adds the reply to the sample unless the pool has missed."""
        if _is_hit(reply):
            sample.from_pool.append(_as_hit(reply, is_cut=is_cut))
            await self._explain_by_rounding(sample)

    async def continue_hit(self, prompt: str, prompt_tokens: int, seed: int) -> Questions:
        """Goes on from a prompt that the pool has, as a dialogue does. Returns none if the engine's limit forbids it."""
        length = round(CONTINUED_BLOCKS * self._subject.block_tokens * len(prompt) / prompt_tokens)
        longer = f"{prompt} {random_prompt(seed, max(length, DECODED_LENGTH))}"
        try:
            computed = await self.compute(longer)
        except EngineRefusedError as error:
            if error.status not in TOO_LONG_STATUSES:
                raise
            return []
        # Before the controls, which would save the new blocks in its place.
        continued = await self._asker.ask_pool(
            longer, self._rank, Route.CONTINUE, chunk_tokens=self.short_chunk_tokens
        )
        samples = await self.add_prompt(longer, computed, list_questions(longer)[4:])
        await self.add_hit(samples[0], continued, is_cut=True)
        return samples

    async def take_hits(
        self, prompts: Sequence[Questions], count: int, empty_l1: Callable[[], Awaitable[bool]] | None = None
    ) -> bool:
        """Asks the pool until the round has ``count`` hits, or one is off. False if it misses, or L1 stays full.

        The prompts take turns, so that the blocks into which one is loaded do not happen to hold its values still.
        """

        def is_done() -> bool:
            return count_hits(self.rounds[-1]) >= count or self.is_round_off()

        misses = 0
        turns = zip(*(itertools.cycle(_unasked_first(questions)) for questions in prompts), strict=True)
        for number, samples in enumerate(turns):
            if is_done():
                break
            if misses >= MAX_MISSES or (empty_l1 is not None and not await empty_l1()):
                return False
            # An emptied L1 gives out its blocks in the same order again.
            is_reversed = empty_l1 is not None and number % 2
            for sample in samples[::-1] if is_reversed else samples:
                reply = await self._asker.ask_pool(sample.prompt, self._rank)
                misses += not _is_hit(reply)
                await self.add_hit(sample, reply)
                if is_done():
                    break
        return True

    async def take_stored_hits(self, prompt: str) -> bool:
        """Makes a round of a prompt that an earlier proof has saved. Returns false if the pool has evicted it.

        It needs a guard, and saves nothing.
        """
        first = await self._asker.ask_pool(prompt, self._rank)
        if not _is_hit(first):
            return False
        self.begin_round()
        self._control_route = Route.COMPUTE
        for number, question in enumerate([prompt, *_fit_into_budget(list_questions(prompt), first)]):
            sample = PromptSample(question, controls=await self._ask_control(question))
            if not sample.controls:
                break
            self.rounds[-1].append(sample)
            await self.add_hit(sample, await self._asker.ask_pool(question, self._rank) if number else first)
            if number and self.is_round_off():
                break
        return True

    # -- noise

    async def take_repeats(self) -> None:
        """Gives the noise more chances to show than the round has given the pool, on the prompt that was off if any."""
        samples = self.rounds[-1]
        scale = measure_scale(self.rounds)
        sample = next((each for each in samples if has_off_hit([each], scale)), samples[0])
        for _ in range(max(MIN_REPEATS, REPEATS_PER_HIT * count_hits(samples))):
            if self.has_controls:
                sample.repeats += await self._ask_control(sample.prompt)
            else:
                await self.add_hit(sample, await self._asker.ask_pool(sample.prompt, self._rank))


def _fit_into_budget(questions: Sequence[str], reply: Reply) -> Sequence[str]:
    """Returns as many as are cheap to compute, but at least one. ``reply`` is to their prompt."""
    return questions[: max(1, QUESTIONS_BUDGET_TOKENS // (reply.tokens.prompt or 1))]


def _unasked_first(samples: Questions) -> Questions:
    return sorted(samples, key=lambda sample: len(sample.from_pool))
