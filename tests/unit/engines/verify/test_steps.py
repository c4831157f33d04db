"""The whole proof against a small engine over HTTP that can be wrong in the ways real ones are."""

import asyncio
import contextlib
import json
import zlib
from types import SimpleNamespace

import pytest

from kvtierd.engines.verify import asking, l3_writes
from kvtierd.engines.verify import steps as proof_module
from kvtierd.engines.verify.engine_under_test import EngineUnderTest
from kvtierd.engines.verify.prompts import list_questions, nth_seed, random_prompt
from kvtierd.engines.verify.steps import ProofOptions, verify_engine
from kvtierd.errors import KvtierError, UnitError, WorkloadError
from kvtierd.plan.engine import EngineObservation, HttpCall, TierTokens
from kvtierd.plan.model import EngineTalk, UnitSpec

pytestmark = pytest.mark.slow

BLOCK = 100
TOO_LONG = "This is longer than the maximum context length."


class Engine:
    """Caches whole blocks of 100 characters. ``faults`` says in what it is wrong."""

    def __init__(self, *faults, written=True, details=True, asked=0, limit=None):
        self.limit = limit
        self.loads = 0
        self.faults, self.written, self.details = set(faults), written, details
        self.l1, self.l3, self.pending = set(), set(), set()
        self.counts = {"asked": asked, "l1": 0, "l3": 0, "written": 0}
        self.requests, self.flushes, self.asks_again_at = [], 0, 0.0

    def complete(self, body):
        self.requests.append(body)
        prompt = body["prompt"]
        blocks = [prompt[: (n + 1) * BLOCK] for n in range((len(prompt) - 1) // BLOCK)]
        if "large unit" in self.faults:
            blocks = blocks[: len(blocks) // 100 * 100]
        l1 = max(0, sum(block in self.l1 for block in blocks) - ("drafts" in self.faults))
        l3 = sum(block in self.l3 for block in blocks[l1:])
        if "remembers a miss" in self.faults:
            now = proof_module.time.monotonic()
            if now < self.asks_again_at:
                l3 = 0
            elif not l3 and not l1:
                self.asks_again_at = now + 30
        if "large unit in l3" in self.faults and not l1:
            l3 = l3 // 100 * 100
        self.loads += bool(l3)
        if "small host" in self.faults:
            l3 = min(l3, 3)
        if "others" in self.faults:
            self.counts["asked"] += 77
        self.counts["asked"] += len(prompt)
        self.counts["l1"] += l1 * BLOCK
        self.counts["l3"] += l3 * BLOCK
        if "small l1" in self.faults and len(self.l1) >= 40 and not l1:
            self.l1 = set()
        self.l1 |= set() if "no l1" in self.faults else set(blocks)
        late = "late" in self.faults and self.flushes < 2
        if "not persisted" not in self.faults and not late:
            new = set(blocks) - self.l3
            self.l3 |= new
            if "small l3" in self.faults and self.loads:
                self.l3 &= set(blocks)
            self.counts["written"] += len(new) * BLOCK
        is_load_wrong = "wrong text" in self.faults or (
            "wrong at times" in self.faults and self.loads % 4 == 0
        )
        is_wrong = (is_load_wrong and l3) or ("wrong cache" in self.faults and l1 + l3)
        text = "!!!!" if is_wrong else chr(0x4E00 + zlib.crc32(prompt.encode()) % 9999)
        usage = {"prompt": len(prompt)}
        if self.details:
            usage |= {"l1": l1 * BLOCK, "l3": l3 * BLOCK}
        return {"text": text, "usage": usage}

    def is_too_long(self, body):
        tokens = len(body["prompt"]) // (4 if "long tokens" in self.faults else 1)
        return self.limit is not None and tokens + body["max_tokens"] > self.limit

    def flush(self):
        self.flushes += 1
        if "no flush" not in self.faults:
            self.l1 = set()
        if "purged" in self.faults:
            self.l3 = set()

    def metrics(self):
        counts = dict(self.counts, asked_l1=0 if "no l1" in self.faults else self.counts["asked"])
        counts["capacity"] = 40 * BLOCK if "small l1" in self.faults else None
        if not self.written:
            del counts["written"]
        return counts

    async def serve(self, reader, writer):
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            size = next(
                (int(h.split(":")[1]) for h in head.split("\r\n") if h.lower().startswith("content-length")),
                0,
            )
            body = json.loads(await reader.readexactly(size) or b"null")
            _, path, _ = head.split("\r\n")[0].split(" ")
            status = 200
            if path == "/v1/completions" and self.is_too_long(body):
                status, answer = 400, {"error": {"message": TOO_LONG, "type": "BadRequestError" * 20}}
            elif path == "/v1/completions" and "logprobs" in body and "refuses logprobs" in self.faults:
                status, answer = 400, {}
            elif path == "/v1/completions":
                if "hangs" in self.faults:
                    await asyncio.Event().wait()
                answer = self.complete(body)
            elif path == "/flush":
                self.flush()
                answer = {}
            elif path == "/absent":
                status, answer = 404, {}
            elif path == "/v1/models":
                answer = {
                    "data": [
                        {"id": "m", "max_model_len": None if "hides limit" in self.faults else self.limit}
                    ]
                }
            else:
                answer = self.metrics()
            data = json.dumps(answer).encode()
            writer.write(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n" % (status, len(data)) + data)
            await writer.drain()
        writer.close()


class Driver:
    name = "fake"

    def tokens(self, body):
        usage = json.loads(body)["usage"]
        return TierTokens(prompt=usage["prompt"], l1=usage.get("l1"), l3=usage.get("l3"))

    def generated(self, body):
        return json.loads(body)["text"]

    def observe(self, text):
        c = json.loads(text)
        return EngineObservation(
            l1_query_tokens=c["asked_l1"], l1_hit_tokens=c["l1"], l3_query_tokens=c["asked"], l3_hit_tokens=c["l3"],
            l3_written_tokens=c.get("written"), l1_capacity_tokens=c["capacity"], rank_progress=c.get("ranks"),
        )  # fmt: skip


@pytest.fixture(autouse=True)
def simulated_waits(monkeypatch):
    """Polling loops run on a clock that only their own sleeps advance."""
    now, real_sleep = 0.0, asyncio.sleep

    async def sleep(seconds):
        nonlocal now
        now += seconds
        await real_sleep(0)

    monkeypatch.setattr(proof_module.asyncio, "sleep", sleep)
    for module in (proof_module, asking, l3_writes):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now, perf_counter=lambda: now))


async def run(
    engine, *, flush=(HttpCall(path="/flush"),), restarter=None, traits=None, uses_pool=False, **options
):
    server = await asyncio.start_server(engine.serve, "127.0.0.1", 0)
    base = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    spec = UnitSpec(
        id="kvtier-engine-e",
        kind="engine",
        name="e",
        argv=(),
        uses_pool=uses_pool,
        metrics_url=f"{base}/metrics",
        talk=EngineTalk(base_url=base),
    )
    subject = EngineUnderTest(
        spec=spec, driver=Driver(), flush=flush, no_flush="it cannot", restart=restarter, **traits or {}
    )
    defaults = {"seed": 7, "length": 1050, "deadline_seconds": 60.0, "settle_seconds": 0.01}
    try:
        return await verify_engine(subject, ProofOptions(**{**defaults, **options}), lambda _: None)
    finally:
        server.close()


@pytest.mark.parametrize(
    ("faults", "code"), [((), None), (("wrong text",), "text-differs"), (("not persisted",), "not-persisted")]
)
@pytest.mark.parametrize("details", [False, True])
async def test_with_prefix_caching_off_l3_is_proved_alone(faults, code, details):
    engine = Engine("no l1", *faults, details=details)
    proof = await run(engine, flush=None)
    assert (proof.fault and proof.fault.code) == code
    restored = 0 if code == "not-persisted" else 1000
    assert [(s.name, s.tokens.l1, s.tokens.l3) for s in proof.steps] == [
        ("cold", 0, 0),
        ("restored", 0, restored),
    ]


@pytest.mark.parametrize("faults", [(), ("no l1",)])
async def test_an_engine_that_remembers_a_miss_is_asked_again_when_it_has_forgotten(faults, monkeypatch):
    assert (await run(Engine("remembers a miss", *faults))).fault.code == "not-prefetched"
    monkeypatch.setattr(Driver, "miss_memory_seconds", staticmethod(lambda argv: 30.0), raising=False)
    proof = await run(Engine("remembers a miss", *faults))
    assert proof.fault is None
    assert not any("attempt" in remark for remark in proof.remarks)
    began = proof_module.time.monotonic()
    assert (await run(Engine(*faults))).fault is None
    assert proof_module.time.monotonic() - began < 5, "the simulated clock: a hit is not waited for"


@pytest.mark.parametrize("model", ["", "m"])
async def test_a_prompt_that_is_too_long_is_fitted_to_the_engine(model):
    proof = await run(Engine(limit=600), model=model)
    assert proof.fault is None
    assert all(550 < step.tokens.prompt <= 600 - 16 for step in proof.steps)
    assert "--length" in proof.remarks[0]


async def test_the_prompts_that_push_it_out_of_l1_are_fitted_too():
    assert (await run(Engine("small l1", limit=600), flush=None)).fault is None


async def test_a_prompt_that_fits_in_tokens_keeps_its_length():
    proof = await run(Engine("long tokens", limit=600))
    assert (proof.steps[0].tokens.prompt, proof.remarks) == (1050, ())


@pytest.mark.parametrize("engine", [Engine("hides limit", limit=600), Engine(limit=100)])
async def test_a_prompt_that_cannot_be_fitted_names_the_cause_and_the_flag(engine):
    with pytest.raises(KvtierError) as caught:
        await run(engine)
    assert (caught.value.stable_code, caught.value.why) == ("engine.refused", TOO_LONG)
    assert "--length" in caught.value.hint


async def test_a_sound_engine_is_proved():
    engine = Engine()
    proof = await run(engine)
    assert proof.fault is None
    assert [(s.name, s.tokens.l1, s.tokens.l3) for s in proof.steps] == [
        ("cold", 0, 0),
        ("warm", 1000, 0),
        ("restored", 0, 1000),
        ("again", 1000, 0),
    ]
    assert proof.remarks == ()
    assert engine.l3  # was never emptied
    own, other = (random_prompt(nth_seed(7, number), 1050) for number in (0, 1))
    prompts = (own, *list_questions(own)[1::2], other, *list_questions(other)[::2])
    assert {(r["temperature"], r["model"], r["prompt"]) for r in engine.requests} == {
        (0, "m", prompt) for prompt in prompts
    }


@pytest.mark.parametrize(
    ("engine", "expected"),
    [
        (Engine("not persisted"), "not-persisted"),
        (Engine("purged"), "not-prefetched"),
        (Engine("purged", written=False), "not-restored"),
        (Engine("small host"), "partly-restored"),
        (Engine("wrong text"), "wrong-text"),
        (Engine("wrong at times"), "wrong-text"),
        (Engine("no l1", "wrong at times"), "text-differs"),
        (Engine("wrong cache"), "wrong-cache"),
        (Engine("drafts"), None),
        (Engine("refuses logprobs"), None),
        (Engine("large unit"), "no-l1-hit"),
        (Engine("no flush"), "flush-no-effect"),
        (Engine(details=False), None),
        (Engine(written=False), None),
        (Engine("hangs"), "deadline"),
    ],
    ids=lambda value: value if isinstance(value, str) else None,
)
async def test_each_fault_has_its_reason(engine, expected):
    proof = await run(engine, deadline_seconds=0.1 if expected == "deadline" else 60.0)
    assert (proof.fault and proof.fault.code) == expected


async def test_without_a_length_the_prompt_grows_until_l1_hits():
    proof = await run(Engine("large unit"), length=None)
    assert (proof.fault, proof.steps[0].tokens.prompt, proof.steps[2].tokens.l3) == (None, 12_000, 10_000)


async def test_without_a_length_the_prompt_grows_until_l3_gives_it_back():
    proof = await run(Engine("large unit in l3", written=False), length=None, first_length=2600)
    assert (proof.fault, proof.steps[0].tokens.prompt, proof.steps[2].tokens.l3) == (None, 10_400, 10_000)


async def test_a_pool_that_keeps_only_one_prompt_is_proved_by_the_hits_that_it_gives():
    engine = Engine("small l3")
    assert (await run(engine)).fault is None
    assert 1 < engine.flushes < 6


async def test_a_client_that_comes_later_ends_the_proof_with_the_hits_so_far():
    engine = Engine()
    flush = engine.flush
    engine.flush = lambda: (flush(), engine.faults.add("others"))
    assert ((await run(engine, yields_to_clients=True)).fault, engine.flushes) == (None, 1)


async def test_after_a_hit_that_was_off_a_client_does_not_end_the_proof():
    engine = Engine("wrong text")
    flush = engine.flush
    engine.flush = lambda: (flush(), engine.faults.add("others"))
    assert (await run(engine, yields_to_clients=True)).fault.code == "wrong-text"


async def test_an_automatic_proof_flushes_nothing_once_a_client_has_come():
    engine = Engine("others")
    with pytest.raises(WorkloadError, match="has served"):
        await run(engine, yields_to_clients=True)
    assert engine.flushes == 0
    assert (await run(Engine(), yields_to_clients=True)).fault is None


async def test_l3_that_is_late_is_asked_again_and_that_is_said():
    proof = await run(Engine("late", written=False))
    assert proof.fault is None
    assert "attempt 3" in proof.remarks[0]
    assert [s.name for s in proof.steps] == ["cold", "warm", "restored", "again"]


async def test_counters_of_others_are_noticed():
    proof = await run(Engine("others", details=False))
    assert any("others used the engine" in remark for remark in proof.remarks)


async def test_an_engine_in_use_is_left_alone_without_leave():
    engine = Engine(asked=5000)
    with pytest.raises(WorkloadError) as caught:
        await run(engine)
    assert caught.value.stable_code == "verify.in-use"
    assert "5,000 prompt tokens" in caught.value.message
    assert engine.requests == []
    assert engine.flushes == 0
    assert (await run(engine, yes=True)).fault is None


async def test_an_engine_that_cannot_be_flushed_is_restarted_when_asked():
    engine = Engine()
    assert (await run(engine, flush=None)).fault.code == "no-flush"
    proof = await run(engine, flush=None, restarter=engine.flush, restart=True, yes=True, seed=8)
    assert proof.fault is None
    proof = await run(engine, restart=True, yes=True, seed=9)
    assert proof.fault.code == "no-restart"


async def test_a_dead_engine_is_an_error():
    spec = UnitSpec(id="e", kind="engine", name="e", argv=(), talk=EngineTalk(base_url="http://127.0.0.1:9"))
    with pytest.raises(KvtierError) as caught:
        await verify_engine(
            EngineUnderTest(spec=spec, driver=Driver(), flush=()), ProofOptions(seed=1), lambda _: None
        )
    assert caught.value.stable_code == "engine.no-answer"


def test_prompts_repeat_by_seed_and_share_no_beginning():
    assert random_prompt(1, 500) == random_prompt(1, 500)
    assert len(random_prompt(1, 500)) == 500
    assert len({random_prompt(seed, 300)[:10] for seed in range(50)}) == 50


def test_the_questions_of_a_prompt_quote_each_sixth_after_its_first():
    for seed in range(50):
        prompt = random_prompt(seed, 3000)
        places = [prompt.index(question.removeprefix(prompt)) for question in list_questions(prompt)]
        assert {place * 6 // len(prompt) for place in places} >= {1, 2, 3, 4, 5}


async def test_an_engine_that_holds_the_pool_is_restarted_once_and_its_hash_seed_is_not_blamed():
    engine = Engine("purged")
    proof = await run(engine, restarter=engine.flush, traits={"holds_pool": True}, restart=True)
    assert (proof.fault.code, engine.flushes) == ("pool-in-engine", 1)


async def test_an_l3_that_is_not_the_pool_is_proved_too():
    proof = await run(Engine(), traits={"l3_optional": True})
    assert (proof.fault, proof.l1_only, len(proof.steps)) == (None, False, 4)


async def test_an_engine_without_the_flushs_route_gets_other_prompts():
    engine = Engine("small l1")
    proof = await run(engine, flush=(HttpCall(path="/absent"),))
    assert (proof.fault, engine.flushes) == (None, 0)


async def test_the_daemon_flushes_its_engine_although_the_caller_cannot_read_the_key():
    flush = (HttpCall(path="/flush", bearer_file="/absent/key"),)
    with pytest.raises(UnitError, match="cannot be read"):
        await run(Engine(), flush=flush)
    engine = Engine()
    proof = await run(engine, flush=flush, traits={"flush_by_daemon": lambda: engine.flush() or ""})
    assert (proof.fault, bool(engine.flushes)) == (None, True)


async def test_without_a_flush_other_prompts_push_it_out_of_l1():
    engine = Engine("small l1")
    proof = await run(engine, flush=None)
    assert (proof.fault, engine.flushes, proof.steps[2].tokens.l3) == (None, 0, 1000)


class RankedEngine(Engine):
    """Has an L1 for each of the ranks 2 and 3, and deals requests to them in turn unless they name one."""

    def __init__(self, *faults):
        super().__init__(*faults)
        self.l1_by_rank = {2: set(), 3: set()}

    def complete(self, body):
        rank = 2 if "ignores rank" in self.faults else body.get("rank", 2 + len(self.requests) % 2)
        pool = self.l3
        self.l1 = self.l1_by_rank[rank]
        if rank == 3 and "own l3" in self.faults:
            self.l3 = set()
        answer = super().complete(body)
        self.l1_by_rank[rank], self.l3 = self.l1, pool
        return answer | ({"text": "wrong"} if rank == 3 and "wrong on one rank" in self.faults else {})

    def flush(self):
        self.l1_by_rank = {2: set(), 3: set()}

    def metrics(self):
        counts = super().metrics()
        return counts | {"ranks": {"2": 0, "3": 0}, "capacity": counts["capacity"] and 2 * counts["capacity"]}


@pytest.fixture
def _rank_field(monkeypatch):
    monkeypatch.setattr(Driver, "rank_field", "rank", raising=False)


async def test_requests_that_name_no_rank_miss_l1():
    """The control of the tests below."""
    assert (await run(RankedEngine())).fault.code == "no-l1-hit"


@pytest.mark.usefixtures("_rank_field")
async def test_one_rank_is_proved_and_another_gets_the_prompt_from_l3():
    proof = await run(RankedEngine(), uses_pool=True)
    assert (proof.fault, proof.remarks) == (None, ())
    assert [(s.name, s.rank, s.tokens.l1, s.tokens.l3) for s in proof.steps] == [
        ("cold", "2", 0, 0),
        ("warm", "2", 1000, 0),
        ("restored", "2", 0, 1000),
        ("again", "2", 1000, 0),
        ("shared", "3", 0, 1000),
    ]


@pytest.mark.usefixtures("_rank_field")
@pytest.mark.parametrize(
    ("faults", "code"),
    [
        (("own l3",), "not-shared"),
        (("ignores rank",), "rank-ignored"),
        (("wrong on one rank",), "wrong-text"),
        (("no l1",), None),
        (("no l1", "own l3"), "not-shared"),
        (("no l1", "wrong on one rank"), "text-differs"),
    ],
)
async def test_each_fault_of_the_other_rank_has_its_reason(faults, code):
    proof = await run(RankedEngine(*faults), uses_pool=True)
    assert (proof.fault and proof.fault.code, proof.steps[-1].name) == (code, "shared")


@pytest.mark.usefixtures("_rank_field")
async def test_an_l3_that_is_not_the_pool_need_not_be_shared():
    proof = await run(RankedEngine("own l3"))
    assert proof.fault is None
    assert "do not share" in proof.remarks[0]


@pytest.mark.usefixtures("_rank_field")
async def test_other_prompts_fill_the_l1_of_one_rank_only():
    engine = RankedEngine("small l1")
    assert (await run(engine, flush=None)).fault is None
    assert [body["rank"] for body in engine.requests if body["max_tokens"] == 1] == [2] * 5
