"""An engine whose pool is missing, with the real daemon, MemCache and gateway."""

import json
import os
import time
import urllib.request

import pytest

from kvtierd.plan.engines.pool_wait import WITHOUT_POOL
from kvtierd.tools.load.stream import complete
from tests.support.demo_node import ask, kvtierctl, units
from tests.support.gateway_lab import GatewayNode, wait_for_workers
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(240)]
ENGINE = {"args": {"preset": "tiny", "l3-init-deadline": "1s"}}


def hits_the_pool(node):
    prompt = os.urandom(200).hex()
    cold = ask(node, prompt)
    time.sleep(0.3)  # blocks are saved in the background
    urllib.request.urlopen(f"{node.engines['ref']}/reset_prefix_cache", b"", 30).close()
    warm = ask(node, prompt)
    assert warm.text == cold.text
    return warm.usage["kvtier"]["l3_tokens"] > 0


@pytest.mark.parametrize(
    ("endpoint", "missing", "then"),
    [
        pytest.param("relay", ["pool-0"], "join", marks=pytest.mark.release),
        ("relay", ["pool-0", "meta-main"], "join"),
        pytest.param("direct", ["pool-0", "meta-main"], "restart", marks=pytest.mark.release),
    ],
)
def test_it_serves_after_the_wait_and_uses_the_pool_when_it_comes(endpoint, missing, then):
    node = GatewayNode({"meta": {"endpoint": endpoint}}, engine=ENGINE, count=1)

    def engine():
        return units(node)["engine-ref"]

    with node:
        node.configure({"pool": {"engine_wait": "3s"}})
        kvtierctl(node, "reload")
        (planned,) = json.loads(kvtierctl(node, "plan", "--json"))["engine_waits"]
        assert (planned["seconds"], planned["then"]) == (3, then)
        kvtierctl(node, "stop", "ref", *missing)
        began = time.monotonic()
        node.client.control_unit("ref", "ACTION_START", 0)
        wait_until(lambda: engine().state == "planned" and "after 3.0s" in engine().reason)
        pid = wait_until(lambda: engine().pid)
        assert time.monotonic() - began >= 3
        wait_until(lambda: engine().state == "degraded")
        assert engine().reason.startswith(f"{WITHOUT_POOL}: waits for kvtier-pool-0")
        wait_for_workers(node, 1)
        port = int(node.url.rpartition(":")[2])
        assert complete("127.0.0.1", port, model="refengine", prompt="a b " * 99, max_tokens=2).text
        print(kvtierctl(node, "status", code=1))
        if "meta-main" in missing:
            node.stop_daemon()
            node.start_daemon()
            wait_until(lambda: engine().reason.startswith(WITHOUT_POOL))
        assert "nothing changed" in kvtierctl(node, "apply")
        if then == "restart":  # a change of the pool does not concern it either
            node.configure({"pool": {"holders": 2}})
            assert "engine-ref" not in kvtierctl(node, "apply")
            node.configure({"engine": {"ref": {"args": {"l3-init-deadline": "2s"}}}})
            assert "engine-ref" in kvtierctl(node, "apply", "--dry-run")
        assert (engine().pid, engine().state, engine().stale) == (pid, "degraded", False)
        kvtierctl(node, "start", *reversed(missing))
        node.wait_ready()
        wait_until(lambda: hits_the_pool(node))
        assert (engine().pid == pid) == (then == "join")
