"""kvtierctl size on logs as collectors write them, and its results when a later step fails."""

import itertools
import json
import re

import pytest

from kvtierd.plan.engine import EngineObservation
from kvtierd.plugins import load_plugins
from kvtierd.tools.sizing import from_engine
from tests.support.mentions import Mentions
from tests.unit.cli.size_lab import CONFIG, Ctl

KIB = 1024
INFO = "INFO 03-04 10:00:01 [x.py:1] "
TIME = "2026-03-04T10:00:{:02}.123456789Z"


@pytest.fixture
def size(capsys, tmp_path):
    def run(lines, *options, code=0, text=False):
        path = tmp_path / "engine.log"
        path.write_text("\n".join(lines) + "\n", errors="surrogateescape")
        ctl = Ctl(capsys)
        return (ctl if text else ctl.json)("--log", path, *options, code=code)

    return run


def bare(gib=4, tokens=65_536):
    return [f"{INFO}Available KV cache memory: {gib}.00 GiB", f"{INFO}GPU KV cache size: {tokens:,} tokens"]


def vllm(gib=4, tokens=65_536, pid=50, model="/m"):
    memory, capacity = bare(gib, tokens)
    core = f"\x1b[0;36m(EngineCore_DP0 pid={pid})\x1b[0;0m "
    return [
        f"(APIServer pid={pid - 9}) {INFO}non-default args: {{'model': '{model}', 'tensor_parallel_size': 2}}",
        f"{core}{INFO}Initializing a V1 LLM engine (v0.26.0) with config: max_seq_len=8192, tensor_parallel_size=2, x=1",
        f"(Worker_TP0 pid={pid + 10}) {memory}",
        f"(Worker_TP1 pid={pid + 11}) {memory}",
        core + capacity,
    ]


def sglang(gib=4, tokens=65_536, ranks=("TP0", "TP1")):
    texts = (
        f"KV Cache is allocated. #tokens: {tokens}, KV size: {gib}.00 GB",
        f"max_total_num_tokens={tokens}, x=1",
    )
    return [f"[2026-03-04 10:00:01 {rank}] {text}" for text in texts for rank in ranks]


def mixed(*logs):
    return [line for lines in itertools.zip_longest(*logs) for line in lines if line]


NAMED = {
    "compose": lambda name, n, line: f"\x1b[33m{name}-1  | \x1b[0m{TIME.format(n)} {line}",
    "kubectl": lambda name, n, line: f"[pod/{name}/main] {line}",
    "stern": lambda name, n, line: f"{name} main {TIME.format(n)} {line}",
    "grep": lambda name, n, line: f"logs/{name}.log:{n}:{line}",
    "journal": lambda name, n, line: f"Mar 04 10:00:{n:02} node {name}[7]: {line}",
    "syslog": lambda name, n, line: f"{TIME.format(n)} {name} serve[7]: {line}".replace("\x1b", "#033"),
    "journal-pids": lambda name, n, line: f"Mar 04 10:00:{n:02} node python[{len(name)}]: {line}",
    "journal-json": lambda name, n, line: json.dumps(
        {"MESSAGE": list(line.encode()) if "\x1b" in line else line, "_SYSTEMD_UNIT": name, "_PID": "7"},
        separators=(",", ":"),
    ),
}
UNNAMED = {
    "plain": lambda n, line: line,
    "json-file": lambda n, line: json.dumps({"log": line + "\r\n", "time": TIME.format(n)}),
    "pasted": lambda n, line: line.replace(" ", "\xa0"),
    "json-cr": lambda n, line: "{}\r" + json.dumps({"log": line}),
    "cri": lambda n, line: f"{TIME.format(n)} std{'out' if n % 2 else 'err'} F {line}",
    "progress": lambda n, line: f"Loading: {n}% |##| 1/9\r{line}",
    "numbered": lambda n, line: f"  {n}\t{line}",
}


@pytest.mark.parametrize("engine", [bare, vllm, sglang])
@pytest.mark.parametrize("form", NAMED)
def test_engines_are_kept_apart_by_their_prefixes(size, form, engine):
    logs = {"chat": engine(8), "coder": engine(2, 131_072)}
    lines = mixed(*([NAMED[form](name, n, line) for n, line in enumerate(log)] for name, log in logs.items()))
    answer = size(lines, "--cards", 2)
    assert [e["bytes_per_token"] for e in answer["engines"]] == [256 * KIB, 32 * KIB]
    assert (answer["bytes_per_token"], answer["disagreements"]) == (
        256 * KIB,
        [Mentions("32,768", "--engine")],
    )
    assert size(lines, "--cards", 2, "--engine", answer["engines"][1]["name"])["bytes_per_token"] == 32 * KIB


@pytest.mark.parametrize("engine", [bare, vllm, sglang])
@pytest.mark.parametrize("form", UNNAMED)
def test_the_last_start_counts_in_each_wrapping(size, form, engine):
    answer = size([UNNAMED[form](n, line) for n, line in enumerate(engine(1, 999) + engine())], "--cards", 2)
    assert (answer["bytes_per_token"], answer["engines"], answer["disagreements"]) == (128 * KIB, [], [])
    assert Mentions("2 starts") in answer["notes"]


