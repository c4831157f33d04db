"""The real vLLM with a data-parallel rank on each of two nodes: whichever part is lost, the engine comes back whole."""

import json
import os
import signal
import time
import urllib.request
from collections.abc import Iterator

import psutil
import pytest

from kvtierd.workload.demo import free_ports
from tests.engines.connector_lab import POLL_SECONDS
from tests.engines.vllm_cpu_client import SMALL_ENGINE
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.environments import VLLM_CPU, make_model, python_of
from tests.support.nodes import merge
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(2400)]
POLICY = {"engine_hung": "10s", "engine_hung_busy": "20s"}


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    engine = {
        "python": python_of(VLLM_CPU),
        "model": make_model(tmp_path_factory.mktemp("model")),
        "idle_probe": "3s",
        "args": {
            "data-parallel-size": 2,
            "data-parallel-size-local": 1,
            "data-parallel-rpc-port": free_ports(1)[0],
            "api-server-count": 1,
            "l3": "off",
        },
        "env": {"VLLM_HOST_IP": "127.0.0.1", "LAB_FORK": "1"},
    }
    settings = {"pool": {"dram": "256MiB"}, "policy": POLICY, "engine": {"ref": merge(SMALL_ENGINE, engine)}}
    with Cluster(2, STATIC, {"engine": {"ref": {"args": None}}}, settings) as cluster:
        wait_until(lambda: serves(cluster), 600, cluster.told, POLL_SECONDS)
        yield cluster


def serves(lab: Cluster) -> bool:
    """Whether both parts are ready and each rank answers."""
    if not all((unit := node.unit("engine-ref")) and unit.state == "ready" for node in lab.nodes.values()):
        return False
    body = json.dumps({"model": "tiny", "prompt": "two hosts", "max_tokens": 1}).encode()
    for rank in "01":
        headers = {"Content-Type": "application/json", "X-data-parallel-rank": rank}
        request = urllib.request.Request(
            f"http://127.0.0.1:{lab['a'].engine_port}/v1/completions", body, headers
        )
        with urllib.request.urlopen(request, timeout=30) as answer:
            assert json.load(answer)["usage"]["completion_tokens"] == 1
    return True


def restarts(lab: Cluster) -> list[int]:
    return [node.unit("engine-ref").restarts for node in lab.nodes.values()]


@pytest.mark.parametrize(
    ("name", "how"),
    [
        ("a", signal.SIGKILL),
        pytest.param("b", signal.SIGKILL, marks=pytest.mark.search),
        ("b", signal.SIGSTOP),
    ],
)
def test_it_serves_again_after_one_restart_of_each_part(lab: Cluster, name: str, how: signal.Signals) -> None:
    wanted, main = [count + 1 for count in restarts(lab)], psutil.Process(lab[name].pid("engine-ref"))
    for process in main.children(recursive=True) if how == signal.SIGSTOP else [main]:
        os.kill(process.pid, how)
    lost_at = time.time()

    wait_until(lambda: restarts(lab) == wanted and serves(lab), 600, lab.told, POLL_SECONDS)

    events = [e for node in lab.nodes.values() for e in node.client.events() if e.unit == "kvtier-engine-ref"]
    started_at = max(e.at for e in events if e.kind == "started")
    print(
        f"{how.name} on {name}: both run after {started_at - lost_at:.1f} s and serve {time.time() - started_at:.0f} s later"
    )
    print(
        *(
            f"{e.at - lost_at:6.1f} {e.kind} {e.message}"
            for e in sorted(events, key=lambda e: e.at)
            if e.at > lost_at
        ),
        sep="\n",
    )
    assert restarts(lab) == wanted
