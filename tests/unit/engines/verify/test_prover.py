"""Whole proofs of a simulated engine with a guard, often enough to count their verdicts."""

import asyncio
import collections
import dataclasses
import json
import random
import zlib
from types import SimpleNamespace

import pytest

from kvtierd.engines.client import EngineRefusedError
from kvtierd.engines.verify import asking, prover
from kvtierd.engines.verify.engine_under_test import EngineUnderTest
from kvtierd.errors import UnitError
from kvtierd.plan.engine import TierTokens
from kvtierd.plan.model import EngineTalk, KeyPlan, UnitSpec
from tests.support.virtual_time import run_virtually

pytestmark = pytest.mark.slow

BLOCK = 128
SLEEP = asyncio.sleep
QUOTE = 20  # characters
DRIVER = SimpleNamespace(tokens=lambda body: TierTokens(**json.loads(body)["usage"]), generated=lambda _: "")


def draw(*causes):
    """Returns five numbers from -1 to 1 that follow from their causes."""
    dice = random.Random(zlib.crc32(repr(causes).encode()))
    return [dice.uniform(-1, 1) for _ in range(5)]


@dataclasses.dataclass
class Engine:
    """A character is a token. Like a trained model, it depends much on the block that the prompt's end quotes.

    Attributes:
        rounding: What the chunks of a prompt, and of its cached blocks, change.
        noise: What each answer has at random. With ``noisy_share``, only that many have it.
        drift_requests: After so many requests another load begins, which rounds otherwise but steadily.
        spoilt_share: Of the loads, which are wrong as a whole.
        spoilt_block: Is wrong in each load.
        bias: Each load changes its answer so slightly, as one wrong layer does.
        spoils_cut_prompts: It caches a wrong state after a chunk that ends within a block.
        kept_back: The blocks that L1 does not give, as with drafts.
        answer_seconds: What each completion takes.
    """

    rounding: float = 0.0
    noise: float = 0.0
    noisy_share: float = 1.0
    drift_requests: int = 10**9
    spoilt_share: float = 0.0
    spoilt_block: int | None = None
    bias: float = 0.0
    spoils_cut_prompts: bool = False
    decodes_wrongly: bool = False
    has_l1: bool = True
    kept_back: int = 0
    pool_unit: int = BLOCK
    limit: int = 10**6
    answer_seconds: float = 0.0
    seed: int = 0

    def __post_init__(self):
        self.dice = random.Random(self.seed)
        self.l1, self.pool = {}, {}  # by a prefix: the chunks that computed it, and whether it is wrong
        self.routes = collections.Counter()
        self.computed_tokens = 0

    def complete(self, body):
        prompt = body["prompt"] if isinstance(body["prompt"], str) else "".join(map(chr, body["prompt"]))
        if len(prompt) + body["max_tokens"] > self.limit:
            raise EngineRefusedError("too long", status=400)
        _, route, nonce, _ = body["salt"].split("-")
        self.routes[route] += 1
        chunk = int(nonce.partition(".")[2] or 10**9)
        is_load = route in {"pool", "continue"}
        cache = self.pool if is_load else self.l1 if route == "l1" and self.has_l1 else {}
        unit = self.pool_unit if is_load else BLOCK
        hit = max((end for end in range(unit, len(prompt), unit) if prompt[:end] in cache), default=0)
        hit = hit if is_load else max(0, hit - self.kept_back * BLOCK)
        ends = list(range(hit + chunk, len(prompt), chunk))
        chunks, is_wrong = cache[prompt[:hit]] if hit else (tuple(ends[:1]), False)
        self.computed_tokens += len(prompt) - hit
        spoils = self.spoils_cut_prompts and any(end % BLOCK for end in ends)
        for end in range(BLOCK, len(prompt) + 1, BLOCK):
            for each in (self.l1, self.pool) if route in {"l1", "continue"} else (self.l1,):
                each.setdefault(prompt[:end], (chunks, is_wrong or spoils))

        is_quoted_block_spoilt = prompt.find(prompt[-QUOTE:]) // BLOCK == self.spoilt_block
        if is_load and hit:
            is_wrong |= is_quoted_block_spoilt or self.dice.random() < self.spoilt_share
        shape = (chunks, max([hit, *ends]), self.routes.total() // self.drift_requests)
        noise = self.noise if self.dice.random() < self.noisy_share else 0.0
        bias = self.bias if is_load and hit else 0.0
        places = []
        for place in range(body["max_tokens"]):
            text = prompt + "x" * place
            causes = (text, is_wrong or (self.decodes_wrongly and place > 0))
            values = zip(draw(*causes), draw(text, shape), draw(text), strict=True)
            logprobs = [
                -5 + 4 * own + self.rounding * rounded + bias * biased + self.dice.uniform(-noise, noise)
                for own, rounded, biased in values
            ]
            places.append(dict(zip("abcde", logprobs, strict=True)))
        choice = {
            "logprobs": {"tokens": ["x"] * len(places), "top_logprobs": places},
            "prompt_token_ids": list(map(ord, prompt)) if body.get("return_token_ids") else None,
            "token_ids": [ord("x")] * len(places),
        }
        usage = {"prompt": len(prompt), "l1": 0 if is_load else hit, "l3": hit if is_load else 0}
        return {"choices": [choice], "usage": usage}


def describe(engine, block_tokens=BLOCK, needs_pool=False):
    class Simulated(EngineUnderTest):
        async def send_request(self, call, timeout_seconds, **_):
            if call.body and engine.answer_seconds:
                await SLEEP(min(engine.answer_seconds, timeout_seconds))
                if engine.answer_seconds > timeout_seconds:
                    raise UnitError(f"no answer within {timeout_seconds:g} s")
            models = {"data": [{"id": "m", "max_model_len": engine.limit}]}
            return json.dumps(engine.complete(call.body) if call.body else models).encode()

    talk, keys = EngineTalk(base_url="http://127.0.0.1:1"), KeyPlan(needs_pool=needs_pool)
    spec = UnitSpec(id="e", kind="engine", name="e", argv=(), uses_pool=True, talk=talk, kv_keys=keys)
    return Simulated(spec, DRIVER, None, probe_key="k", probe_field="salt", block_tokens=block_tokens)


@pytest.fixture(autouse=True)
def _no_waits_threads_or_chance(monkeypatch):
    async def call_at_once(_asker, method, argument):
        return method(argument)

    monkeypatch.setattr(asyncio, "sleep", lambda _: SLEEP(0))
    monkeypatch.setattr(asking.Asker, "_call_driver", call_at_once)
    monkeypatch.setattr(prover.secrets, "randbits", random.Random(1).getrandbits)


async def prove(engine, **traits):
    return await prover.prove_new_blocks(describe(engine, **traits), 0)


async def count_verdicts(proofs, **traits):
    findings = [await prove(Engine(**traits, seed=seed)) for seed in range(proofs)]
    return collections.Counter("noisy" if each.is_too_noisy else each.verdict.value for each in findings)


@pytest.mark.parametrize(
    "traits",
    [
        {},
        {"rounding": 0.15},
        {"rounding": 0.15, "kept_back": 1},
        {"rounding": 0.15, "has_l1": False},
        {"rounding": 0.15, "noise": 0.3},
        {"rounding": 0.15, "drift_requests": 23},
        {"noise": 0.15, "noisy_share": 0.1},
    ],
    ids=str,
)
async def test_a_healthy_engine_is_right(traits):
    assert await count_verdicts(8, **traits) == {"right": 8}


async def test_rare_noise_convicts_nobody():
    verdicts = await count_verdicts(20, noise=0.3, noisy_share=0.02)
    assert (verdicts["wrong"], verdicts["right"] >= 18) == (0, True), verdicts


async def test_much_noise_decides_nothing():
    assert await count_verdicts(3, noise=3.0) == {"noisy": 3}


@pytest.mark.parametrize("has_l1", [True, False])
@pytest.mark.parametrize("noise", [0.0, 0.3])
async def test_a_pool_that_spoils_a_quarter_of_its_loads_is_convicted(noise, has_l1):
    assert (await count_verdicts(10, spoilt_share=0.25, noise=noise, has_l1=has_l1))["wrong"] >= 9


@pytest.mark.parametrize("block", range(5))
async def test_one_wrong_block_at_any_place_is_convicted_in_spite_of_noise(block):
    assert await count_verdicts(2, spoilt_block=block, noise=0.3) == {"wrong": 2}


@pytest.mark.parametrize("traits", [{"rounding": 0.15}, {"rounding": 0.001, "has_l1": False}], ids=str)
async def test_without_noise_a_slight_fault_is_convicted(traits):
    assert await count_verdicts(2, bias=0.05, **traits) == {"wrong": 2}


async def test_a_fault_of_prompts_in_several_chunks_is_blamed_on_l1():
    finding = await prove(Engine(spoils_cut_prompts=True))
    assert (finding.verdict, finding.is_l1_wrong) == ("wrong", True)
    assert (await prove(Engine(spoils_cut_prompts=True), block_tokens=0)).verdict == "right", "the control"


async def test_wrong_tokens_after_the_first_are_found_where_each_step_loads():
    finding = await prove(Engine(decodes_wrongly=True), needs_pool=True)
    assert (finding.verdict, finding.is_l1_wrong) == ("wrong", True)
    assert (await prove(Engine(rounding=0.15), needs_pool=True)).verdict == "right"


async def test_a_proof_is_cheap_and_continues_a_hit():
    engine = Engine(rounding=0.15)
    await prove(engine)
    assert (engine.routes["pool"], engine.routes["continue"]) == (15, 1)
    assert engine.routes.total() < 45
    assert engine.computed_tokens < 10_000


async def test_after_a_hit_that_was_off_it_takes_four_times_as_many():
    engine = Engine()
    assert (await prover.prove_new_blocks(describe(engine), 0, had_off_hits=True)).verdict == "right"
    assert engine.routes["pool"] + engine.routes["continue"] == 64


async def test_the_pools_unit_of_hits_is_found_by_trying():
    finding = await prove(Engine(pool_unit=32 * BLOCK))
    assert (finding.verdict, finding.saved[1]) == ("right", 6000)


@pytest.mark.parametrize("limit", [300, 760, 900])
async def test_a_step_that_the_engines_limit_forbids_is_left_out(limit):
    engine = Engine(limit=limit)
    assert ((await prove(engine)).verdict, engine.routes["continue"]) == ("right", 0)


def test_a_slow_engine_is_proved_as_long_as_it_answers():
    engine = Engine(rounding=0.15, noise=0.3, answer_seconds=120)
    finding = run_virtually(prove(engine))
    assert finding.verdict == "right"
    assert engine.routes.total() * engine.answer_seconds > 3600


def test_a_probe_without_an_answer_ends_the_proof():
    finding = run_virtually(prove(Engine(answer_seconds=601)))
    assert (finding.verdict, finding.is_cut_short) == ("undecided", True)
    assert finding.detail == "no answer within 600 s"


async def test_a_pool_that_gives_no_hit_proves_nothing():
    finding = await prove(Engine(pool_unit=10**6, limit=4000))
    assert (finding.verdict, finding.is_too_noisy) == ("undecided", False)
    assert finding.detail.startswith("L3 gave back 0 of")


@pytest.mark.parametrize("block", [None, 0, 3])
async def test_a_repetition_finds_a_stored_block_that_has_gone_wrong(block):
    engine = Engine(rounding=0.15)
    saved = (await prove(engine)).saved
    engine.spoilt_block = block
    finding = await prover.prove_stored_and_new_blocks(describe(engine), saved, 1, had_off_hits=False)
    if block is None:
        assert (finding.verdict, finding.saved) == ("right", saved)
    else:
        assert (finding.verdict, "saved earlier" in finding.detail) == ("wrong", True)
