"""The proof of hits in real engines: it finds wrong hits by itself, and takes the pool from no healthy engine."""

import contextlib
import os
import re
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from kvtierd.cli.workload.demo import HUB_MODEL
from kvtierd.emulator.memory import shm_dir_for
from tests.engines.connector_lab import (
    POLL_SECONDS,
    READY_SECONDS,
    ConnectorLab,
    RequestError,
    StartingLab,
    Wanted,
    prompt,
)
from tests.engines.connector_load import Load, ask_right, stored_prompt
from tests.engines.handover_vllm_lab import VllmHandoverLab
from tests.engines.proof_lab import count_tries_until_open, describe_engine
from tests.support.demo_node import kvtierctl
from tests.support.environments import hub_model
from tests.support.nodes import merge
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]

WITH_L1 = {"args": {"enable-prefix-caching": True, "enable-prompt-tokens-details": True}}
UNMENDED_BALANCE = {
    "args": {"additional-config": {"enable_balance_scheduling": True}, "max-num-seqs": 2},
    "env": {"LAB_LOADS_AFTER_PASS": "1"},
}


def is_right(engine, reference, tokens):
    answer = engine.ask(tokens)
    return reference.agrees(engine.model, tokens, answer.tokens, answer.logprobs)


@contextlib.contextmanager
def asking_from_the_start(engine, prompts, clients=1, may_restart=False, **fields):
    """Yields the list of each prompt with its answer. Unless it ``may_restart``, the engine may refuse only at first."""
    answers, late_errors, has_ended = [], [], threading.Event()

    def keep_asking():
        while not has_ended.wait(0.02):
            for tokens in prompts:
                has_served = bool(answers)
                try:
                    answers.append((tokens, engine.ask(tokens, **fields)))
                except RequestError as error:
                    late_errors.extend([error] * has_served)

    threads = [threading.Thread(target=keep_asking) for _ in range(clients)]
    for thread in threads:
        thread.start()
    try:
        yield answers
    finally:
        has_ended.set()
        for thread in threads:
            thread.join()
    assert may_restart or not late_errors


def test_loads_after_the_forward_pass_are_found_before_a_client_meets_them(reference):
    """Without L1, each repeated prompt of the client would come from the pool, to which the other engine saves it."""
    wanted = [Wanted("balance", "bulk", settings=UNMENDED_BALANCE), Wanted("healthy", "bulk")]
    prompts = [prompt(number) for number in range(4)]
    with StartingLab(wanted) as lab:
        suspect = lab["balance"]
        with asking_from_the_start(suspect, prompts, clients=4) as answers:
            lab["healthy"].wait_for_proof("right")
            for tokens in prompts:
                ask_right(lab["healthy"], reference, tokens)
            suspect.wait_for_proof("wrong")
            served = len(answers)
            wait_until(lambda: len(answers) > served + 8, 60, "the client is served on")

        assert served, "it has served during the proof"
        assert {answer.pool_tokens for _, answer in answers} == {0}
        assert all(reference.agrees(suspect.model, t, a.tokens, a.logprobs) for t, a in answers)
        (problem,) = lab.node.status().problems
        print(problem)
        assert problem.startswith("kvtier-engine-balance serves without the pool: L3 gives wrong answers")
        assert "NOT PROVED" in kvtierctl(lab.node, "verify", "balance", "--settle", "0", code=1)

        kvtierctl(lab.node, "l3", "attach", "balance")
        assert not all(is_right(suspect, reference, tokens) for tokens in prompts), "the control"


def test_wrong_recurrent_states_are_found_and_cost_the_connector(reference):
    """The engine's own chunks are longer than any prompt of the proof. Each of the client's prompts has three."""
    unmended = {"args": {"max-num-batched-tokens": 1200}, "env": {"LAB_CHUNKS_END_ANYWHERE": "1"}}
    wanted = [Wanted("qwen", "async", kind="recurrent", settings=merge(WITH_L1, unmended))]
    tokens = prompt("several chunks", blocks=19)
    with StartingLab(wanted) as lab:
        engine = lab["qwen"]
        with asking_from_the_start(engine, [tokens], may_restart=True) as answers:
            engine.wait_for_proof("wrong")
        assert answers, "it has served during the proof"
        wait_until(lambda: "serves without the pool" in str(lab.node.status().problems), READY_SECONDS)
        engine.wait_for_proof("wrong")
        (problem,) = lab.node.status().problems
        print(problem)
        assert "the engine's own cache gives wrong answers" in problem
        assert [is_right(engine, reference, tokens) for _ in range(2)] == [True, True]
        looked_up = set(map(int, re.findall(r"Total tokens (\d+), kvpool hit", engine.log())))
        assert (bool(looked_up), len(tokens) in looked_up) == (True, False), "only probes have hit the pool"
        assert "tier.purged" not in {event.kind for event in lab.node.client.events()}, (
            "no client had the pool"
        )

        kvtierctl(lab.node, "l3", "attach", "qwen")
        wait_until(lambda: engine.unit.restarts == 2 and engine.unit.state == "ready", READY_SECONDS)
        assert [is_right(engine, reference, tokens) for _ in range(2)] == [True, False], "the control"


