"""The gateway as a unit of a real daemon: restarts and faults."""

import json
import signal
import socket

import psutil
import pytest

from kvtierd.workload.demo import free_ports
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, ask, errors, reference_texts
from tests.support.gateway_lab import GATEWAY, GatewayNode
from tests.support.waiting import wait_until

KEY = "a-key-1-" * 4


@pytest.fixture(scope="module")
def node():
    with GatewayNode(count=1) as started:
        started.wait_ready()
        engine = started.pid("kvtier-engine-ref")
        yield started
        assert started.pid("kvtier-engine-ref") == engine


def wait_for_restart(node, before) -> None:
    wait_until(
        lambda: (now := node.unit(GATEWAY)).restarts > before.restarts and now.state == "ready",
        60,
        "a restart",
    )
    assert not ask(node.url, "hello").error


def test_restart_and_apply_refuse_no_connection(node) -> None:
    main = psutil.Process(node.pid(GATEWAY))
    [first] = main.children()
    with Load(node.url, reference_texts(node.engines["ref"])) as load:
        kvtierctl(node, "restart", "gateway")
        before = node.unit(GATEWAY)
        node.configure({"gateway": {"policy": "round_robin"}})
        kvtierctl(node, "apply", "--yes")
        wait_for_restart(node, before)
        load.wait_for_more(20)
    assert not errors(load.answers)
    wait_until(lambda: len(main.children()) == 1, 60, "the old servers have ended")
    assert not first.is_running()
    assert not node.unit(GATEWAY).stale

    node.stop_daemon()
    node.start_daemon()
    node.wait_ready()
    assert (node.unit(GATEWAY).pid, node.unit(GATEWAY).stale) == (main.pid, False)


@pytest.mark.parametrize("victim", ["launcher", "server"])
def test_a_killed_gateway_comes_back_with_its_workers(node, victim) -> None:
    before = node.unit(GATEWAY)
    main = psutil.Process(before.pid)
    (main if victim == "launcher" else main.children()[-1]).kill()
    wait_for_restart(node, before)


def test_a_frozen_gateway_is_killed_and_started(node) -> None:
    before = node.unit(GATEWAY)
    psutil.Process(before.pid).children()[-1].send_signal(signal.SIGSTOP)
    wait_for_restart(node, before)


def test_it_waits_for_a_taken_port(node) -> None:
    kvtierctl(node, "stop", "gateway")
    with socket.create_server(("127.0.0.1", int(node.url.rpartition(":")[2]))):
        kvtierctl(node, "start", "gateway", "--wait", "0")
        wait_until(
            lambda: f"pid {psutil.Process().pid}" in node.unit(GATEWAY).reason, 30, "the holder is named"
        )
    wait_until(lambda: node.unit(GATEWAY).state == "ready", 60, "the gateway starts")


def test_a_new_port_stops_and_starts_it(node) -> None:
    before, [port] = node.unit(GATEWAY), free_ports(1)
    node.configure({"gateway": {"port": port}})
    node.url = f"http://127.0.0.1:{port}"
    kvtierctl(node, "apply", "--yes")
    wait_for_restart(node, before)
    assert node.unit(GATEWAY).pid != before.pid


def test_with_a_bad_key_file_the_old_server_stays_and_a_start_fails_for_good(node, tmp_path) -> None:
    (key_file := tmp_path / "gateway.key").write_text(KEY)
    key_file.chmod(0o600)
    before = node.unit(GATEWAY)
    node.configure({"gateway": {"api_key_file": str(key_file)}})
    kvtierctl(node, "apply", "--yes")
    wait_until(lambda: ask(node.url, "hello").status == 401, 60, "the new server")

    key_file.write_text("")
    assert "gateway.key" in node.kvtierctl("restart", "gateway").stdout
    assert not ask(node.url, "hello", headers={"Authorization": f"Bearer {KEY}"}).error

    psutil.Process(before.pid).kill()
    wait_until(lambda: node.unit(GATEWAY).state == "failed", 60, "the start fails")
    assert "gateway.key" in node.unit(GATEWAY).reason

    node.configure({"gateway": {"api_key_file": None}})
    kvtierctl(node, "apply", "--yes")
    wait_until(lambda: node.unit(GATEWAY).state == "ready", 60, "the gateway starts")


def test_the_advice_for_a_taken_metrics_port_brings_the_gateway_back():
    """Two gateways on one machine that plan at once choose the same default."""

    def is_ready():
        return node.unit("gateway-main").state == "ready"

    node = GatewayNode(count=1)
    node.configure({"gateway": {"metrics_port": None}})
    with node:
        options = json.loads((node.directory / "state/gateway/smg.json").read_text())["options"]
        port = options["prometheus_port"]
        kvtierctl(node, "stop", "gateway")
        with socket.create_server(("127.0.0.1", port)):
            node.kvtierctl("start", "gateway", "--wait", "0")
            wait_until(lambda: f"port {port} is held" in str(node.status().problems), 60, node.describe)
            assert "run kvtierctl apply" in str(node.status().problems)

            kvtierctl(node, "apply")
            wait_until(is_ready, 60, node.describe)

            node.configure({"gateway": {"metrics_port": port}})
            assert "[gateway] metrics_port" in node.kvtierctl("apply").stderr
