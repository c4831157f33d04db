"""A whole vLLM engine in this process, made by ``vllm serve`` from a command line and stepped without its HTTP server."""

from __future__ import annotations

import argparse
import dataclasses
import math
import sys
import time
import uuid
from collections.abc import Callable, Sequence
from unittest import mock

from vllm import EngineArgs, LLMEngine, RequestOutput, SamplingParams
from vllm.entrypoints.cli.main import main as run_vllm
from vllm.entrypoints.cli.serve import ServeSubcommand

HANG_SECONDS = 20  # twice the guard's limit for a load
HANG_STEPS = 200  # as well, since a busy machine makes steps slow
POLL_SECONDS = 0.002
ANSWER_TOKENS = 4
LOGPROB_TOLERANCE = 0.002  # rounding gives a hundredth of that


class HangError(Exception):
    """The engine steps on, but what is awaited does not happen. The message says which of its promises that breaks."""


@dataclasses.dataclass(frozen=True)
class Answer:
    """What a client gets."""

    tokens: tuple[int, ...]
    logprob: float
    cached_tokens: int
    is_complete: bool

    def equals(self, other: Answer) -> bool:
        is_as_likely = math.isclose(self.logprob, other.logprob, abs_tol=LOGPROB_TOLERANCE)
        return self.tokens == other.tokens and is_as_likely


class SteppedEngine:
    """Steps only while a caller waits."""

    def __init__(self, serve_arguments: Sequence[str]) -> None:
        parsed: list[argparse.Namespace] = []
        sys.argv = ["vllm", "serve", *serve_arguments]
        with mock.patch.object(ServeSubcommand, "cmd", staticmethod(parsed.append)):
            run_vllm()  # loads the plugins, and parses
        (options,) = parsed
        options.model = options.model_tag
        self._engine = LLMEngine.from_engine_args(EngineArgs.from_cli_args(options))
        self._finished: dict[str, RequestOutput] = {}

    def send(self, tokens: Sequence[int], *, length: int = ANSWER_TOKENS, salt: str | None = None) -> str:
        """Queues a request, and returns its id."""
        request_id = uuid.uuid4().hex
        prompt = {"prompt_token_ids": list(tokens)} | ({"cache_salt": salt} if salt else {})
        sampling = SamplingParams(temperature=0, max_tokens=length, ignore_eos=True, logprobs=0)
        self._engine.add_request(request_id, prompt, sampling)
        return request_id

    def abort(self, request_id: str) -> None:
        self._engine.abort_request([request_id])

    def step(self) -> None:
        self._finished |= {output.request_id: output for output in self._engine.step() if output.finished}

    def step_until(self, is_reached: Callable[[], bool], otherwise: str) -> None:
        deadline = time.monotonic() + HANG_SECONDS
        steps = 0
        while not is_reached():
            if steps > HANG_STEPS and time.monotonic() > deadline:
                raise HangError(otherwise)
            self.step()
            steps += 1
            time.sleep(POLL_SECONDS)

    def wait_for(self, request_id: str) -> Answer:
        self.step_until(lambda: request_id in self._finished, "hangs")
        output = self._finished.pop(request_id)
        (choice,) = output.outputs
        return Answer(
            tokens=tuple(choice.token_ids),
            logprob=choice.cumulative_logprob or 0.0,
            cached_tokens=output.num_cached_tokens or 0,
            is_complete=choice.finish_reason == "length",
        )

    def ask(self, tokens: Sequence[int]) -> Answer:
        return self.wait_for(self.send(tokens))

    def compute(self, tokens: Sequence[int], *, length: int = ANSWER_TOKENS) -> Answer:
        """Returns the right answer: with a salt of its own, the request finds nothing in any cache."""
        return self.wait_for(self.send(tokens, length=length, salt=uuid.uuid4().hex))

    def empty_l1(self) -> None:
        """vLLM refuses that until every block is free."""
        self.step()  # the connector waits for a step's saves in the next one
        self.step_until(self._engine.reset_prefix_cache, "holds blocks")