def test_engines_are_kept_apart_by_their_pids(size):
    lines = mixed(vllm(8), vllm(2, 131_072, pid=900))
    assert [e["bytes_per_token"] for e in size(lines)["engines"]] == [256 * KIB, 32 * KIB]
    assert size(lines, "--engine", 900)["bytes_per_token"] == 32 * KIB
    assert size(lines, "--engine", "other", code=2)["error"]["hint"] == Mentions("41", "891")


@pytest.mark.parametrize("pid", [50, 51, 72, 900])
@pytest.mark.parametrize("cut", [1, 2, 3, 4])
def test_a_start_that_broke_off_adds_nothing(size, pid, cut):
    broken, whole = vllm(1)[:cut], vllm(pid=pid)
    assert size(broken + whole)["bytes_per_token"] == size(whole + broken)["bytes_per_token"] == 128 * KIB


def test_halves_of_two_engines_give_no_figure(size):
    error = size([f"a-1 | {bare()[0]}", f"b-1 | {bare()[1]}"], "--cards", 1, code=1)["error"]
    assert error["why"] == Mentions("a-1", "b-1")


def test_workers_on_other_hosts(size):
    pods = [f"[pod/head/c] {line}" for line in vllm(5) if "TP1" not in line] + [f"[pod/other/c] {vllm()[3]}"]
    core = "(EngineCore_DP0 pid=5) "
    ray = [
        f"{core}(RayWorkerWrapper pid=70) {bare(5)[0]}",
        core + bare()[1],
        f"{core}(RayWorkerWrapper pid=70, ip=10.0.0.2) {bare()[0]} [repeated 3x across cluster]",
    ]
    assert size(pods)["bytes_per_token"] == 128 * KIB
    answer = size(ray, "--cards", 4)
    assert (answer["bytes_per_token"], answer["disagreements"]) == (256 * KIB, [])


@pytest.mark.parametrize(
    ("lines", "given", "counted"), [(vllm(), 1, 2), (vllm(), 8, 2), (vllm()[2:], 1, 2), (sglang(), 4, 4)]
)
def test_cards_that_contradict_the_log(size, lines, given, counted):
    answer = size(lines, "--cards", given)
    assert (answer["bytes_per_token"], answer["disagreements"]) == (
        counted * 64 * KIB,
        [Mentions("2", str(given))],
    )


def test_the_configuration_that_only_the_first_rank_logs_holds_for_all(size):
    lines = [
        f"(APIServer pid=1) {INFO}non-default args: {{'model': '/m', 'data_parallel_size': 2}}",
        f"(EngineCore_DP0 pid=2) {INFO}Initializing a V1 LLM engine (v0.30.0) with config: tensor_parallel_size=1, x=1",
        *(f"(EngineCore_DP{rank} pid={rank + 2}) {line}" for line in bare() for rank in (0, 1)),
    ]
    assert size(lines)["bytes_per_token"] == 64 * KIB


@pytest.mark.parametrize(("options", "cards"), [((), 4), (("--dp", 1), 2), (("--dp", 4), 8)])
def test_the_pool_is_spread_over_the_cards_of_all_logged_ranks(size, options, cards):
    arguments = "server_args={'tp_size': 4, 'pp_size': 1, 'dp_size': 1, 'attn_dp_size': 2, 'x': 1}"
    lines = [arguments, *sglang(ranks=("DP0 TP0", "DP0 TP1", "DP1 TP2", "DP1 TP3"))]
    sized = size(lines, "--requests", 100, "--input", 4000, "--output", 1000, *options)
    assert sized["bytes_per_token"] == 128 * KIB
    assert sized["dram_bytes"] == cards * sized["dram_size_per_card"]


def test_sglang_replicas_and_uneven_stages(size):
    arguments = "server_args=ServerArgs(tp_size=2, pp_size=1, dp_size=2, enable_dp_attention=True)"
    assert size([arguments, *sglang(ranks=("DP0 TP0", "DP1 TP1"))])["bytes_per_token"] == 64 * KIB
    assert (
        size(sglang(3, ranks=["PP0"]) + sglang(5, ranks=["PP1"]), "--pp", 2)["bytes_per_token"] == 128 * KIB
    )


@pytest.mark.parametrize(
    "memory",
    [
        "Memory profiling results: total_gpu_memory=9.00GiB kv_cache_size=4.00GiB gpu_memory_utilization=0.90",
        "model weights take 1.00GiB; the rest of the memory reserved for KV Cache is 4.00GiB.",
        "Initial free memory 9.0 GiB, reserved 4.0 GiB memory for KV Cache as specified by kv_cache_memory_bytes",
        "Auto set (4.0/15.0) GiB for KV cache on node 0, with 9.0 GiB requested memory",
        "Available KV cache memory: 8.0 GiB\nOverriding num_gpu_blocks=8192 with num_gpu_blocks_override=4096",
    ],
)
def test_memory_lines(size, memory):
    lines = [
        memory,
        "# GPU blocks: 4096, # CPU blocks: 9",
        "Maximum concurrency for 60000 tokens per request: 1.09x",
    ]
    assert size(lines, "--cards", 1)["bytes_per_token"] == 64 * KIB


