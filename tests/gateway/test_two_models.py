"""Two models of two engines each behind one gateway: no request fails or reaches the wrong model."""

import collections
import contextlib
import itertools
import json
import signal
import urllib.request

import pytest

from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, ask, errors, reference_texts
from tests.support.gateway_lab import GatewayNode, replace_gateway, wait_for_workers
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]

MODELS = {"chat": "ref", "code": "other"}  # served name -> its engine on each node
OTHER = {"plugin": "refengine", "model": "code", "args": {"preset": "tiny", "seed": 7}}


@pytest.fixture
def lab():
    made = Cluster(
        2, STATIC, {"gateway": {"nodes": ["a"]}, "engine": {"ref": {"model": "chat"}, "other": OTHER}}
    )
    made.url = f"http://127.0.0.1:{made['a'].read_settings()['gateway']['port']}"
    made.direct = {model: made["a"].port_of(engine) for model, engine in MODELS.items()}
    for name, node in made.nodes.items():
        node.configure({"engine": {engine: {"host": made.addresses[name]} for engine in MODELS.values()}})
    with made:
        wait_for_workers(made["a"], 4, 120)
        yield made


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


@pytest.mark.release
@pytest.mark.parametrize("min_requests", [100, pytest.param(10_000, marks=pytest.mark.search)])
def test_no_request_fails_or_reaches_the_wrong_model_while_everything_is_replaced(
    lab, min_requests, record_property
):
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
        while sum(len(load.answers) for load in loads) < min_requests:
            replace_everything(lab)
            rounds += 1
    answers = [answer for load in loads for answer in load.answers]
    record_property(
        f"two models, everything replaced {rounds} times",
        f"{len(errors(answers))} of {len(answers):,} failed",
    )
    assert not collections.Counter(errors(answers)), lab.told()


def test_a_model_without_an_engine_gets_503_and_the_other_serves_on():
    node = GatewayNode({"engine": {"ref2": {"model": "code"}}})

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
