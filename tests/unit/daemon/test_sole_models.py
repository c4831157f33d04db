"""Which models lose their last engine when a host or one of its engines stops."""

from types import SimpleNamespace

import pytest

from kvtierd.cluster.peers.facts import NodeFacts, PlacedEngine, Replica
from kvtierd.daemon.sole_models import find_sole_models


def engine(unit="e", model="chat", role="both", serving=True):
    return Replica(unit, (), serving, model, role)


def cluster(own, other, *, problem="", out=(), placed=()):
    """Node a, and its peer b."""
    link = SimpleNamespace(
        facts=NodeFacts("b", replicas=tuple(other), placed_engines=placed), problem=problem
    )
    network = SimpleNamespace(facts=lambda: NodeFacts("a", replicas=tuple(own)), links={"b": link})
    return SimpleNamespace(is_clustered=True, network=network, hosts_out=dict.fromkeys(out))


@pytest.mark.parametrize(
    ("membership", "unit", "expected"),
    [
        (cluster([engine(), engine("f", "code")], [engine()]), None, ["code"]),
        (cluster([engine(), engine("f", "code")], []), "e", ["chat"]),
        (cluster([engine(), engine("f")], []), "e", []),
        (cluster([engine(), engine("f")], []), None, ["chat"]),
        (cluster([engine()], [engine(serving=False)]), None, ["chat"]),
        (cluster([engine(serving=False)], []), None, []),
        (cluster([engine()], [engine()], problem="no route"), None, ["chat"]),
        (cluster([engine()], [engine()], out="ab"), None, ["chat"]),
        (cluster([engine(role="prefill")], [engine(role="decode")]), None, ["chat"]),
        (cluster([engine(role="prefill")], [engine()]), None, []),
        (cluster([], [engine()], placed=(PlacedEngine("e", ("b", "a"), spans_hosts=True),)), "e", ["chat"]),
        (cluster([], [engine()], placed=(PlacedEngine("e", ("b", "a")),)), "e", []),
    ],
)
def test_a_model_is_named_if_nothing_else_in_service_can_serve_it(membership, unit, expected):
    assert find_sole_models(membership, "a", unit) == expected
