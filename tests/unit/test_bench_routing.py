"""The simulation of bench/routing, and with it the gateway's rule on a seeded flow of requests."""

import json
import random
from pathlib import Path

import pytest

from bench.routing.engines import STEP_SECONDS, Pool, SimulatedEngine, prefill_seconds
from bench.routing.rules import RULES, Group
from bench.routing.simulation import Case, Setup, SimulatedClock, simulate
from bench.routing.traffic import Traffic, generate, read_mooncake
from kvtierd.gateway.relay.choice import TOKEN_BYTES, hash_blocks


def read_prompts(directory: Path, *prompts: tuple[int, list[int]]) -> Traffic:
    rows = [{"timestamp": 0, "input_length": n, "output_length": 11, "hash_ids": ids} for n, ids in prompts]
    trace = directory / "trace.jsonl"
    trace.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return read_mooncake(trace)


@pytest.mark.parametrize("tokens", [10, 64, 300, 512, 513, 2000])
def test_a_prompt_has_the_blocks_that_the_gateway_would_hash(tmp_path: Path, tokens: int) -> None:
    (session,) = read_prompts(tmp_path, (tokens, [1, 2, 3, 4])).sessions
    assert session.turns[0].blocks.ends == hash_blocks("m", [bytes(tokens * TOKEN_BYTES)]).ends


def test_an_engine_computes_only_what_it_lacks(tmp_path: Path) -> None:
    traffic = read_prompts(tmp_path, (1100, [1, 2, 3]), (1600, [1, 2, 4, 5]))
    clock = SimulatedClock()
    engine = SimulatedEngine(clock, Pool(0), traffic.block_tokens)
    ttfts_seconds = []
    for session in traffic.sessions:
        began_seconds = clock.time()
        engine.submit(
            session.turns[0], lambda at=began_seconds: ttfts_seconds.append(clock.time() - at), list
        )
        clock.run()
    expected = [STEP_SECONDS + prefill_seconds(0, 1100), STEP_SECONDS + prefill_seconds(1024, 1600)]
    assert ttfts_seconds == pytest.approx(expected)
    assert engine.l1.used_share == 0


@pytest.mark.parametrize("case", ["pool", "no-pool", "prefill-decode"])
def test_our_rule_answers_all_requests_sooner_than_that_of_0_7(case: Case) -> None:
    traffic = generate(300)
    setup = Setup(0.5, case, engines=8)
    ours = simulate(traffic, RULES["ours"], setup)
    before = simulate(traffic, RULES["0.7.0"], setup)
    assert ours.requests == before.requests > 250
    assert ours.mean_ttft_seconds < before.mean_ttft_seconds


@pytest.mark.parametrize("rule", RULES)
def test_a_seed_gives_the_same_figures(rule: str) -> None:
    first, second = (simulate(generate(100), RULES[rule], Setup(0.5, engines=4)) for _ in range(2))
    assert first == second


def test_equal_requests_that_are_fully_cached_do_not_pile_on_one_engine(tmp_path: Path) -> None:
    traffic = read_prompts(tmp_path, (2048, [1, 2, 3, 4]))
    clock = SimulatedClock()
    engines = [SimulatedEngine(clock, Pool(0), traffic.block_tokens) for _ in range(4)]
    rule = RULES["ours"](Group(engines, True, clock, random.Random(1)))
    chosen = []
    for _ in range(64):
        engine, ticket = rule.place(traffic.sessions[0].turns[0])
        ticket.on_first_token()
        chosen.append(engine)
    assert max(map(chosen.count, engines)) <= 17
