"""Two real vLLMs on the CPU behind the gateway: no request fails while they, the daemon and the gateway are replaced."""

from pathlib import Path

import pytest

from tests.engines.vllm_cpu_client import ONE_PROCESS, SMALL_ENGINE
from tests.support.demo_node import kvtierctl
from tests.support.environments import VLLM_CPU, make_model, python_of
from tests.support.gateway_clients import Load, errors, reference_texts
from tests.support.gateway_lab import GatewayNode, replace_gateway
from tests.support.nodes import merge

MODEL = SMALL_ENGINE["args"]["served-model-name"]

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(2400)]


def test_no_request_fails_while_engines_daemon_and_gateway_are_replaced(tmp_path: Path) -> None:
    engine = merge(
        SMALL_ENGINE,
        {"python": python_of(VLLM_CPU), "model": make_model(tmp_path), "args": {"l3": "off"}, **ONE_PROCESS},
    )
    with GatewayNode({"pool": {"dram": "256MiB"}}, engine=engine, ready_seconds=900) as node:
        units = ("kvtier-engine-ref", "kvtier-engine-ref2")
        before = {node.pid(unit) for unit in units}
        expected = reference_texts(node.engines["ref"], MODEL)

        with Load(node.url, expected, clients=2, pause_seconds=0.5, model=MODEL) as load:
            load.wait_for_more(4)
            kvtierctl(node, "restart", "ref", "ref2", "--wait", "600")
            node.stop_daemon()
            node.start_daemon()
            node.wait_ready()
            load.wait_for_more(4)
            replace_gateway(node)
            node.wait_ready()
            load.wait_for_more(4)
        print(f"{len(errors(load.answers))} of {len(load.answers)} failed")
        assert errors(load.answers) == []
        assert before.isdisjoint(node.pid(unit) for unit in units)