def test_a_busy_engine_is_proved_ahead_of_its_queue_and_gets_no_pool_before(reference):
    """One seat, for which eight clients wait. While nothing can be saved, no proof can be made."""
    lab = StartingLab(
        [Wanted("busy", "async", settings={"args": {"max-num-seqs": 1, "max-model-len": 1024}})]
    )
    engine = lab["busy"]
    (engine.hooks / "lose-saves").touch()
    prompts = [prompt("busy", blocks=2)]
    with lab, contextlib.ExitStack() as load:
        answers = load.enter_context(asking_from_the_start(engine, prompts, clients=8))
        engine.wait_for_proof("undecided")
        (problem,) = (text for text in lab.node.status().problems if "until its hits are proved" in text)
        assert "L3 gave back 0 of" in problem
        assert "kvtierctl l3 attach engine-busy" in problem

        (engine.hooks / "lose-saves").unlink()
        wait_until(
            lambda: engine.unit.hit_proof.verdict == "right" or any(a.pool_tokens for _, a in answers),
            600,
            lab.node.describe,
            POLL_SECONDS,
        )
        assert engine.unit.hit_proof.verdict == "right"
        wait_until(lambda: answers[-1][1].pool_tokens, 60, "a client's hit")
        assert not lab.node.status().problems

        load.close()
        key = lab.node.client.probe_key("busy").key
        assert count_overtaken(engine, cache_salt=f"kvtierd-compute-1-{key}") >= 2
        assert count_overtaken(engine) <= 1, "the control"


def count_overtaken(engine, **fields):
    """Queues six long requests for the one seat, and returns how many a short one with these fields ends before."""
    with ThreadPoolExecutor(6) as clients:
        queued = [clients.submit(engine.ask, prompt(number, blocks=0), max_tokens=100) for number in range(6)]
        wait_until(lambda: any(each.done() for each in queued), 60, "the first has its answer", 0.01)
        engine.ask(prompt("late", blocks=0), **fields)
        return sum(not each.done() for each in queued)


def test_an_engine_whose_layers_share_memory_is_restarted_without_the_pool(reference):
    """Its running requests depend on the pool, so closing that would not do."""
    sharing = {
        "args": {"kv-transfer": {"layerwise_num_shared_buffers": 1, "layerwise_independent_layers": []}}
    }
    wanted = [Wanted("shared", "layer", settings=sharing)]
    with ConnectorLab(wanted, {"policy": {"prove_every": "10s"}}) as lab:
        engine = lab["shared"]
        assert engine.unit.hit_proof.verdict == "right", engine.unit.hit_proof
        proved_at = engine.unit.hit_proof.at
        while engine.unit.hit_proof.at == proved_at:
            engine.ask(prompt(1))  # a repetition fails no client
        tokens = stored_prompt(engine, reference)
        spoil_pool(lab)
        assert not is_right(engine, reference, tokens), "the control"

        def has_lost_pool():
            is_said = "serves without the pool" in str(lab.node.status().problems)
            return is_said and engine.unit.state == "ready"

        wait_until(has_lost_pool, 240, lab.node.describe, POLL_SECONDS)
        assert ask_right(engine, reference, tokens).pool_tokens == 0


def test_a_wrong_sglang_is_restarted_without_the_pool(reference):
    lab = StartingLab([Wanted("sglang", "sglang")])
    engine = lab["sglang"]
    (engine.hooks / "skip-loads").touch()
    with lab:
        wait_until(
            lambda: "serves without the pool" in str(lab.node.status().problems),
            READY_SECONDS,
            lab.node.describe,
        )
        engine.wait_for_proof("wrong")
        tokens = prompt(uuid.uuid4().hex)
        assert [ask_right(engine, reference, tokens).pool_tokens for _ in range(2)] == [0, 0]


