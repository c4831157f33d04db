"""kvtierctl verify against the reference engine over the real MetaService and pool."""

import json

import pytest

from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def node():
    with RealNode({"engine": {"ref": {"l3_switch": True}}}) as running:
        yield running


def verify(node: RealNode, *argv: str) -> tuple[int, dict]:
    done = node.kvtierctl("verify", *argv, "--length", "700", "--json")
    return done.returncode, json.loads(done.stdout)


def tiers(document: dict) -> dict[str, tuple]:
    return {step["name"]: (step["l1"], step["l3"]) for step in document["steps"]}


def test_each_tier_gives_back_what_was_put_into_it(node):
    code, document = verify(node, "ref", "--seed", "1")
    assert (code, document["ok"], document["reason"]) == (0, True, None)
    kept = document["steps"][1]["l1"]
    assert kept > 600
    assert tiers(document) == {"cold": (0, 0), "warm": (kept, 0), "restored": (0, kept), "again": (kept, 0)}
    assert len({step["text"] for step in document["steps"]}) == 1


def test_an_engine_with_a_short_context_is_waited_for_and_proved():
    engine = {"args": {"preset": "tiny", "max-model-len": 512}}
    with RealNode({"engine": {"ref": engine}}, wait=False) as short:
        wait_until(short.status, 60)
        code, document = verify(short, "engine-ref", "--wait", "90")
    assert (code, document["ok"]) == (0, True)
    assert 448 < document["steps"][0]["prompt"] <= 512 - 16


def test_an_engine_in_use_is_left_alone(node):
    code, document = verify(node, "ref")
    assert code == 1
    assert document["error"]["code"] == "verify.in-use"


def test_by_url_and_with_a_restart(node):
    url = ["--url", f"http://127.0.0.1:{node.engine_port}", "--engine", "refengine", "--yes"]
    assert verify(node, *url)[1]["ok"]
    code, document = verify(node, "ref", "--restart", "--yes")
    assert (code, document["ok"]) == (0, True)


def test_a_detached_l3_is_found_out(node):
    kvtierctl(node, "l3", "detach", "ref")
    code, document = verify(node, "ref", "--yes")
    assert code == 1
    assert document["error"]["code"] == "verify.no-l3"
    assert "L1 works" in document["error"]["message"]
    assert "l3 attach engine-ref" in document["error"]["why"]


def test_without_l3_l1_is_proved_also_on_an_engine_in_use():
    with RealNode({"engine": {"ref": {"args": {"l3": "off"}}}}) as node:
        code, document = verify(
            node, "--url", f"http://127.0.0.1:{node.engine_port}", "--engine", "refengine"
        )
        assert (code, document["l1_only"], document["reason"]["code"]) == (1, True, "no-l3")
        code, document = verify(node, "ref")
    assert (code, document["ok"], document["l1_only"]) == (0, True, True)
    cold, warm = document["steps"]
    assert cold["l1"] == 0
    assert warm["l1"] > 600
