"""The short form of tests/gateway/test_replacements.py: one node, two engines, the real gateway."""

from collections.abc import Iterator

import pytest

from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, errors, reference_texts
from tests.support.gateway_lab import GatewayNode, replace_gateway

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
