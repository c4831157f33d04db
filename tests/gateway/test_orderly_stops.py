"""Every orderly stop of an engine passes through the real gateway without a failed request."""

import json
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from tests.support.cluster_lab import Cluster
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, ask, errors, reference_texts
from tests.support.gateway_lab import GATEWAY, GatewayNode, wait_for_workers
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]


def states(node: GatewayNode) -> dict[str, str]:
    return {w.unit.removeprefix("kvtier-engine-"): w.state for w in node.status().gateway.workers}


def test_restart_stop_drain_and_removal_lose_no_request() -> None:
    with GatewayNode() as node:
        with Load(node.url, reference_texts(node.engines["ref"]), pause_seconds=0.2) as load:
            kvtierctl(node, "restart", "ref")
            assert states(node) == {"ref": "in", "ref2": "in"}
            for verb in ("stop", "drain"):
                kvtierctl(node, verb, "ref")
                (worker,) = json.loads(kvtierctl(node, "why", "ref", "--json"))["workers"]
                assert (worker["state"], worker["reason"]) == ("out", "it is stopped")
                kvtierctl(node, "start", "ref")
                assert states(node) == {"ref": "in", "ref2": "in"}
            node.configure({"engine": {"ref2": None}})
            kvtierctl(node, "apply")
            wait_until(lambda: states(node) == {"ref": "in"}, 60, "ref2 is gone")
            load.wait_for_more(8)
        assert errors(load.answers) == []
        kvtierctl(node, "stop", "--all")
        kinds = [event.kind for event in node.client.events(last=1000)]
        assert (kinds.count("engine.drained"), kinds.count("gateway.unconfirmed")) == (5, 0)


def test_an_aborted_drain_goes_back_in_and_a_frozen_gateway_blocks_no_stop() -> None:
    with GatewayNode(count=1) as node:
        texts, pid = reference_texts(node.engines["ref"]), node.pid("kvtier-engine-ref")
        with Load(node.engines["ref"], texts, pause_seconds=0):  # past the gateway, so the drain lasts
            node.client.control_unit("ref", "ACTION_RESTART", 0.0)
            wait_until(lambda: states(node) == {"ref": "out"}, 30, "ref is out")
            node.stop_daemon()
        prompt = next(iter(texts))
        wait_until(lambda: not ask(node.url, prompt).error, 30, "ref is back in, without a daemon")
        assert psutil.pid_exists(pid)
        node.start_daemon()
        wait_until(lambda: node.pid("kvtier-engine-ref") not in {0, pid}, 30, "the next daemon restarts ref")
        wait_until(lambda: states(node) == {"ref": "in"}, 30, "ref is in")
        for relay in psutil.Process(node.pid(GATEWAY)).children():
            relay.suspend()  # the supervisor kills it later
        kvtierctl(node, "stop", "ref")
        assert "gateway.unconfirmed" in [event.kind for event in node.client.events(last=1000)]


def test_nodes_take_turns_and_the_list_outlives_their_daemons() -> None:
    cluster = Cluster(3, {"gateway": {"nodes": ["a"]}})
    port = cluster["a"].read_settings()["gateway"]["port"]
    for name, node in cluster.nodes.items():
        node.configure({"engine": {"ref": {"host": cluster.addresses[name]}}})
    with cluster:
        a, url, fewest = cluster["a"], f"http://127.0.0.1:{port}", 3
        wait_for_workers(a, 3, 150)
        with Load(url, reference_texts(url), pause_seconds=0.3) as load, ThreadPoolExecutor() as threads:
            restarts = [
                threads.submit(n.client.control_unit, "ref", "ACTION_RESTART", 200.0)
                for n in cluster.nodes.values()
            ]
            while not all(restart.done() for restart in restarts):
                fewest = min(fewest, sum(w.state == "in" for w in a.status().gateway.workers))
                time.sleep(0.2)
        assert [restart.result().unit.restarts for restart in restarts] == [1, 1, 1]
        assert (fewest, errors(load.answers)) == (2, [])
        file = Path(json.loads(a.client.get_plan().plan_json)["gateway"]["workers_file"])
        written = file.stat().st_mtime_ns
        cluster["b"].stop_daemon(signal.SIGKILL)
        a.stop_daemon(signal.SIGKILL)
        a.start_daemon()
        wait_for_workers(a, 3)
        assert file.stat().st_mtime_ns == written
