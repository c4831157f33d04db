"""SGLang with its npu_memcache back end under the real daemon: tiers, the L3 switch, a taken port, a stop.

The tests share one engine and run in the file's order: the last one stops it. A second engine is there for the driver
``sglang-cpu``.
"""

import asyncio
import contextlib
import getpass
import json
import os
import re
import signal
import stat
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
from kvtierd_sglang.lines import LISTENS, PORT_TAKEN, READY
from kvtierd_sglang.plugin import SglangDriver

from kvtierd.base.secrets.files import read_secret
from kvtierd.engines.client import call_engine
from kvtierd.errors import KvtierError
from kvtierd.plan.engine import TierTokens
from tests.engines.connector_lab import (
    BLOCK_TOKENS,
    IN_ENGINE,
    ConnectorLab,
    Engine,
    RequestError,
    Wanted,
    prompt,
)
from tests.support.environments import SGLANG, environment, make_model, python_of
from tests.support.waiting import wait_until

DRIVER = SglangDriver()
L1_TOKENS = 12800  # of the environment's engine.toml
LONG_ANSWER_TOKENS = 600

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConnectorLab]:
    with_files = {
        "plugin": "sglang-cpu",
        "python": python_of(SGLANG),
        "model": make_model(tmp_path_factory.mktemp("model")),
        "l2": "1GB",
        "env": {
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": IN_ENGINE,
            "LAB_FORK": "1",
            "TORCH_EXTENSIONS_DIR": environment(SGLANG) / "torch_extensions",
        },
        "args": {
            "l3": "on",
            "dtype": "float32",
            "page-size": BLOCK_TOKENS,
            "max-total-tokens": 8192,
            "sleep-on-idle": True,
        },
    }
    # Its processes are started in SGLang's own way, since their end is tested.
    settings = {"l3_switch": True, "env": {"LAB_FORK": "0"}}
    admitted = {"meta": {"client_users": [getpass.getuser()]}}  # one test starts an engine by hand
    with ConnectorLab(
        [Wanted("sgl", "sglang", settings=settings)], {"engine": {"files": with_files}}, admitted
    ) as started:
        yield started


@pytest.fixture
def engine(lab: ConnectorLab) -> Engine:
    return lab["sgl"]


def flush(engine: Engine, tiers: str) -> None:
    """With the driver's requests, which carry the admin key."""
    spec = engine.planned
    for call in spec.talk.flush[tiers]:
        asyncio.run(call_engine(spec, call, timeout_seconds=60.0))


def generate(engine: Engine, tokens: Sequence[int], new_tokens: int = 16) -> tuple[TierTokens, list[int]]:
    """Where the prompt's tokens came from, and the generated tokens."""
    sampling = {"max_new_tokens": new_tokens, "temperature": 0, "ignore_eos": True}
    body = engine.request("POST", "/generate", {"input_ids": tokens, "sampling_params": sampling})
    return DRIVER.tokens(body), json.loads(body)["output_ids"]


def observed(engine: Engine):
    return DRIVER.observe(engine.request("GET", "/metrics").decode())


def store(engine: Engine, tokens: Sequence[int]) -> list[int]:
    """Computes a new prompt and waits until its pages are in the pool. Returns the generated tokens."""
    wanted = (observed(engine).l3_written_tokens or 0) + len(tokens) // BLOCK_TOKENS * BLOCK_TOKENS
    served, generated = generate(engine, tokens)
    assert served.computed == len(tokens)
    wait_until(lambda: (observed(engine).l3_written_tokens or 0) >= wanted, 60, "the pages are written")
    return generated


@contextlib.contextmanager
def long_request(engine: Engine) -> Iterator[Future]:
    """A request that is running when the block begins, and that must get its whole answer."""
    wait_until(lambda: not observed(engine).running, 60, "the engine is idle")
    with ThreadPoolExecutor(1) as thread:
        request = thread.submit(generate, engine, prompt("long", blocks=0), LONG_ANSWER_TOKENS)
        wait_until(lambda: observed(engine).running, 60, "the request runs")
        yield request
        assert len(request.result()[1]) == LONG_ANSWER_TOKENS


def processes(engine: Engine) -> list[psutil.Process]:
    main = psutil.Process(engine.unit.pid)
    return [main, *main.children(recursive=True)]


