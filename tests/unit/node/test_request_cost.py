"""Which requests apply says will fail."""

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.node.preview.request_cost import (
    describe_absent_replicas,
    describe_failing_requests,
    renamed_engines,
)
from kvtierd.plan.changes.compare import compare_plans
from kvtierd.plan.model import GatewayPlan, NodePlan, PortUse, Worker
from tests.support.mentions import Mentions
from tests.support.node_lab import unit_spec

A, B = "kvtier-engine-a", "kvtier-engine-b"


def plan(models, *, changed=(), gateway=()):
    """Node n1 with engines of these models; ``gateway`` changes the gateway's unit, ``None`` removes it."""
    units = [unit_spec(unit, argv=("new",) if unit in changed else ("old",)) for unit in models]
    if gateway is None:
        return NodePlan(node="n1", series="A3", units=units)
    units.append(
        unit_spec("kvtier-gateway-main", **{"ports": (80, 81), "restarts_in_place": True, **dict(gateway)})
    )
    workers = {u: Worker(id=u, url="http://x", model=m, served_name=m) for u, m in models.items()}
    return NodePlan(
        node="n1", series="A3", units=units, gateway=GatewayPlan(driver="smg", nodes=("n1",), workers=workers)
    )


def cost(before, after, *, together=(), elsewhere=(), out=(), down=(), renamed=()):
    changes = compare_plans(before, after, {u.id: u.digest for u in before.units}, crash_purges=True)
    local = (
        [("n1", u, w.model) for u, w in before.gateway.workers.items() if u not in out]
        if before.gateway
        else []
    )
    workers = [
        pb.GatewayWorker(node=n, unit=u, model=m, role="both", state="in") for n, u, m in (*local, *elsewhere)
    ]
    return describe_failing_requests(
        before, after, changes, together, [*workers, *down], renamed=dict(renamed)
    )


def worker(node, state, model="chat"):
    return pb.GatewayWorker(node=node, unit=A, model=model, role="both", state=state)


def test_an_engine_that_is_down_or_starting_elsewhere_takes_nothing_over():
    one = {A: "chat"}
    down = [worker("n2", "out"), worker("n3", "joining")]
    assert cost(plan(one), plan(one, changed=[A]), down=down) == [Mentions("no other engine")]


def test_other_engines_of_the_model_are_named_if_they_do_not_serve():
    workers = [worker("n1", "in"), worker("n2", "in"), worker("n3", "out", "code")]
    assert describe_absent_replicas("n1", [A], workers) == []
    workers.append(worker("n4", "out"))
    assert describe_absent_replicas("n1", [A], workers) == [
        "1 of the 3 engines of chat does not serve now",
        f"{A} on n4 is out",
    ]
    assert describe_absent_replicas("n1", [], workers) == []


def test_requests_for_a_name_that_is_given_up_fail():
    assert not renamed_engines({A: ("chat",)}, {A: ("chat", "alias")})
    renamed = renamed_engines({A: ("chat",)}, {A: ("talk",)})
    plans = plan({A: "chat"}), plan({A: "talk"}, changed=[A])
    assert cost(*plans, renamed=renamed) == [Mentions("for chat, from then on", "to talk")]
    assert cost(*plans, renamed=renamed, elsewhere=[("n2", A, "chat")]) == [Mentions("once no other engine")]


def test_none_fail_while_another_engine_of_the_model_takes_over():
    two = {A: "chat", B: "chat"}
    assert cost(plan(two), plan(two, changed=two)) == []
    assert cost(plan(two), plan({A: "chat"})) == []
    assert cost(plan({A: "chat"}), plan({A: "chat"}, changed=[A]), elsewhere=[("n2", A, "chat")]) == []
    assert cost(plan({A: "chat"}), plan(two, changed=[A])) == []


def test_those_of_a_model_fail_when_nothing_takes_over():
    models, two = {A: "chat", B: "code"}, {A: "chat", B: "chat"}
    assert cost(plan(models), plan(models, changed=[B])) == [Mentions("for code", B)]
    assert cost(plan(two), plan(two, changed=[A]), out=[B]) == [Mentions("for chat", A)]
    assert cost(plan({A: "chat"}), plan({B: "chat"})) == [Mentions("until another one is ready")]


def test_without_a_gateway_each_engine_loses_its_own():
    two = {A: "chat", B: "chat"}
    assert cost(plan(two, gateway=None), plan(two, changed=[A], gateway=None)) == [Mentions(A, "no gateway")]


def test_engines_that_must_stop_together_are_an_outage():
    two = {A: "chat", B: "chat"}
    assert cost(plan(two), plan(two), together=[A, B]) == [Mentions(A, B, "serves nothing")]


def test_another_address_or_metrics_port_closes_the_gateway_s_port():
    def listening(address, port):
        use = PortUse(address=address, port=port, unit="kvtier-gateway-main", purpose="any")
        return plan({A: "chat"}, gateway={"argv": (address, str(port))}).model_copy(update={"ports": (use,)})

    for after in (listening("127.0.0.1", 82), listening("10.0.0.1", 81)):
        assert cost(listening("127.0.0.1", 81), after) == [Mentions("closes its port")]


def test_a_gateway_costs_requests_only_if_its_port_closes():
    one = {A: "chat"}
    assert cost(plan(one), plan(one, gateway={"argv": ("new",)})) == []
    assert cost(plan(one), plan(one, gateway={"user": "other"})) == [Mentions("closes its port")]
    assert cost(plan(one), plan(one, gateway=None)) == [Mentions("port 80")]
