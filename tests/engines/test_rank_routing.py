"""The gateway chooses among data-parallel ranks: SGLang's behind one port, and vllm-ascend's with a port each.

The vLLM comes from a launcher's script, by the manual's recipe. The last tests restart it.
"""

import json
import re
import shlex
import time
import urllib.request
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from kvtierd.workload.demo import free_ports
from tests.engines.connector_lab import BLOCK_TOKENS, POLL_SECONDS, EngineClient, prompt
from tests.engines.rank_lab import RankLab, want_engine
from tests.engines.reference_model import Reference
from tests.gateway.recipe_lab import blocks
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import ask
from tests.support.imports import run_import, write_file
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]

VLLM = "deepseek"  # the recipe's name
RANK_TOKENS = 12_800
PROMPTS = 7
TEMPLATE = """
export ASCEND_RT_VISIBLE_DEVICES=$1
vllm serve /weights/moe --served-model-name deepseek --port $2 --data-parallel-size $3 --data-parallel-rank $4 \\
  --data-parallel-address $5 --data-parallel-rpc-port $6 --tensor-parallel-size $7
"""


def follow(mark: str) -> list[str]:
    """Returns the arguments of kvtierctl in the recipe's block."""
    ((_, text),) = blocks(mark)
    return shlex.split(text.replace("\\\n", "").partition("# kvtierctl ")[2])


def import_launcher(directory: Path) -> dict[str, object]:
    """Returns the args that the recipe's import gives, cut to one die a rank and to free ports."""
    _verb, template, _option, _output, *ranks = follow("import-ranks")
    engine = run_import(write_file(directory / template, TEMPLATE), *ranks, host="a3-16dies").engine
    assert (engine["name"], engine["devices"]) == (VLLM, list(range(16)))
    supervisor_port, rpc_port = free_ports(2)
    return engine["args"] | {
        "tensor-parallel-size": 1,
        "data-parallel-address": "127.0.0.1",
        "data-parallel-supervisor-port": supervisor_port,
        "data-parallel-rpc-port": rpc_port,
        "num-gpu-blocks-override": RANK_TOKENS // BLOCK_TOKENS,
    }


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RankLab]:
    imported = {"args": import_launcher(tmp_path_factory.mktemp("launcher")), "idle_probe": "2s"}
    wanted = [
        want_engine(VLLM, "async", 2, imported),
        want_engine("sglang", "sglang", 2, {"args": {"served-model-name": "sglang"}}),
    ]
    with RankLab(wanted) as started:
        yield started


def count_repeats_from_l1(lab: RankLab, name: str) -> int:
    """Sends new prompts through the gateway, each twice in a row, and returns how many came from L1."""
    before = lab.observe(name).l1_hit_tokens or 0
    for _ in range(PROMPTS):
        text = uuid.uuid4().hex * 17  # four blocks and a little
        assert [ask(lab.url, text, model=name).error for _ in range(2)] == ["", ""]
    lab[name].wait_for_sample()  # the engine's counters follow its answers
    return ((lab.observe(name).l1_hit_tokens or 0) - before) // (4 * BLOCK_TOKENS)


def rank_clients(lab: RankLab) -> list[EngineClient]:
    engine = lab[VLLM]
    return [EngineClient(VLLM, "async", engine.model, engine.port + rank) for rank in range(2)]


def list_gateways_workers(lab: RankLab, name: str) -> list[str]:
    """Returns the addresses that the gateway itself has for the engine."""
    key = (lab.node.directory / "state/gateway/admin.key").read_text().split()[-1]
    request = urllib.request.Request(f"{lab.url}/workers", headers={"Authorization": f"Bearer {key}"})
    with urllib.request.urlopen(request, timeout=30) as response:
        workers = json.load(response)["workers"]
    return [w["url"] for w in workers if w["id"].startswith(f"a/{name}/")]


@pytest.mark.parametrize("name", [VLLM, "sglang"])
def test_a_repeated_prompt_goes_to_the_rank_that_has_it(lab: RankLab, name: str) -> None:
    assert len(list_gateways_workers(lab, name)) == 2
    assert count_repeats_from_l1(lab, name) == PROMPTS


