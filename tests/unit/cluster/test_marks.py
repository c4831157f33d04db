"""All nodes end with the same marks of maintenance, in whatever order they hear of them."""

import itertools

from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.marks import MaintenanceMark, ServedModel, merge_marks, next_mark_number
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire

OUT = MaintenanceMark("c", 5000, True, 5.0, "ann@a", "fans", (ServedModel("coder", "both"),))


def test_a_host_that_returns_with_its_old_mark_does_not_bring_it_back():
    back = MaintenanceMark("c", next_mark_number(OUT, 1.0))  # by a clock that is behind
    for heard in itertools.permutations([OUT, back, OUT._replace(by="bob@b")]):
        assert merge_marks({}, heard, {"c"}) == {"c": back}


def test_a_node_that_has_missed_a_mark_still_overrides_it():
    assert next_mark_number(None, 6.0) > OUT.number


def test_a_removed_host_loses_its_mark():
    assert merge_marks({"c": OUT}, [OUT], {"a", "b"}) == {}


def test_a_mark_travels_whole():
    assert facts_from_wire(facts_to_wire(NodeFacts("a", marks=(OUT,)))).marks == (OUT,)
