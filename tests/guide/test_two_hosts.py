"""The guide's second deployment: vllm-ascend 0.13 with data parallelism over two hosts, two API servers and no L1.

Each host has one rank and the tiny Llama, since vLLM 0.13 has no MLA for CPUs.
"""

import functools
import signal
import time

import psutil
import pytest

from kvtierd.workload.demo import free_ports
from tests.engines.connector_lab import IN_ENGINE, EngineClient
from tests.engines.connector_load import Load, ask_right, assert_prompt_logprobs_are_computed, stored_prompt
from tests.guide.guide_lab import NEIGHBOUR, GuideLab
from tests.support.demo_node import kvtierctl

ENGINE = "vllm1"
UNIT = f"engine-{ENGINE}"

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(2400)]


@pytest.fixture(scope="module")
def lab():
    args = {
        "tensor-parallel-size": 1,
        "data-parallel-size": 2,
        "data-parallel-size-local": 1,
        "data-parallel-rpc-port": free_ports(1)[0],
        "api-server-count": 2,
        "enable-prefix-caching": False,
        "async-scheduling": False,
    }
    engine = {
        "devices": [0],
        "idle_probe": "3s",
        "args": args,
        "env": {"OMP_NUM_THREADS": "1", "PYTHONPATH": IN_ENGINE},
    }
    policy = {
        "engine_hung": "20s",
        "engine_hung_busy": "40s",
        "actions_per_hour": 20,
        "engine_actions_per_hour": 10,
    }
    lab = GuideLab({"policy": policy}, engines=1, neighbour=True, engine=engine)
    head = lab.node.read_settings()
    lab.node.configure({"pool": {"dram": "1GiB"}})
    lab.cluster["b"].configure(
        {"engine": {NEIGHBOUR: None, ENGINE: head["engine"][ENGINE]}, "gateway": head["gateway"]}
    )
    with lab:
        yield lab


@pytest.fixture(scope="module")
def ranks(lab):
    make_client = functools.partial(EngineClient, ENGINE, "v013", lab.model, lab.ports[ENGINE])
    return [make_client(headers={"X-data-parallel-rank": rank}) for rank in "01"]


def assert_ranks_share_blocks(ranks, reference):
    for storing, loading in (ranks, ranks[::-1]):
        tokens = stored_prompt(storing, reference)
        assert ask_right(loading, reference, tokens).pool_tokens == len(tokens) // 128 * 128


def test_each_host_loads_what_the_other_has_stored(lab, ranks, reference):
    assert_ranks_share_blocks(ranks, reference)
    kvtierctl(lab.node, "verify", ENGINE, "--yes")
    for node in lab.cluster.nodes.values():
        status = kvtierctl(node, "status")
        assert "routes to 1 of 1 engine" in status
        assert "without the pool" not in status


def test_a_request_for_the_prompts_log_probabilities_is_right_on_each_host(lab, ranks, reference):
    for rank in ranks:
        assert_prompt_logprobs_are_computed(rank, reference)


@pytest.mark.parametrize(
    ("name", "how"),
    [
        ("a", signal.SIGKILL),
        pytest.param("b", signal.SIGKILL, marks=pytest.mark.search),
        ("b", signal.SIGSTOP),
    ],
)
def test_it_recovers_from_a_lost_part_under_load(lab, ranks, reference, name, how):
    nodes = lab.cluster.nodes.values()
    old_pids = {node.pid(UNIT) for node in nodes}
    main = psutil.Process(lab.cluster[name].pid(UNIT))
    with Load({"v013": [*ranks, ranks[0]]}, clients=2) as load:
        lab.wait_until(lambda: len(load.hits("v013")) >= 4, "hits")
        for process in main.children(recursive=True) if how == signal.SIGSTOP else [main]:
            process.send_signal(how)
        lab.wait_until(
            lambda: {0, *old_pids}.isdisjoint(node.pid(UNIT) for node in nodes), "both parts start again"
        )
        lab.wait_ready()
        back_at = time.monotonic()
        lab.wait_until(lambda: len(load.hits("v013", back_at)) >= 4, "hits again")

    assert [request.error for request in load.requests if request.error and request.began > back_at] == []
    assert [request.answer for request in load.requests if request.is_wrong(reference)] == []
    assert_ranks_share_blocks(ranks, reference)