def test_a_log_without_memory_works_with_the_advised_config(size, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    lines = ["# GPU blocks: 4096, # CPU blocks: 9"]
    assert size(lines, "--cards", 1, code=1)["error"]["hint"] == Mentions("--config")
    assert size(lines, "--cards", 1, "--config", tmp_path)["bytes_per_token"] == 256 * KIB


@pytest.mark.parametrize(
    ("lines", "fact"),
    [
        (vllm(model="/m/DeepSeek-V4"), "8,192"),
        ([*vllm(), "kv lcm block sizes 256"], "8,192"),
        ([*vllm(), "Add 2 padding layers, may waste at most 5.00% KV cache memory"], "8,192"),
        (vllm(model="/m/GLM-5.2"), "indexers"),
        (vllm(model="/m/DeepSeek-V3.2-W8A8"), "indexers"),
        (["Resolved architecture: DeepseekV32ForCausalLM", *vllm()], "indexers"),
        ([line.replace("_TP", "_PP") for line in vllm()], "uneven"),
        (["Mamba Cache is allocated. max_mamba_cache_size: 9,", *sglang()], "recurrent"),
    ],
)
def test_a_figure_comes_with_its_condition(size, lines, fact):
    assert size(lines, "--cards", 2)["conditions"] == [Mentions(fact)]
    assert size(lines, "--cards", 2, text=True).count(fact) == 1
    assert size([*lines, *vllm()])["conditions"] == []


@pytest.mark.parametrize("name", ["DeepSeek-V3.1", "DeepSeek-V3-2503"])
def test_a_model_without_indexers_has_no_condition(size, name):
    assert size(vllm(model=f"/m/{name}"), "--cards", 2)["conditions"] == []


def test_prompts_zero_bytes_and_other_encodings_change_nothing(size):
    noise = [
        "Received request 1: prompt: 'non-default args: {} GPU KV cache size: 5 tokens'",
        "Receive: obj=GenerateReqInput(text='max_total_num_tokens=5, GPU KV cache size: 5 tokens')",
        "Received request 2: prompt: 'max_total_num_tokens=5, '",
    ]
    answer = size(["\0" * 5000, "caf\udce9 ", *vllm(), *noise])
    assert answer["bytes_per_token"] == 128 * KIB


def test_a_driver_without_markers_sees_every_line():
    class Driver:
        def read_line(self, line):
            return EngineObservation(kv_tokens=4, kv_memory_bytes=40) if line == "room" else None

    log = from_engine.EngineLog({**load_plugins().drivers, "own": Driver()})
    log.add("a\nroom\nb\n")
    assert log.compute_figure(cards=1).bytes_per_token == 10


def test_a_restart_loop_is_bounded(size, monkeypatch):
    monkeypatch.setattr(from_engine, "MAX_START_LINES", 12)
    answer = size(vllm(1) * 9 + vllm())
    assert answer["bytes_per_token"] == 128 * KIB
    assert Mentions("12", "50") in answer["notes"]


@pytest.fixture
def trace(tmp_path):
    path = tmp_path / "qa.jsonl"
    path.write_text((json.dumps({"question": "x" * 1000, "answer": ""}) + "\n") * 2 + "{broken\n")
    return path


@pytest.mark.orjson
def test_the_logged_block_size_counts_for_hits(size, trace):
    lines = [
        *vllm(),
        "Setting attention block size to 784 tokens to ensure that attention page size is >= mamba",
    ]
    assert size(lines, "--trace", trace)["max_hit_rate"] == pytest.approx(784 / 2000)
    given = size(lines, "--trace", trace, "--block-size", 128)
    assert (given["block_tokens"], given["disagreements"]) == (128, [Mentions("784", "128")])


@pytest.mark.orjson
def test_results_are_shown_when_a_later_step_fails(size, trace, tmp_path):
    options = ("--trace", trace, "--bytes-per-token", 4e9, "--evict-high", 90)
    answer = size(vllm(), *options, code=1)
    assert (answer["error"]["code"], answer["max_hit_rate"]) == ("sizing.pool", pytest.approx(896 / 2000))
    text = size(vllm(), *options, code=1, text=True)
    assert text.index("qa.jsonl:3") < text.index("knee") < text.index("--nodes")
    nodes = re.search(r"--nodes (\d+)", answer["error"]["hint"])[1]
    assert size(vllm(), *options, "--nodes", nodes)["pool_bytes"] == answer["pool_bytes"]
    for option in ("--trace", "--config"):
        assert size(vllm(), option, tmp_path / "missing", code=1)["bytes_per_token"] == 128 * KIB
