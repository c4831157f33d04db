"""Dialogues that are in the pool come back all at once, and L1 has room for a few of them."""

import contextlib
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from tests.engines.connector_lab import RequestError, prompt
from tests.engines.connector_load import BLOCKS, wait_for_whole_hit

L1_BLOCKS = 26
DIALOGUES = 12
TURN_BLOCKS = (6, 8, 10)
ARRIVAL_SECONDS = 1.0


def store_dialogues(engine, reference):
    """Puts the first turn of new dialogues into the pool, and returns their seeds."""
    dialogues = [uuid.uuid4().hex for _ in range(DIALOGUES)]
    for dialogue in dialogues:
        engine.ask(prompt(dialogue, BLOCKS))
    for dialogue in dialogues:
        wait_for_whole_hit(engine, reference, prompt(dialogue, BLOCKS))
    return dialogues


def send_burst(engine, prompts, hold_engine=contextlib.nullcontext):
    """Returns the answers, with None for a missing one. A held engine finds all requests waiting when it goes on."""

    def ask(tokens):
        try:
            return engine.ask(tokens)
        except RequestError as error:
            print(error)
            return None

    engine.empty_own_tiers()
    with ThreadPoolExecutor(len(prompts)) as clients, hold_engine():
        answers = clients.map(ask, prompts)
        time.sleep(ARRIVAL_SECONDS)
    return list(answers)


def assert_bursts_are_answered(engine, reference, hold_engine=contextlib.nullcontext):
    dialogues = store_dialogues(engine, reference)
    for blocks in TURN_BLOCKS:
        prompts = [prompt(dialogue, blocks) for dialogue in dialogues]
        answers = send_burst(engine, prompts, hold_engine)

        assert None not in answers
        for tokens, answer in zip(prompts, answers, strict=True):
            assert reference.agrees(engine.model, tokens, answer.tokens, answer.logprobs)
        pool_tokens = [answer.pool_tokens for answer in answers]
        print(f"{engine.name}, prompts of {blocks} blocks: tokens from the pool {pool_tokens}")
        assert any(pool_tokens)
