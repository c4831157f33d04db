"""Nobody else can get the port of a listed placeholder, and with it prompts and the clients' key."""

import asyncio
import json
import os
import signal
import socket
import types
from urllib.parse import urlsplit

import psutil
import pytest

from kvtierd.gateway.placeholders import Placeholders
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import ask
from tests.support.gateway_lab import GATEWAY, GatewayNode, replace_gateway
from tests.support.smg_lab import DRIVER
from tests.support.waiting import PATIENCE_SECONDS, wait_until


def listening_ports(pid):
    return {c.laddr.port for c in psutil.Process(pid).net_connections() if c.status == psutil.CONN_LISTEN}


@pytest.mark.real
@pytest.mark.timeout(600)
def test_the_launcher_holds_the_port_through_restarts_and_crashes():
    def port_that_refuses():
        wait_until(lambda: ask(node.url, "hi").status == 503, PATIENCE_SECONDS, "the model gets 503")
        (file,) = node.directory.rglob("gateway/workers.json")
        (worker,) = json.loads(file.read_text())["workers"]
        return urlsplit(worker["url"]).port

    with GatewayNode(count=1) as node:
        kvtierctl(node, "stop", "ref")
        first_launcher = node.pid(GATEWAY)
        port = port_that_refuses()
        assert port in listening_ports(first_launcher)
        replace_gateway(node)
        assert port_that_refuses() == port

        node.stop_daemon(signal.SIGKILL)
        with pytest.raises(OSError, match="in use"):
            socket.create_server(("127.0.0.1", port))
        assert ask(node.url, "hi").status == 503

        node.start_daemon()
        node.wait_for("the gateway is adopted", lambda reply: ready_launcher(reply) == first_launcher)
        assert port_that_refuses() == port
        os.kill(first_launcher, signal.SIGKILL)
        node.wait_for("a new gateway", lambda reply: ready_launcher(reply) not in {None, first_launcher})
        assert port_that_refuses() in listening_ports(node.pid(GATEWAY))


def ready_launcher(reply):
    return next((unit.pid for unit in reply.units if unit.id == GATEWAY and unit.state == "ready"), None)


async def list_placeholder(gateway):
    """Does the daemon's part. Returns its placeholders and the listed port."""
    placeholders = Placeholders()
    launcher = types.SimpleNamespace(pid=gateway.process.pid, started=True, state="ready")
    (worker,) = await placeholders.update_listed([], {"m"}, launcher, disaggregated=False)
    gateway.write(DRIVER.render_workers([worker]))
    await asyncio.to_thread(wait_until, lambda: gateway.workers() == {worker.id}, PATIENCE_SECONDS, "listed")
    return placeholders, urlsplit(worker.url).port


@pytest.fixture
def patient(monkeypatch):
    monkeypatch.setattr("kvtierd.gateway.placeholders.LAUNCHER_SECONDS", PATIENCE_SECONDS)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("prompt_bytes", [pytest.param(2, marks=pytest.mark.release), 8_000_000])
def test_clients_get_the_placeholders_own_answer(gateway, prompt_bytes):
    gateway.start()
    asyncio.run(list_placeholder(gateway))
    connection = gateway.connect()
    gateway.stack.callback(connection.close)
    response = gateway.post(connection, "x" * prompt_bytes)
    assert response.status == 503
    assert b"no engine serves m now" in response.read()
