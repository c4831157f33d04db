"""The proof of hits in real engines: it finds wrong hits by itself, and takes the pool from no healthy engine."""

import asyncio
import collections
import dataclasses
import json
import os
import random
import threading
import uuid

import numpy as np
import pytest

from kvtierd.cli.workload.demo import HUB_MODEL
from kvtierd.emulator.memory import shm_dir_for
from kvtierd.engines.verify.engine_under_test import EngineUnderTest, describe_unit
from kvtierd.engines.verify.prover import prove_new_blocks
from kvtierd.plugins import load_plugins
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
from tests.support.demo_node import kvtierctl
from tests.support.environments import hub_model
from tests.support.nodes import merge
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]

WITH_L1 = {"args": {"enable-prefix-caching": True, "enable-prompt-tokens-details": True}}
UNMENDED_BALANCE = {
    "args": {"additional-config": {"enable_balance_scheduling": True}},
    "env": {"LAB_LOADS_AFTER_PASS": "1"},
}
NOISE = 0.3


def is_right(engine, reference, tokens):
    answer = engine.ask(tokens)
    return reference.agrees(engine.model, tokens, answer.tokens, answer.logprobs)


def test_loads_after_the_forward_pass_are_found_before_a_client_meets_them(reference):
    """Without L1, each repeated prompt of the client would come from the pool, to which the other engine saves it."""
    wanted = [Wanted("balance", "bulk", settings=UNMENDED_BALANCE), Wanted("healthy", "bulk")]
    prompts = [prompt(number) for number in range(4)]
    with StartingLab(wanted) as lab:
        suspect, answers, has_ended = lab["balance"], [], threading.Event()

        def keep_asking():
            while not has_ended.wait(0.02):
                for tokens in prompts:
                    try:
                        answers.append((tokens, suspect.ask(tokens)))
                    except RequestError:
                        assert not answers, "it has served before"

        client = threading.Thread(target=keep_asking)
        client.start()
        try:
            lab["healthy"].wait_for_proof("right")
            for tokens in prompts:
                ask_right(lab["healthy"], reference, tokens)
            suspect.wait_for_proof("wrong")
            served = len(answers)
            wait_until(lambda: len(answers) > served + 8, 60, "the client is served on")
        finally:
            has_ended.set()
            client.join()

        assert served, "it has served during the proof"
        assert {answer.pool_tokens for _, answer in answers} == {0}
        assert all(reference.agrees(suspect.model, t, a.tokens, a.logprobs) for t, a in answers)
        (problem,) = lab.node.status().problems
        print(problem)
        assert problem.startswith("kvtier-engine-balance serves without the pool: L3 gives wrong answers")
        assert "NOT PROVED" in kvtierctl(lab.node, "verify", "balance", "--settle", "0", code=1)

        kvtierctl(lab.node, "l3", "attach", "balance")
        assert not all(is_right(suspect, reference, tokens) for tokens in prompts), "the control"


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
        engine.fields["max_tokens"] = 1  # on the CPU, its later tokens are off even without the guard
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


@dataclasses.dataclass(frozen=True, slots=True)
class NoisyEngine(EngineUnderTest):
    """Adds noise to each log-probability, as an NPU might."""

    async def send_request(self, call, **options):
        answer = json.loads(await EngineUnderTest.send_request(self, call, **options))
        for choice in answer.get("choices", ()):
            for candidates in (choice["logprobs"] or {}).get("top_logprobs", ()):
                candidates |= {
                    token: value + random.uniform(-NOISE, NOISE) for token, value in candidates.items()
                }
        return json.dumps(answer).encode()


def count_verdicts(engine, proofs):
    """Makes so many proofs as the daemon does, without noise and with it."""
    probes = engine.node.client.probe_key(engine.name)
    subject = describe_unit(engine.planned, load_plugins().driver("vllm-ascend"))
    subject = dataclasses.replace(subject, probe_key=probes.key, probe_field=probes.field)
    noisy = NoisyEngine(*(getattr(subject, field.name) for field in dataclasses.fields(subject)))
    counts = {}
    for name, each in (("exact", subject), ("noisy", noisy)):
        findings = [asyncio.run(prove_new_blocks(each, number)) for number in range(proofs)]
        counts[name] = collections.Counter(finding.verdict.value for finding in findings)
        print(f"{engine.name}, {name}: {dict(counts[name])}; the last: {findings[-1].detail}")
    return counts


def assert_keeps_pool(engine, proofs):
    assert engine.unit.hit_proof.verdict == "right", engine.unit.hit_proof
    counts = count_verdicts(engine, proofs)
    assert counts["exact"]["wrong"] == counts["noisy"]["wrong"] == 0
    assert counts["exact"]["right"] > 0.8 * proofs


@pytest.fixture(scope="class")
def healthy_lab():
    pretrained = {"model": hub_model(HUB_MODEL), "args": {"dtype": "bfloat16", "max-model-len": 2048}}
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
        ("name", "proofs"), [("async", 60), ("layer", 40), ("two-ranks", 40), ("pretrained", 20)]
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
            assert_keeps_pool(lab["prefill"], 40)
        assert [request.error for request in load.requests if request.error] == []
