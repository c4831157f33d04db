"""Upstream's recipes under the real daemon: recurrent layers, drafts, windows and layer-wise loads, beside a plain model.

Each token of each answer is compared with what transformers computes without any cache.
"""

import concurrent.futures
import json
import re
import uuid

import pytest

from tests.engines.connector_lab import BLOCK_TOKENS, ConnectorLab, Wanted, prompt
from tests.engines.guard_faults import Subject
from tests.engines.guard_kinds import COMMON, DRAFTS, running_kinds
from tests.support.environments import NEWEST_ASCEND
from tests.support.nodes import merge

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]

COMMON_KINDS = ("default", "recurrent", "recurrent-mtp", "recurrent-layer", "eagle", "hybrid", "layer")
KINDS = {
    "0.30": (*COMMON_KINDS, "layer-shared"),  # later versions allow that only for prefill engines
    NEWEST_ASCEND: (*COMMON_KINDS, "layer-leased"),
}
CHUNK_TOKENS = 600  # no multiple of a block, as when requests share a step
SETTINGS = {
    "args": {"max-model-len": 2048, "max-num-batched-tokens": CHUNK_TOKENS, "num-gpu-blocks-override": 100}
}
LONG_BLOCKS = 13  # three chunks
ANSWER_TOKENS = 12
TURN_TOKENS = 170
DIALOGUE_BLOCKS = (0, 4, 5, 6, 8, 9, 10, 12)  # a plain model's hits: all whole blocks of the turn before