def spoil_pool(lab):
    """Turns the sign of every value of four bytes in the emulated pool's memory."""
    files = [file for file in shm_dir_for(lab.node.root).resolve().rglob("*") if file.is_file()]
    spoilt_bytes = 0
    for file in (file for file in files if file.stat().st_size >= 2**28):
        with file.open("r+b") as stream:
            end = 0
            while True:
                try:
                    start = os.lseek(stream.fileno(), end, os.SEEK_DATA)
                except OSError:
                    break
                end = min(os.lseek(stream.fileno(), start, os.SEEK_HOLE), start + 2**26)
                values = np.memmap(stream, np.float32, "r+", start, ((end - start) // 4,))
                values *= -1
                spoilt_bytes += end - start
    assert spoilt_bytes


def test_bytes_that_are_spoilt_later_are_found_and_healed(reference):
    with ConnectorLab([Wanted("one", "async")], {"policy": {"prove_every": "10s"}}) as lab:
        engine = lab["one"]
        tokens = stored_prompt(engine, reference)
        proved_at = engine.unit.hit_proof.at
        wait_until(lambda: engine.unit.hit_proof.at > proved_at, 60, "a repetition", 0.1)

        spoil_pool(lab)
        assert not is_right(engine, reference, tokens), "the control"

        def event_kinds():
            return [event.kind for event in lab.node.client.events()]

        wait_until(lambda: "tier.healed" in event_kinds(), READY_SECONDS, lab.node.describe, POLL_SECONDS)
        assert "engine.wrong-hits" in event_kinds()
        assert is_right(engine, reference, tokens)

        kvtierctl(
            lab.node, "restart", "--now", "one"
        )  # the healing only flushes it, which lifts no conviction
        engine.wait_for_proof("right")
        assert is_right(engine, reference, tokens)


def test_blocks_of_another_host_that_differ_are_a_problem_and_cost_nothing():
    """Both engines claim the same weights."""
    claim = {"weights_id": "same"}
    wanted = [
        Wanted("e", "async", settings=merge(claim, {"args": {"served-model-name": "m"}})),
        Wanted(
            "f",
            "async",
            "b",
            "other/tiny",
            seed=1,
            settings=merge(claim, {"args": {"served-model-name": "m"}}),
        ),
    ]
    with StartingLab(wanted, {"policy": {"prove_every": "5s"}}) as lab:

        def find_problems():
            return [text for text in lab.node.status().problems if "answers differently" in text]

        (problem,) = wait_until(find_problems, READY_SECONDS, lab.cluster.told, POLL_SECONDS)
        assert problem.startswith(
            "kvtier-engine-e on a answers differently from blocks that kvtier-engine-f on b"
        )
        assert [engine.unit.hit_proof.verdict for engine in lab.engines.values()] == ["right", "right"]


def assert_keeps_pool(engine, starts):
    """Proves it as after so many starts, without noise and with it."""
    assert engine.unit.hit_proof.verdict == "right", engine.unit.hit_proof
    for is_noisy in (False, True):
        title = f"{engine.name}{', with noise' * is_noisy}"
        tries = count_tries_until_open(describe_engine(engine, is_noisy=is_noisy), title, starts)
        print(f"{title}: starts by the proofs that they took: {dict(tries)}")
        assert not tries[0]
        assert tries[1] >= 0.8 * starts


@pytest.fixture(scope="class")
def healthy_lab():
    pretrained = {
        "model": hub_model(HUB_MODEL),
        "args": {"dtype": "bfloat16", "max-model-len": 2048},
        "env": {"LAB_MULTIPLIES_IN_FLOAT32": "1"},
    }
    wanted = [
        Wanted("async", "async", settings=WITH_L1),
        Wanted("layer", "layer", settings=WITH_L1),
        Wanted("two-ranks", "v023", ranks=2, settings=WITH_L1),
        Wanted("pretrained", "bulk", settings=merge(WITH_L1, pretrained)),
    ]
    with ConnectorLab(wanted) as started:
        yield started


class TestHealthyEngines:
    @pytest.mark.parametrize(
        ("name", "proofs"), [("async", 17), ("layer", 12), ("two-ranks", 10), ("pretrained", 1)]
    )
    def test_none_loses_the_pool_under_load(self, healthy_lab, name, proofs):
        engine = healthy_lab[name]
        with Load({name: [engine] * 3}, clients=2) as load:
            assert_keeps_pool(engine, proofs)
        assert [request.error for request in load.requests if request.error] == []

    def test_verify_empties_nothing_and_needs_no_leave(self, healthy_lab):
        engine, tokens = healthy_lab["async"], prompt(uuid.uuid4().hex)
        (engine.hooks / "lose-saves").touch()  # so that only L1 has this prompt
        engine.ask(tokens)
        engine.wait_for_sample()
        (engine.hooks / "lose-saves").unlink()

        printed = kvtierctl(healthy_lab.node, "verify", "async", "--settle", "0")

        print(printed)
        assert "past L1: from L3" in printed
        assert engine.ask(tokens).pool_tokens, "vLLM counts the hits of L1 in the same field"


def test_prefill_and_decode_keep_the_pool_under_load():
    with VllmHandoverLab() as lab:
        assert lab["decode"].unit.hit_proof.verdict in {"right", "not-needed"}
        with Load({"gateway": [lab.gateways["a"]] * 3}, clients=2) as load:
            assert_keeps_pool(lab["prefill"], 10)
        assert [request.error for request in load.requests if request.error] == []