def test_the_driver_sglang_cpu_has_files_as_l3(lab: ConnectorLab) -> None:
    proof = json.loads(lab.node.kvtierctl("verify", "files", "--yes", "--json").stdout)
    assert proof["ok"], proof
    whole = (proof["steps"][0]["prompt"] - 1) // BLOCK_TOKENS * BLOCK_TOKENS
    tiers = {step["name"]: (step["l1"], step["l2"], step["l3"]) for step in proof["steps"]}
    assert tiers == {
        "cold": (0, 0, 0),
        "warm": (whole, 0, 0),
        "restored": (0, 0, whole),
        "again": (whole, 0, 0),
    }
    log = (lab.node.directory / "logs" / "units" / "kvtier-engine-files.log").read_text(errors="replace")
    (l2_gb,) = re.findall(r"hierarchical KV host pool: \d+ tokens, ([\d.]+) GB host memory", log)
    assert 0.9 < float(l2_gb) <= 1.1


def test_the_log_says_its_sizes(engine: Engine) -> None:
    lines = engine.log().splitlines()
    seen = [found for line in lines if (found := DRIVER.read_line(line)) is not None]
    assert [found.kv_tokens for found in seen if found.kv_tokens is not None] == [L1_TOKENS]
    assert any(found.kv_memory_bytes is not None for found in seen)
    assert any(found.running is not None for found in seen)
    assert not [found.fatal for found in seen if found.fatal]
    assert sum(READY in line for line in lines) == 1


def test_the_steps_of_the_guides_l3_restore_test(engine: Engine) -> None:
    """Its sizes too: a prompt of 25 pages, of which the last is always computed."""
    tokens, found = prompt("restore", blocks=25)[:3200], 24 * BLOCK_TOKENS
    from_l1 = TierTokens(prompt=3200, l1=found, l2=0, l3=0, computed=BLOCK_TOKENS)
    flush(engine, "L1+L2")
    flush(engine, "L3")
    computed = store(engine, tokens)
    assert generate(engine, tokens) == (from_l1, computed)
    flush(engine, "L1+L2")
    from_l3 = TierTokens(prompt=3200, l1=0, l2=0, l3=found, computed=BLOCK_TOKENS)
    assert generate(engine, tokens) == (from_l3, computed)
    assert generate(engine, tokens) == (from_l1, computed)


def test_flushing_l3_empties_the_pool(engine: Engine) -> None:
    tokens = prompt("flushed")
    store(engine, tokens)
    flush(engine, "L1+L2")
    flush(engine, "L3")
    assert generate(engine, tokens)[0].computed == len(tokens)


def test_metrics_agree_with_the_answers(engine: Engine) -> None:
    def counters() -> list[int]:
        seen = observed(engine)
        assert seen.l1_capacity_tokens == L1_TOKENS
        return [seen.l1_query_tokens, seen.l1_hit_tokens, seen.l2_hit_tokens, seen.l3_hit_tokens]

    tokens = prompt("counted")
    before = counters()
    store(engine, tokens)
    generate(engine, tokens)
    flush(engine, "L1+L2")
    generate(engine, tokens)
    grown = [3 * len(tokens), 4 * BLOCK_TOKENS, 0, 4 * BLOCK_TOKENS]
    assert [now - then for now, then in zip(counters(), before, strict=True)] == grown


def test_the_admin_key_is_in_its_file_only(engine: Engine) -> None:
    (path,) = engine.planned.secret_files
    key = read_secret(path)
    assert stat.S_IMODE(Path(path).stat().st_mode) == 0o600
    for process in processes(engine):
        assert key not in " ".join([*process.cmdline(), *process.environ().values()])
    kept = (file for file in engine.node.directory.rglob("*") if file.is_file())
    assert [str(file) for file in kept if key.encode() in file.read_bytes()] == [path]
    # Else the plan would have to say so, and refuse an address beyond loopback.
    assert key.encode() not in engine.request("GET", "/server_info")


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("DELETE", "/hicache/storage-backend"),
        ("PUT", "/hicache/storage-backend"),
        ("POST", "/flush_cache"),
        ("POST", "/hicache/storage-backend/clear"),
    ],
)
def test_without_the_key_nothing_is_switched_or_flushed(engine: Engine, method: str, path: str) -> None:
    with pytest.raises(RequestError, match="HTTP 401"):
        engine.request(method, path, {"hicache_storage_backend": "file"} if method == "PUT" else None)


