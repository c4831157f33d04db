"""What happens to an engine. Each event compares all answers with computed ones, and ends with an empty L1."""

from __future__ import annotations

import collections
import random
from collections.abc import Callable

from .engine import Answer, SteppedEngine
from .faults import Fault, Faults

BLOCK_TOKENS = 128
BYTE_TOKENS = range(3, 259)  # of the generated models
LONGEST_BLOCKS = 12
BYSTANDER_TOKENS = 12


def make_prompt(seed: str, blocks: int) -> list[int]:
    """Returns so many whole blocks and a few more tokens. Prompts of one seed begin alike."""
    return random.Random(seed).choices(BYTE_TOKENS, k=blocks * BLOCK_TOKENS + 8)


class Event:
    """One event on one engine. ``flaws`` counts what a client would not accept, and what makes the event void."""

    def __init__(self, engine: SteppedEngine, faults: Faults, seed: str) -> None:
        self._engine = engine
        self._faults = faults
        self._seed = seed
        self.flaws: collections.Counter[str] = collections.Counter()

    def hit(self) -> None:
        prompt = make_prompt(self._seed, 4)
        right = self._engine.compute(prompt)
        self._store(prompt)
        self._expect_hit(prompt, right)

    def lose_key(self) -> None:
        self._fail_load(Fault.KEY_GONE)

    def fail_copies(self) -> None:
        self._fail_load(Fault.FAILING_COPIES)

    def leave_during_load(self) -> None:
        prompt = make_prompt(self._seed, 4)
        right = self._engine.compute(prompt)
        self._store(prompt)
        with self._faults.placed(Fault.SLOW_LOADS):
            request_id = self._engine.send(prompt)
            self._engine.step_until(self._faults.has_struck, "no load")
            self._engine.abort(request_id)
            self._engine.empty_l1()
        self._expect_hit(prompt, right)

    def slow_down_saves(self) -> None:
        """Long prompts follow each other through a small L1, so blocks are wanted again before they are saved."""
        seeds = [f"{self._seed} {number}" for number in range(3)]
        prompts = [make_prompt(seed, LONGEST_BLOCKS) for seed in seeds]
        beginnings = [make_prompt(seeds[0], blocks) for blocks in (2, 6)]
        right = [self._engine.compute(prompt) for prompt in (*prompts, *beginnings)]
        self._engine.empty_l1()
        with self._faults.placed(Fault.SLOW_SAVES):
            for request_id in [self._engine.send(prompt) for prompt in prompts]:
                self._engine.wait_for(request_id)
            self._engine.empty_l1()
        self._expect_strike()
        self._expect_hit(prompts[0], right[0])
        for prompt, answer in zip((*prompts, *beginnings), right, strict=True):
            self._judge(self._engine.ask(prompt), answer)
            self._engine.empty_l1()

    def _fail_load(self, fault: Fault) -> None:
        """Beside the request that loads, one shares its blocks, one is unrelated, and one is decoding already."""
        longest = make_prompt(self._seed, 6)
        prompts = [make_prompt(self._seed, 5), longest, make_prompt(f"{self._seed} unrelated", 1)]
        bystander = make_prompt(f"{self._seed} bystander", 0)
        right = [self._engine.compute(prompt) for prompt in prompts]
        right_for_bystander = self._engine.compute(bystander, length=BYSTANDER_TOKENS)
        self._store(make_prompt(self._seed, 4))

        bystander_id = self._engine.send(bystander, length=BYSTANDER_TOKENS)
        for _ in range(3):
            self._engine.step()
        with self._faults.placed(fault):
            request_ids = [self._engine.send(prompt) for prompt in prompts]
            for request_id, answer in zip(request_ids, right, strict=True):
                self._judge(self._engine.wait_for(request_id), answer)
            self._judge(self._engine.wait_for(bystander_id), right_for_bystander)
        self._expect_strike()

        # No wrong block may have stayed: first in L1, then in the pool.
        for _ in range(2):
            self._judge(self._engine.ask(longest), right[1])
            self._engine.empty_l1()
        self._expect_hit(longest, right[1])

    def _store(self, prompt: list[int]) -> None:
        """Leaves the prompt in the pool alone."""
        self._engine.ask(prompt)
        self._engine.empty_l1()
        # Or a load that copies nothing could find the right KV still lying in its blocks.
        self._engine.compute(make_prompt("other content", LONGEST_BLOCKS), length=1)
        self._engine.empty_l1()

    def _expect_hit(self, prompt: list[int], right: Answer) -> None:
        answer = self._engine.ask(prompt)
        self._judge(answer, right)
        if answer.is_complete and not answer.cached_tokens:
            self.flaws["no hit"] += 1
        self._engine.empty_l1()

    def _expect_strike(self) -> None:
        if not self._faults.has_struck():
            self.flaws["fault not met"] += 1

    def _judge(self, answer: Answer, right: Answer) -> None:
        if not answer.is_complete:
            self.flaws["failed"] += 1
        elif not answer.equals(right):
            self.flaws["wrong"] += 1


EVENTS: dict[str, Callable[[Event], None]] = {
    "hit": Event.hit,
    "key gone": Event.lose_key,
    "copies fail": Event.fail_copies,
    "client leaves": Event.leave_during_load,
    "slow saves": Event.slow_down_saves,
}
FAILING_LOADS = ("key gone", "copies fail")
