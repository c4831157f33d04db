"""The verbs and the daemon on engines with two data-parallel ranks: vllm-ascend 0.30 and SGLang.

Each rank has its own scheduler and L1 behind one port. The last test stops the engines.
"""

import asyncio
import contextlib
import json
import re
import time
import urllib.request
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import pytest

from kvtierd.engines.client import call_engine
from kvtierd.engines.ranks import list_ranks
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.model import UPPER_TIERS
from kvtierd.plugins import load_plugins
from tests.engines.connector_lab import (
    BLOCK_TOKENS,
    POLL_SECONDS,
    REQUEST_SECONDS,
    ConnectorLab,
    Engine,
    EngineClient,
    Wanted,
    prompt,
)
from tests.support.demo_node import kvtierctl
from tests.support.waiting import wait_until

NAMES = ("vllm", "sglang")
RANK_TOKENS = 12_800  # the L1 of one rank
HUNG_SECONDS = 5
HUNG_BUSY_SECONDS = 25
STREAM_SECONDS = 4
DRIVERS = {"async": load_plugins().driver("vllm-ascend"), "sglang": load_plugins().driver("sglang")}

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]
each_engine = pytest.mark.parametrize("name", NAMES)


@pytest.fixture(scope="module")
def lab() -> Iterator[ConnectorLab]:
    probes = {"idle_probe": "2s"}
    with_l1 = {
        "args": {"enable-prefix-caching": True, "num-gpu-blocks-override": RANK_TOKENS // BLOCK_TOKENS},
    }
    wanted = [
        Wanted("vllm", "async", data_ranks=2, settings=probes | with_l1),
        Wanted("sglang", "sglang", data_ranks=2, settings=probes),
    ]
    policy = {"engine_hung": f"{HUNG_SECONDS}s", "engine_hung_busy": f"{HUNG_BUSY_SECONDS}s"}
    with ConnectorLab(wanted, {"policy": policy}) as started:
        yield started


def observe(engine: Engine) -> EngineObservation:
    """Reads the engine's metrics as its driver does."""
    return DRIVERS[engine.connector].observe(engine.request("GET", "/metrics").decode())


def rank_clients(engine: Engine) -> list[EngineClient]:
    """Returns a client for each rank."""
    ranks = list_ranks(DRIVERS[engine.connector], observe(engine))
    assert [rank.name for rank in ranks] == ["0", "1"]
    return [
        EngineClient(
            engine.name, engine.connector, engine.model, engine.port, dict(r.headers), dict(r.fields)
        )
        for r in ranks
    ]


def count_l1_hits(engine: Engine, client: EngineClient, tokens: list[int]) -> int:
    """Sends the prompt, and returns how many of its tokens L1 had."""
    before = observe(engine)
    client.ask(tokens)

    def counted() -> EngineObservation | None:
        after = observe(engine)
        return after if after.l1_query_tokens >= before.l1_query_tokens + len(tokens) else None

    return wait_until(counted, 30, "the engine counts the request").l1_hit_tokens - before.l1_hit_tokens


def verb_json(lab: ConnectorLab, *arguments: object) -> dict[str, Any]:
    return json.loads(kvtierctl(lab.node, *map(str, arguments), "--json"))


def hang_messages(lab: ConnectorLab, engine: Engine) -> list[str]:
    return [
        e.message for e in lab.node.client.events() if (e.kind, e.unit) == ("engine.hung", engine.unit.id)
    ]


@contextlib.contextmanager
def frozen_second_rank(engine: Engine) -> Iterator[int]:
    """Stops the scheduler of rank 1 by a signal, and gives its pid."""
    children = psutil.Process(engine.unit.pid).children(recursive=True)
    (scheduler,) = (child for child in children if "".join(child.cmdline()).strip().endswith("_DP1"))
    scheduler.suspend()
    try:
        yield scheduler.pid
    finally:
        scheduler.resume()


def test_the_probes_of_idle_ranks_are_not_counted_as_requests(lab: ConnectorLab) -> None:
    sent = {name: observe(lab[name]).ttft_count for name in NAMES}
    wait_until(lambda: all(observe(lab[n]).ttft_count >= sent[n] + 6 for n in NAMES), 60, "six probes", 1.0)
    assert [lab[name].wait_for_sample()["ttft_p50_seconds"] for name in NAMES] == [None, None]


@each_engine
def test_the_proof_after_the_start_reaches_both_ranks(lab: ConnectorLab, name: str) -> None:
    assert lab[name].unit.hit_proof.verdict == "right", lab[name].unit.hit_proof


@each_engine
def test_verify_keeps_to_one_rank_and_another_gets_the_prompt_from_the_pool(
    lab: ConnectorLab, name: str
) -> None:
    proof = verb_json(lab, "verify", name, "--yes")
    whole = (proof["steps"][0]["prompt"] - 1) // BLOCK_TOKENS * BLOCK_TOKENS
    assert [(step["name"], step["rank"], step["l1"], step["l3"]) for step in proof["steps"]] == [
        ("cold", "0", 0, 0),
        ("warm", "0", whole, 0),
        ("restored", "0", 0, whole),
        ("again", "0", whole, 0),
        ("shared", "1", 0, whole),
    ]


@each_engine
def test_one_flush_empties_the_l1_of_every_rank(lab: ConnectorLab, name: str) -> None:
    engine = lab[name]
    prompts = {client: prompt(uuid.uuid4().hex) for client in rank_clients(engine)}

    def ask_each_rank() -> list[int]:
        return [count_l1_hits(engine, client, tokens) for client, tokens in prompts.items()]

    assert ask_each_rank() == [0, 0]
    assert ask_each_rank() == [4 * BLOCK_TOKENS] * 2
    spec = engine.planned
    flushes = spec.talk.flush
    (call,) = next(flushes[tiers] for tiers in UPPER_TIERS if tiers in flushes)

    def is_flushed() -> bool:
        asyncio.run(call_engine(spec, call, timeout_seconds=60.0))
        return ask_each_rank() == [0, 0]

    # vLLM flushes nothing on a rank that is answering a probe.
    wait_until(is_flushed, 10, "a flush")


def test_status_has_the_l1_of_all_ranks(lab: ConnectorLab) -> None:
    (l1,) = (tier for tier in lab.node.status().tiers if tier.name == "L1")
    assert l1.capacity_tokens == len(NAMES) * 2 * RANK_TOKENS


@each_engine
def test_size_finds_the_ranks_by_itself(lab: ConnectorLab, name: str, tmp_path: Path) -> None:
    log = tmp_path / "engine.log"
    log.write_text(lab[name].log())
    url = f"http://127.0.0.1:{lab[name].port}"
    sized = verb_json(
        lab, "size", "--log", log, "--metrics", url, "--requests", 100, "--input", 4000, "--output", 1
    )
    assert [source["kv_tokens"] for source in sized["sources"]] == [RANK_TOKENS, RANK_TOKENS]
    assert sized["dram_size_per_card"] * 2 == sized["dram_bytes"]


@each_engine
def test_bench_counts_each_token_once_and_starts_cold(lab: ConnectorLab, name: str, tmp_path: Path) -> None:
    questions = [f"{number} " + "alpha beta " * 60 for number in range(3)]
    dataset = tmp_path / "qa.jsonl"
    dataset.write_text("".join(json.dumps({"question": text}) + "\n" for text in questions))

    def run(output: str) -> dict[str, Any]:
        options = ("--dataset", dataset, "--output", tmp_path / output, "--max-tokens", 16, "--salt", "ranks")
        return verb_json(lab, "bench", "run", "--engine", name, *options)

    cold, warm = run("cold"), run("warm")
    assert cold["tiers"]["hit_tokens"] == 0
    assert warm["tiers"]["hit_tokens"] == len(questions) * 5 * BLOCK_TOKENS
    assert 0 <= warm["tiers"]["looked_up_tokens"] - warm["summary"]["prompt_tokens"] < BLOCK_TOKENS  # probes
    assert any("2 data-parallel ranks" in note for note in warm["notes"])


def test_an_idle_rank_beside_a_busy_one_is_probed_and_left_alone(lab: ConnectorLab) -> None:
    busy_ranks = [rank_clients(lab[name])[0] for name in NAMES]
    before = {name: observe(lab[name]).rank_progress["1"] for name in NAMES}
    deadline = time.monotonic() + HUNG_BUSY_SECONDS + HUNG_SECONDS
    while time.monotonic() < deadline:
        for client in busy_ranks:
            client.ask(prompt("busy", blocks=0))
        time.sleep(POLL_SECONDS)
    for name in NAMES:
        assert observe(lab[name]).rank_progress["1"] > before[name]
        assert (hang_messages(lab, lab[name]), lab[name].unit.restarts) == ([], 0)


@each_engine
def test_a_frozen_rank_is_found_after_the_short_limit_while_the_other_works(
    lab: ConnectorLab, name: str
) -> None:
    engine = lab[name]
    working, frozen = rank_clients(engine)

    def work_and_look() -> list[str]:
        working.ask(prompt("busy", blocks=0))
        return hang_messages(lab, engine)

    kvtierctl(lab.node, "pause")  # a restart would take a minute
    try:
        with frozen_second_rank(engine) as pid:
            (message,) = wait_until(work_and_look, 60, "the frozen rank is found", POLL_SECONDS)
        wait_until(lambda: engine.unit.state == "ready", 60, "the rank is back", POLL_SECONDS)
    finally:
        kvtierctl(lab.node, "resume")
    assert re.search(rf"on data-parallel rank 1, .*\(pid {pid}\) is stopped by a signal", message), message
    frozen.ask(prompt("thawed", blocks=0))


@each_engine
def test_a_drain_waits_for_a_request_on_the_second_rank(lab: ConnectorLab, name: str) -> None:
    """An engine may also finish its requests after SIGTERM, so the drain's own time is what counts."""
    engine = lab[name]
    client = rank_clients(engine)[1]
    body = {"prompt": "drain", "max_tokens": 4000, "ignore_eos": True, "stream": True, **client.fields}
    headers = {"Content-Type": "application/json", **client.headers}
    request = urllib.request.Request(
        f"http://127.0.0.1:{engine.port}/v1/completions", json.dumps(body).encode(), headers
    )

    with ThreadPoolExecutor() as threads, urllib.request.urlopen(request, timeout=REQUEST_SECONDS) as stream:
        wait_until(lambda: observe(engine).running == 1, 30, "the request runs")
        draining = threads.submit(lab.node.client.control_unit, engine.unit.id, "ACTION_DRAIN", 60)
        leaves_at = time.monotonic() + STREAM_SECONDS
        while time.monotonic() < leaves_at:
            assert stream.readline(), "the answer has ended early"
    note = draining.result().note
    drained = re.fullmatch(r"drained in ([\d.]+) s", note)
    assert drained, note
    assert float(drained[1]) >= STREAM_SECONDS
