"""The short form of tests/gateway/test_replacements.py: one node, two engines, the real SMG."""

from __future__ import annotations

import contextlib
import http.client
import json
import urllib.request
from collections.abc import Iterator

import pytest

from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, errors, reference_texts
from tests.support.gateway_lab import GatewayNode, relay_process, replace_gateway

pytestmark = [pytest.mark.cluster, pytest.mark.real, pytest.mark.timeout(300)]


@pytest.fixture
def node() -> Iterator[GatewayNode]:
    # Round robin, so that an engine that is listed at the wrong time does get requests.
    with GatewayNode({"gateway": {"policy": "round_robin"}}) as started:
        yield started


def test_no_request_fails_while_engines_daemon_and_gateway_are_replaced(node: GatewayNode) -> None:
    units = ("kvtier-engine-ref", "kvtier-engine-ref2")
    before = {node.pid(unit) for unit in units}
    expected = reference_texts(node.engines["ref"])

    with Load(node.url, expected, clients=2) as load:
        kvtierctl(node, "restart", "ref", "ref2")
        node.stop_daemon()
        load.wait_for_more(10)
        node.start_daemon()
        node.wait_ready()
        load.wait_for_more(10)
        replace_gateway(node)
        node.wait_ready()
        load.wait_for_more(10)
    assert errors(load.answers) == []
    assert before.isdisjoint(node.pid(unit) for unit in units)


def test_a_worker_that_kvtierd_did_not_list_gets_no_request() -> None:
    with GatewayNode({"gateway": {"policy": "round_robin"}}, count=1) as node:
        (key_file,) = node.directory.rglob("gateway/admin.key")
        headers = {
            "Authorization": f"Bearer {key_file.read_text().strip()}",
            "Content-Type": "application/json",
        }
        # The node's own engine by another name.
        stranger = node.engines["ref"].replace("127.0.0.1", "localhost")

        def add_stranger(port: int) -> int:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
                connection.request("POST", "/workers", json.dumps({"url": stranger}), headers)
                return connection.getresponse().status

        assert add_stranger(node.read_settings()["gateway"]["port"]) == 404
        (smg,) = relay_process(node).children()
        inner_ports = [each.laddr.port for each in smg.net_connections() if each.status == "LISTEN"]
        assert 202 in map(add_stranger, inner_ports)

        with Load(node.url, reference_texts(node.engines["ref"]), clients=1, pause_seconds=0.2) as load:
            load.wait_for_more(25)
        assert errors(load.answers) == []
        request = urllib.request.Request(f"{node.url}/workers", headers=headers)
        with urllib.request.urlopen(request, timeout=30) as answer:
            workers = json.load(answer)["workers"]
        assert [worker["url"] for worker in workers if worker["status"] == "ready"] == [node.engines["ref"]]
