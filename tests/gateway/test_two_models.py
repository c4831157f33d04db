"""Two models of two engines each behind one gateway: no request fails or reaches the wrong model."""

import collections
import contextlib
import itertools
import json
import signal
import urllib.request

import pytest

from tests.support.cluster_lab import Cluster
from tests.support.gateway_clients import Load, ask, errors, reference_texts
from tests.support.gateway_lab import (
    GatewayNode,
    edit_settings,
    kvtierctl,
    print_gateway_log,
    replace_gateway,
    unused_ports,
    wait_for_workers,
)
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]

REQUESTS = 10_000
MODELS = {"chat": "ref", "code": "other"}  # served name -> its engine on each node
OTHER = 'plugin = "refengine"\nmodel = "code"\nargs = { preset = "tiny", seed = 7 }\n'


@pytest.fixture
def lab():
    made = Cluster(2, 'mode = "static"\nmaster = "a"', net=123)
    port, metrics_port, *ports = unused_ports(4, *made.nodes.values())
    made.url = f"http://127.0.0.1:{port}"
    made.direct = {"chat": made["a"].engine_port, "code": ports[0]}
    gateway = f'[gateway]\nnodes = ["a"]\nport = {port}\nmetrics_port = {metrics_port}\n'
    for (name, node), own in zip(made.nodes.items(), ports, strict=True):
        host = f'host = "{made.addresses[name]}"\n'
        other = f'[[engine]]\nname = "other"\n{host}port = {own}\n{OTHER}'
        edit_settings(node, "[[engine]]\n", f'{gateway}\n{other}\n[[engine]]\n{host}model = "chat"\n')
    with made:
        try:
            wait_for_workers(made["a"], 4, 120)
            yield made
        finally:
            print_gateway_log(made["a"])


def replace_everything(lab):
    for node, engine in itertools.product(lab.nodes.values(), MODELS.values()):
        before = node.pid(f"engine-{engine}")
        kvtierctl(node, "restart", engine)
        assert node.pid(f"engine-{engine}") != before
    for node in lab.nodes.values():
        node.stop_daemon(signal.SIGKILL)
        node.start_daemon()
        wait_until(
            lambda n=node: n.unit("engine-ref") and n.unit("engine-ref").state == "ready", 60, lab.told
        )
        wait_for_workers(lab["a"], 4)
    replace_gateway(lab["a"])
    wait_for_workers(lab["a"], 4)


def test_no_request_fails_or_reaches_the_wrong_model_while_everything_is_replaced(lab, record_property):
    expected = {
        model: reference_texts(f"http://{lab.addresses['a']}:{port}", model)
        for model, port in lab.direct.items()
    }
    assert expected["chat"] != expected["code"]
    assert "routes to 4 of 4 engines: chat 2 of 2, code 2 of 2" in " ".join(
        lab["a"].kvtierctl("status").stdout.split()
    )
    rounds = 0
    with contextlib.ExitStack() as stack:
        loads = [stack.enter_context(Load(lab.url, expected[m], pause_seconds=0.04, model=m)) for m in MODELS]
        while sum(len(load.answers) for load in loads) < REQUESTS:
            replace_everything(lab)
            rounds += 1
    answers = [answer for load in loads for answer in load.answers]
    record_property(
        f"two models, everything replaced {rounds} times",
        f"{len(errors(answers))} of {len(answers):,} failed",
    )
    assert not collections.Counter(errors(answers)), lab.told()


def test_a_model_without_an_engine_gets_503_and_the_other_serves_on():
    node = GatewayNode()
    edit_settings(node, 'name = "ref2"\n', 'name = "ref2"\nmodel = "code"\n')

    def page():
        url = next(e.message for e in node.client.events() if e.kind == "exporter.listens").split()[-1]
        with urllib.request.urlopen(f"{url}status.json") as answer:
            gateway = json.load(answer)["gateway"]
        return gateway["healthy_workers"], {row["model"]: row["routed"] for row in gateway["models"]}

    with node:
        kvtierctl(node, "stop", "ref2")
        assert [ask(node.url, "hi", model=m).status for m in ("code", "refengine", "unknown")] == [
            503,
            200,
            404,
        ]
        wait_until(lambda: page() == (1, {"code": 0, "refengine": 1}), 30, lambda: str(page()))
        with Load(node.url, {"hi": ""}, clients=1, pause_seconds=0.01, model="code") as load:
            kvtierctl(node, "start", "ref2")
            wait_for_workers(node, 2)
            assert {ask(node.url, "hi", model="code").status for _ in range(20)} == {200}
        assert {answer.status for answer in load.answers} == {200, 503}
