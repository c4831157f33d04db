"""Real prefill and decode engines on two hosts in network namespaces: on loopback, behind doors and the packet filter."""

import json
import uuid

import pytest

from tests.engines.connector_lab import ConnectorLab, EngineClient, Wanted, prompt
from tests.engines.handover_vllm_lab import VllmHandoverLab
from tests.support import netns_lab
from tests.support.demo_node import kvtierctl
from tests.support.gateway_lab import wait_for_workers
from tests.support.strangers import NOBODY, accepts, as_account, list_listeners

pytestmark = [pytest.mark.real, pytest.mark.root, pytest.mark.release, pytest.mark.timeout(1500)]

STRANGER = 3
GATEWAY_PORT = 8080


@pytest.fixture
def network():
    if why := netns_lab.why_not() or netns_lab.why_no_filter():
        pytest.skip(why)
    with netns_lab.NetLab(3) as lab:
        yield lab


def assert_hands_over_in_private(network, lab, gateways, reference):
    for name, node in lab.cluster.nodes.items():
        wait_for_workers(node, 2)
        tokens = prompt(uuid.uuid4().hex)
        answer = node.inside(lambda name=name, tokens=tokens: gateways[name].ask(tokens))
        assert reference.agrees(gateways[name].model, tokens, answer.tokens, answer.logprobs)
    for engine in lab.engines.values():
        listeners = list_listeners(network.enter(engine.node.number))
        assert {address for address, port in listeners if port == engine.port} == {"127.0.0.1"}

    prefill = lab["prefill"].node
    plan = json.loads(prefill.client.get_plan().plan_json)
    port = plan["gateway"]["handover_ports"]["kvtier-engine-prefill"][0]

    def reaches(host, uid):
        return network.inside(host, lambda: as_account(uid, lambda: accepts(network.address(1), port)))

    assert [reaches(2, 0), reaches(2, NOBODY), reaches(STRANGER, 0)] == [True, False, False]
    assert "KV is handed over" in prefill.inside(lambda: kvtierctl(prefill, "verify", "--handover"))


def test_sglang(network, reference):
    def want(role, number):
        env = {
            "ASCEND_MF_TRANSFER_PROTOCOL": "device_rdma",
            "ASCEND_MF_STORE_URL": f"tcp://{network.address(1)}:24667",
            "SGLANG_HOST_IP": network.address(
                number
            ),  # it would go by the default route, which the lab lacks
        }
        settings = {"role": role, "args": {"served-model-name": "tiny"}, "env": env}
        return Wanted(role, "sglang", node="ab"[number - 1], settings=settings)

    lab = ConnectorLab(
        [want("prefill", 1), want("decode", 2)], {"gateway": {"port": GATEWAY_PORT}}, hosts=network
    )
    gateway = EngineClient("gateway", "sglang", lab["prefill"].model, GATEWAY_PORT, fields={"model": "tiny"})
    with lab:
        assert_hands_over_in_private(network, lab, {"a": gateway, "b": gateway}, reference)


def test_vllm(network, reference):
    by_role = {
        role: {"env": {"VLLM_HOST_IP": network.address(number)}}
        for number, role in enumerate(("prefill", "decode"), 1)
    }
    with VllmHandoverLab(by_role=by_role, hosts=network) as lab:
        assert_hands_over_in_private(network, lab, lab.gateways, reference)