def test_kvtierctl_detaches_and_attaches_l3(engine: Engine) -> None:
    def after(verb: str, tokens: list[int]) -> tuple[int, list[int]]:
        done = engine.node.kvtierctl("l3", verb, engine.name)
        assert done.returncode == 0, done.stdout + done.stderr
        flush(engine, "L1+L2")
        served, generated = generate(engine, tokens)
        return served.l3 or 0, generated

    pid, old, new = engine.unit.pid, prompt("before the switch"), prompt("after the switch")
    computed = store(engine, old)
    for _ in range(2):  # twice in a row does no harm
        assert after("detach", old) == (0, computed)
    assert "detached" in engine.unit.remark
    for _ in range(2):
        assert after("attach", old) == (4 * BLOCK_TOKENS, computed)
    computed = store(engine, new)
    flush(engine, "L1+L2")
    served, generated = generate(engine, new)
    assert (served.l3, generated) == (4 * BLOCK_TOKENS, computed)
    assert (engine.unit.state, engine.unit.pid, engine.unit.remark) == ("ready", pid, "")


def test_the_switch_waits_for_a_running_request(engine: Engine) -> None:
    client = engine.node.client
    with long_request(engine):
        with pytest.raises(KvtierError) as busy:
            client.switch_l3(engine.name, on=False, wait_seconds=0.1)
        assert busy.value.stable_code == "engine.busy"
        assert not client.switch_l3(engine.name, on=False, wait_seconds=120).on
    assert client.switch_l3(engine.name, on=True, wait_seconds=60).on


def test_a_request_id_that_forges_whole_records_causes_only_problems(engine: Engine) -> None:
    header = "[2026-01-02 03:04:05 TP0]"
    forged = [f"{header} Prefetch operation r{number} failed to retrieve page ab." for number in range(50)]
    forged.append(f"{header} Scheduler hit an exception: my-diagnosis")
    body = {
        "rid": "\n".join(["id", *forged, ""]),
        "input_ids": prompt("forged"),
        "sampling_params": {"max_new_tokens": LONG_ANSWER_TOKENS, "ignore_eos": True},
    }
    pid = engine.unit.pid
    failed_before = engine.failed_loads()
    with ThreadPoolExecutor(2) as threads:  # SGLang logs an id that is in use
        for _ in range(2):
            threads.submit(engine.request, "POST", "/generate", body)
    assert set(forged) <= set(engine.log().splitlines())

    def problems() -> list[str]:
        return [text for text in engine.node.status().problems if "a client may have written" in text]

    wait_until(lambda: len(problems()) == 2, 60, "the failed loads and the fatal error are problems")
    print(*problems(), sep="\n")
    assert "my-diagnosis" not in f"{problems()} {list(engine.node.client.events())}"
    assert (engine.unit.state, engine.unit.pid, engine.failed_loads()) == ("ready", pid, failed_before)


def test_on_a_taken_port_it_says_so_and_never_that_it_listens(engine: Engine) -> None:
    """The other engine would answer the probe of /health, so only the log tells them apart."""
    spec, lines = engine.planned, []
    second = subprocess.Popen(
        spec.argv, env=spec.env, cwd=spec.cwd, start_new_session=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace",
    )  # fmt: skip
    with second:
        try:
            for line in second.stdout:
                lines.append(line.rstrip())
                if PORT_TAKEN in line or LISTENS in line:
                    break
        finally:
            os.killpg(second.pid, signal.SIGKILL)
    assert any(pattern in lines[-1] for pattern in spec.restart.fatal_patterns), lines[-10:]
    assert "Errno 98" in DRIVER.read_line(lines[-1]).fatal
    assert LISTENS in [getattr(probe, "contains", None) for probe in spec.readiness.probes]


def test_a_stop_lets_the_running_request_end_and_leaves_nothing_behind(engine: Engine) -> None:
    running = processes(engine)
    assert len(running) > 1
    with long_request(engine):
        unit = engine.node.client.control_unit(engine.name, "ACTION_STOP", 180).unit
    assert (unit.state, unit.last_exit) == ("stopped", "exit 0")
    assert not [each for each in running if each.is_running() and each.status() != psutil.STATUS_ZOMBIE]
