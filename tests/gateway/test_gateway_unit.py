"""The gateway as a unit of a real daemon, with the real SMG: restarts and faults."""

from __future__ import annotations

import signal
import socket
import venv

import psutil
import pytest

from kvtierd.workload.demo import free_ports
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, ask, errors, reference_texts
from tests.support.gateway_lab import GATEWAY, GatewayNode
from tests.support.waiting import wait_until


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


def test_without_the_package_the_old_server_stays_and_a_start_fails_for_good(node, tmp_path) -> None:
    venv.create(tmp_path, symlinks=True)
    bare_python = tmp_path / "bin" / "python"
    node.configure({"gateway": {"python": bare_python}})
    assert "cannot import SMG" in node.kvtierctl("apply", "--yes").stderr

    # As if the package were removed between apply's check and the start.
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\n[ "$2" = "import smg.router" ] || exec {bare_python} "$@"\n')
    python.chmod(0o755)
    node.configure({"gateway": {"python": python}})
    kvtierctl(node, "apply", "--yes")
    wait_until(lambda: "pip install smg" in node.unit(GATEWAY).reason, 60, "the failure is shown")
    assert (node.unit(GATEWAY).state, node.unit(GATEWAY).stale) == ("degraded", True)
    assert not ask(node.url, "hello").error

    psutil.Process(node.unit(GATEWAY).pid).kill()
    wait_until(lambda: node.unit(GATEWAY).state == "failed", 60, "the start fails")
    assert "pip install smg" in node.unit(GATEWAY).reason

    node.configure({"gateway": {"python": None}})
    kvtierctl(node, "apply", "--yes")
    wait_until(lambda: node.unit(GATEWAY).state == "ready", 60, "the gateway starts")