class Client:
    """Asks one engine, and keeps what is wrong in its answers."""

    def __init__(self, engine, reference):
        self.engine = engine
        self.wrong = []
        self.subject = Subject(engine)
        self._reference = reference

    def ask(self, tokens, source="L1", answer_tokens=ANSWER_TOKENS):
        return self.judge(tokens, self.engine.ask(tokens, max_tokens=answer_tokens), source)

    def judge(self, tokens, answer, source):
        if not self._reference.agrees(self.engine.model, tokens, answer.tokens, answer.logprobs):
            self.wrong.append(f"{len(tokens)} tokens, {answer.pool_tokens} from {source}")
        return answer

    def ask_pool(self, tokens):
        self.subject.empty_l1()
        return self.ask(tokens, "the pool")

    def hits_like_plain_model(self, blocks, plain_blocks):
        return plain_blocks - self.subject.unhit_blocks <= blocks <= plain_blocks

    def hold_dialogue(self, ask):
        """Returns the cached blocks of each turn."""
        tokens, blocks = prompt(uuid.uuid4().hex), []
        for _ in DIALOGUE_BLOCKS:
            answer = ask(tokens)
            blocks.append(answer.pool_tokens // BLOCK_TOKENS)
            tokens = [*tokens, *answer.tokens, *prompt(uuid.uuid4().hex)[: TURN_TOKENS - ANSWER_TOKENS]]
        return blocks


def pytest_generate_tests(metafunc):
    if "engine" in metafunc.fixturenames:
        # pytest groups tests by equal parameters. With the kind alone, it would change the lab for each kind.
        engines = [
            pytest.param(version, (version, kind), id=f"{version}-{kind}")
            for version, kinds in KINDS.items()
            for kind in kinds
        ]
        metafunc.parametrize(("lab", "engine"), engines, indirect=True, scope="module")


@pytest.fixture(scope="module")
def lab(request):
    with running_kinds(request.param, KINDS[request.param], guarded=True, settings=SETTINGS) as started:
        yield started


@pytest.fixture(scope="module")
def engine(request, lab):
    _version, kind = request.param
    return lab[kind]


@pytest.fixture
def client(engine, reference):
    asking = Client(engine, reference)
    yield asking
    assert (asking.engine.unit.restarts, asking.engine.failed_loads()) == (0, 0)


def test_the_proof_and_verify_pass(lab, client):
    proof = client.engine.unit.hit_proof
    assert proof.verdict == "right", proof

    verified = lab.node.kvtierctl("verify", client.engine.name, "--yes", "--json")

    assert json.loads(verified.stdout)["ok"], verified.stdout


def test_a_prompt_of_several_chunks_and_its_beginnings_are_right_from_l1_and_from_the_pool(client):
    tokens = prompt(uuid.uuid4().hex, LONG_BLOCKS)
    assert client.ask(tokens).pool_tokens == 0
    assert client.ask(tokens).pool_tokens >= (LONG_BLOCKS - 1) * BLOCK_TOKENS
    loads = client.engine.count_loads()

    # Some end with a block, so that the hit has all their tokens.
    beginnings = [tokens[: blocks * BLOCK_TOKENS + blocks % 2] for blocks in range(3, LONG_BLOCKS + 1)]
    hits = [client.ask_pool(each).pool_tokens for each in (tokens, *beginnings)]

    assert client.wrong == []
    assert client.hits_like_plain_model(hits[0] / BLOCK_TOKENS, LONG_BLOCKS), hits
    assert client.engine.count_loads() - loads >= sum(hits) // BLOCK_TOKENS


def test_a_dialogue_grows_in_the_pool_as_with_a_plain_model(client):
    loads = client.engine.count_loads()

    blocks = client.hold_dialogue(client.ask_pool)

    assert client.wrong == []
    assert all(map(client.hits_like_plain_model, blocks, DIALOGUE_BLOCKS, strict=False)), blocks
    assert client.engine.count_loads() - loads >= sum(blocks)


def test_a_dialogue_grows_while_l1_keeps_it(client):
    blocks = client.hold_dialogue(client.ask)

    assert client.wrong == []
    assert blocks[-1] >= 11


def test_decoded_tokens_are_those_of_a_prefill_also_across_the_end_of_a_block(client):
    tokens = prompt(uuid.uuid4().hex, 2)[: 2 * BLOCK_TOKENS - 5]
    decoded = client.ask(tokens, answer_tokens=64)

    for place in range(1, ANSWER_TOKENS):
        longer = [*tokens, *decoded.tokens[:place]]
        prefilled = client.engine.ask(longer, max_tokens=1, cache_salt=uuid.uuid4().hex)
        assert prefilled.tokens[0] == decoded.tokens[place]
        assert prefilled.logprobs[0] == pytest.approx(decoded.logprobs[place], abs=0.001)
    client.ask([*tokens, *decoded.tokens])  # its hit has blocks that were decoded
    assert client.wrong == []


def ask_twice_in_shared_steps(client):
    """Returns the hits. Each prompt is cut where the others leave off, and their answers end in different steps."""
    prompts = [prompt(uuid.uuid4().hex, 3)[: 250 + 17 * number] for number in range(8)]

    def ask_at_once():
        with concurrent.futures.ThreadPoolExecutor(len(prompts)) as threads:
            asked = [
                threads.submit(client.engine.ask, tokens, max_tokens=8 + 3 * number)
                for number, tokens in enumerate(prompts)
            ]
        return [
            client.judge(tokens, each.result(), "the pool")
            for tokens, each in zip(prompts, asked, strict=True)
        ]

    ask_at_once()
    client.subject.empty_l1()
    return ask_at_once()


def test_short_prompts_that_share_their_steps_are_right_and_so_are_their_hits(client):
    hits = ask_twice_in_shared_steps(client)

    assert client.wrong == []
    assert all(answer.pool_tokens for answer in hits[1:])


def test_the_engine_does_what_its_kind_says(engine):
    assert ("Layerwise KV cache reuse merged" in engine.log()) == engine.name.endswith("shared")
    assert ("leases are acquired by the scheduler" in engine.log()) == engine.name.endswith("leased")
    if engine.name.endswith(DRAFTS):
        # In short answers: 0.35 runs the kernels of MTP in Triton's interpreter, at a few tokens a second.
        for number in range(8):
            engine.ask(prompt(f"drafts {number}", 1), max_tokens=25)
        metrics = engine.request("GET", "/metrics").decode()
        drafted, accepted = (
            float(re.search(rf"^vllm:spec_decode_num_{what}_tokens_total\S* (\S+)", metrics, re.MULTILINE)[1])
            for what in ("draft", "accepted")
        )
        assert 0 < accepted < drafted


def test_without_each_mend_recurrent_layers_answer_wrongly_and_mended_engines_load_none_of_that(reference):
    """The control. "earlier" stands for an engine that still runs with the guard of 0.7.0."""

    def want(name, *variables):
        settings = merge(merge(COMMON, SETTINGS), {"env": dict.fromkeys(variables, "1")})
        return Wanted(name, "async", kind="recurrent", settings=settings)

    wanted = [
        want("earlier", "LAB_CHUNKS_END_ANYWHERE", "LAB_HITS_END_ANYWHERE", "LAB_EARLIER_KEYS"),
        want("whole-hits", "LAB_HITS_END_ANYWHERE"),
    ]
    tokens = prompt("control", LONG_BLOCKS)
    with ConnectorLab(wanted, {"policy": {"prove_hits": False}}) as control:
        earlier, whole_hits = (Client(engine, reference) for engine in control.engines.values())
        earlier.ask(tokens)
        assert earlier.wrong == []
        earlier.ask(tokens)
        earlier.ask_pool(tokens)
        assert [each.rpartition("from ")[2] for each in earlier.wrong] == ["L1", "the pool"]

        assert whole_hits.ask_pool(tokens).pool_tokens == 0
        assert whole_hits.ask_pool(tokens).pool_tokens == LONG_BLOCKS * BLOCK_TOKENS
        assert whole_hits.wrong == []
        whole_hits.ask_pool(tokens[: LONG_BLOCKS * BLOCK_TOKENS])
        assert len(whole_hits.wrong) == 1


def test_without_the_guard_a_new_hit_spoils_running_requests_whose_layers_share_memory(reference):
    """The control of the test of shared steps."""
    with running_kinds("0.30", ["layer-shared"], guarded=False, settings=SETTINGS) as lab:
        client = Client(lab["layer-shared"], reference)
        for _ in range(3):  # the first request must be a step ahead of the others
            ask_twice_in_shared_steps(client)
        assert client.wrong
