"""Clients that keep the engines of a lab storing and loading, and what became of their requests."""

import dataclasses
import json
import threading
import time
import uuid
from collections.abc import Mapping, Sequence

from tests.engines.connector_lab import BLOCK_TOKENS, Answer, EngineClient, RequestError, prompt
from tests.engines.reference_model import LOGPROB_TOLERANCE, Reference
from tests.support.waiting import wait_until

BLOCKS = 4  # of a stored prompt
SAVE_SECONDS = 0.25  # saves go on behind the answer


@dataclasses.dataclass(frozen=True)
class Request:
    """One request of a conversation.

    Attributes:
        new_at: When the prompt was made.
        error: Why there is no answer.
    """

    engine: EngineClient
    prompt: list[int]
    new_at: float
    began: float
    ended: float
    answer: Answer | None
    error: str = ""

    @property
    def hit(self) -> bool:
        return self.answer is not None and self.answer.pool_tokens > 0

    def is_wrong(self, reference: Reference) -> bool:
        answer = self.answer
        return answer is not None and not reference.agrees(
            self.engine.model, self.prompt, answer.tokens, answer.logprobs
        )


class Conversation:
    """A new prompt's way over three engines.

    The first stores its beginning, the second loads that and computes the rest, and the third loads what they have
    stored. One engine could not do that: with use_layerwise it remembers its own miss for 30 s, and SGLang hits in L1.
    """

    def __init__(self, engines: Sequence[EngineClient], requests: list[Request], blocks: int = 4) -> None:
        self._engines, self._requests, self._blocks = engines, requests, blocks
        self._seed, self._new_at = uuid.uuid4().hex, time.monotonic()

    def store_beginning(self) -> Request:
        return self._ask(self._engines[0], self._blocks // 2)

    def extend(self) -> Request:
        return self._ask(self._engines[1], self._blocks)

    def load_all(self) -> Request:
        return self._ask(self._engines[2], self._blocks)

    def _ask(self, engine: EngineClient, blocks: int) -> Request:
        tokens, began = prompt(self._seed, blocks), time.monotonic()
        try:
            answer, error = engine.ask(tokens), ""
        except RequestError as failure:
            answer, error = None, str(failure)
        request = Request(engine, tokens, self._new_at, began, time.monotonic(), answer, error)
        self._requests.append(request)
        time.sleep(SAVE_SECONDS)
        return request


class Load:
    """While it is entered, ``clients`` threads for each connector hold one conversation after the other."""

    def __init__(
        self, routes: Mapping[str, Sequence[EngineClient]], *, clients: int, blocks: int = 4
    ) -> None:
        self.connectors = tuple(routes)
        self.requests: list[Request] = []
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(engines, blocks), daemon=True)
            for engines in routes.values()
            for _ in range(clients)
        ]

    def _run(self, engines: Sequence[EngineClient], blocks: int) -> None:
        while not self._stopping.is_set():
            conversation = Conversation(engines, self.requests, blocks)
            conversation.store_beginning()
            conversation.extend()
            conversation.load_all()

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def hits(self, connector: str, since: float = 0.0) -> list[Request]:
        """The hits on prompts that were new after that moment."""
        return [r for r in self.requests if r.engine.connector == connector and r.hit and r.new_at > since]


def assert_long_prompts_come_right(
    connector: str, route: Sequence[EngineClient], reference: Reference
) -> None:
    """Four clients at once store and load prompts of 16 blocks."""
    blocks = 16
    with Load({connector: route}, clients=4, blocks=blocks) as load:

        def enough() -> bool:
            loaded = [request.answer.pool_tokens for request in load.hits(connector)]
            return sum(tokens >= blocks // 2 * BLOCK_TOKENS for tokens in loaded) >= 8

        wait_until(enough, 120, "eight requests load eight blocks or more")
    assert [request.error for request in load.requests if request.error] == []
    assert [request.answer for request in load.requests if request.is_wrong(reference)] == []


def ask_right(engine: EngineClient, reference: Reference, tokens: list[int]) -> Answer:
    """Asks with empty L1 and L2, and checks the answer."""
    engine.empty_own_tiers()
    answer = engine.ask(tokens)
    assert reference.agrees(engine.model, tokens, answer.tokens, answer.logprobs), answer
    return answer


def wait_for_whole_hit(engine: EngineClient, reference: Reference, tokens: list[int]) -> None:
    def is_whole() -> bool:
        return ask_right(engine, reference, tokens).pool_tokens == BLOCKS * BLOCK_TOKENS

    wait_until(is_whole, 60, f"{engine.name} finds all blocks in the pool")


def stored_prompt(engine: EngineClient, reference: Reference) -> list[int]:
    """A new prompt that is in the pool and nowhere in the engine."""
    tokens = prompt(uuid.uuid4().hex, BLOCKS)
    wait_for_whole_hit(engine, reference, tokens)
    # Freed blocks are used again. If they still held this prompt, an ignored failure would give the right answer.
    ask_right(engine, reference, prompt(uuid.uuid4().hex, 3 * BLOCKS))
    engine.empty_own_tiers()
    return tokens


def has_right_prompt_logprobs(engine: EngineClient, reference: Reference, tokens: list[int]) -> bool:
    """Asks a vLLM for the log-probability of each token of the prompt, and compares all of them."""
    body = {"prompt": tokens, "max_tokens": 1, "echo": True, "logprobs": 1}
    (choice,) = json.loads(engine.request("POST", "/v1/completions", body))["choices"]
    told = choice["logprobs"]["token_logprobs"][1 : len(tokens)]
    computed = reference.score(engine.model, tokens[:1], tokens[1:])
    return all(
        abs(one - other) <= LOGPROB_TOLERANCE for one, (other, _best) in zip(told, computed, strict=True)
    )


def assert_prompt_logprobs_are_computed(engine: EngineClient, reference: Reference) -> None:
    """Such a request must not load its prompt although the pool has it, and other requests must still hit."""
    tokens = stored_prompt(engine, reference)
    assert has_right_prompt_logprobs(engine, reference, tokens)
    wait_for_whole_hit(engine, reference, tokens)