def test_an_engine_counts_as_one_and_has_the_l1_of_all_its_ports(lab: RankLab) -> None:
    status = lab.node.status()
    assert [worker.state for worker in status.gateway.workers] == ["in"] * 2
    assert f":{lab[VLLM].port}-{lab[VLLM].port + 1}" in kvtierctl(lab.node, "status", "--all")
    (l1,) = (tier for tier in status.tiers if tier.name == "L1")
    assert l1.capacity_tokens == len(lab.engines) * 2 * RANK_TOKENS
    exporter = lab.node.read_settings()["observe"]["exporter"]

    def count_healthy_workers() -> str:
        with urllib.request.urlopen(f"http://{exporter}/metrics", timeout=30) as response:
            return re.search(
                r"^kvtierd_gateway_healthy_workers\S* (\d+)", response.read().decode(), re.MULTILINE
            )[1]

    wait_until(lambda: count_healthy_workers() == "2", 30, count_healthy_workers)


def test_each_port_answers_rightly_and_the_second_from_the_pool(lab: RankLab, reference: Reference) -> None:
    tokens = prompt(uuid.uuid4().hex)
    first, second = rank_clients(lab)
    computed = first.ask(tokens)
    lab[VLLM].wait_for_sample()  # the save goes on behind the answer
    loaded = second.ask(tokens)
    assert (computed.pool_tokens, loaded.pool_tokens) == (0, 4 * BLOCK_TOKENS)
    assert all(reference.agrees(first.model, tokens, a.tokens, a.logprobs) for a in (computed, loaded))


def test_the_recipe_ends_with_a_verified_hit(lab: RankLab) -> None:
    steps = json.loads(kvtierctl(lab.node, *follow("verify-ranks"), "--json"))["steps"]
    assert [(step["rank"], step["l3"] > 0) for step in steps if step["name"] in {"restored", "shared"}] == [
        ("0", True),
        ("1", True),
    ]


def test_bench_loads_every_port(lab: RankLab, tmp_path: Path) -> None:
    lines = [json.dumps({"question": f"{number} " + "alpha beta " * 60}) + "\n" for number in range(4)]
    dataset = write_file(tmp_path / "qa.jsonl", "".join(lines))
    before = lab.observe(VLLM).rank_progress
    # With these, each answer of the random model has a printable token. bench counts one without as failed.
    options = ("--max-tokens", "16", "--salt", "ranks")
    options += ("--dataset", str(dataset), "--output", str(tmp_path / "run"), "--warm-up", "0")
    result = json.loads(kvtierctl(lab.node, "bench", "run", "--engine", VLLM, *options, "--json"))
    after = lab.observe(VLLM).rank_progress
    assert min(after[rank] - before[rank] for rank in "01") > 1000
    assert result["tiers"]["looked_up_tokens"] >= result["summary"]["prompt_tokens"]


def test_an_idle_rank_is_probed_at_its_own_port(lab: RankLab) -> None:
    before = lab.observe(VLLM).rank_progress["1"]
    wait_until(lambda: lab.observe(VLLM).rank_progress["1"] > before, 60, "a probe", POLL_SECONDS)


def test_when_one_rank_is_killed_all_start_again(lab: RankLab) -> None:
    engine = lab[VLLM]
    old_processes = psutil.Process(engine.unit.pid).children(recursive=True)
    (second_rank,) = (p for p in old_processes if "".join(p.cmdline()).strip().endswith("EngineCore_DP1"))
    second_rank.kill()
    wait_until(
        lambda: not list_gateways_workers(lab, VLLM), 120, "both ports leave the gateway", POLL_SECONDS
    )
    lab.wait_ready()
    assert [p for p in old_processes if p.is_running() and p.status() != psutil.STATUS_ZOMBIE] == []
    assert count_repeats_from_l1(lab, VLLM) == PROMPTS


@pytest.mark.parametrize("name", ["sglang", VLLM])
def test_a_drain_takes_all_ranks_out_and_waits_for_the_second(lab: RankLab, name: str) -> None:
    engine = lab[name]
    client = rank_clients(lab)[1] if name == VLLM else engine
    body = {"prompt": "drain", "max_tokens": 1000, "ignore_eos": True, "routed_dp_rank": 1}

    def ask_at_length() -> float:
        client.request("POST", "/v1/completions", body)
        return time.monotonic()

    with ThreadPoolExecutor() as threads:
        asked = threads.submit(ask_at_length)
        wait_until(lambda: lab.observe(name).running, 30, "the request runs")
        began = time.monotonic()
        draining = threads.submit(lab.node.client.control_unit, engine.unit.id, "ACTION_DRAIN", 180)
        wait_until(lambda: not list_gateways_workers(lab, name), 30, "the ranks leave the gateway")
        assert not asked.done()
        note = draining.result().note
    assert asked.result() - began < float(re.fullmatch(r"drained in ([\d.]+) s", note)[1]) + 1
    assert "gateway.unlisted-worker" not in {event.kind for event in lab.node.client.events()}
