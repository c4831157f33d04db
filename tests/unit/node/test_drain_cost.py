"""What apply says of the requests that are running on the engines which it stops."""

from types import SimpleNamespace

import pytest

from kvtierd.cli.apply_text import cost_lines
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.node.preview.drain_cost import predict_drains, shorten_drains_for_rollback
from kvtierd.plan.gateway import GatewayPlan, Worker
from kvtierd.plan.model import NodePlan


def plan_with(role, **fields):
    worker = Worker(id="a/x", url="http://a:1", role=role, **{"model": "w", "served_name": "m"} | fields)
    gateway = GatewayPlan(driver="smg", nodes=("a",), workers={"x": worker})
    return NodePlan(node="a", master="a", series="emulated", units=(), gateway=gateway)


def predict(*, role="both", other=None, new=None, is_removed=False, urgent=(), why_short=None):
    own = {"node": "a", "unit": "x", "model": "m", "role": role, "state": "in"}
    workers = [pb.GatewayWorker(**own), pb.GatewayWorker(**own | {"node": "b"} | (other or {}))]
    changes = SimpleNamespace(stale_units=["x"], removed_units=["x"] if is_removed else [], new_units=[])
    plans = plan_with(role), plan_with(role, **new or {})
    return predict_drains(*plans, changes, workers, urgent=urgent, why_short=lambda _: why_short)


@pytest.mark.parametrize("case", [{}, {"role": "decode"}, {"new": {"model": "other weights"}}])
def test_an_engine_of_another_node_allows_the_long_wait(case):
    assert predict(**case) == ([], True)


@pytest.mark.parametrize(
    ("case", "why"),
    [
        ({"other": {"state": "out"}}, "no other engine"),
        ({"other": {"model": "n"}}, "no other engine"),
        ({"role": "decode", "other": {"role": "prefill"}}, "no other engine"),
        ({"role": "decode", "new": {"model": "other weights"}}, "together"),
        ({"new": {"served_name": "n"}}, "served name"),
        ({"is_removed": True}, "removal"),
        ({"urgent": ["x"]}, "pool"),
        ({"why_short": "its metrics do not tell"}, "metrics"),
    ],
)
def test_a_short_wait_is_said_with_its_reason(case, why):
    (sentence,), has_long_drain = predict(**case)
    assert not has_long_drain
    assert "on x after 30 s" in sentence
    assert why in sentence


def test_apply_says_none_and_a_rollback_does_not():
    reply = pb.ReloadReply(stale_units=["x"], cached_blocks="kept", long_drain_seconds=1800)
    assert cost_lines(reply)[-2:] == [
        "  failed requests   none",
        "  running requests  may finish while their engine makes progress, for up to 30m00s",
    ]
    shorten_drains_for_rollback(reply)
    assert cost_lines(reply)[-1].startswith("  failed requests   POSSIBLE: those that still run")
