"""The short form of tests/gateway/test_replacements.py: one node, two engines, the real SMG."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Iterator

import pytest

from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, errors, reference_texts
from tests.support.gateway_lab import GatewayNode, replace_gateway
from tests.support.waiting import wait_until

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


def test_a_worker_that_kvtierd_did_not_list_is_removed_and_reported() -> None:
    with GatewayNode(count=1) as node:
        (key_file,) = node.directory.rglob("gateway/admin.key")
        headers = {
            "Authorization": f"Bearer {key_file.read_text().strip()}",
            "Content-Type": "application/json",
        }

        def call(body: object = None) -> dict:
            request = urllib.request.Request(
                f"{node.url}/workers", body and json.dumps(body).encode(), headers
            )
            with urllib.request.urlopen(request, timeout=30) as answer:
                return json.load(answer)

        (listed,) = call()["workers"]
        # The node's own engine by another name.
        stranger = listed["url"].replace("127.0.0.1", "localhost")
        call({"url": stranger})

        def reports() -> list[str]:
            return [
                event.message for event in node.client.events() if event.kind == "gateway.unlisted-worker"
            ]

        (message,) = wait_until(reports, 60, "the worker is reported")
        assert f"{stranger}; it is removed" in message
        wait_until(
            lambda: [w["url"] for w in call()["workers"]] == [listed["url"]],
            30,
            "only the listed one is left",
        )
