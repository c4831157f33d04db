"""Which ceilings a node plans with, by what runs on it and on the others."""

import pytest

from kvtierd.cluster.peers.facts import NodeFacts, describe_mismatches
from kvtierd.node.ceilings import LocalPool, agreed_ceilings
from kvtierd.plan.model import Ceilings

OWN, THEIRS = Ceilings(world_size=256, rank_bytes=1 << 40), Ceilings(world_size=64, rank_bytes=1 << 30)
WITNESS = NodeFacts("w")


def peer(**runs):
    return NodeFacts("b", world_size=THEIRS.world_size, max_rank_bytes=THEIRS.rank_bytes, **runs)


@pytest.mark.parametrize(
    ("own", "peers", "agreed"),
    [
        ({"members_run": True}, [peer(members_run=True)], OWN),
        ({"meta_runs": True}, [peer(members_run=True)], THEIRS),
        ({"meta_runs": True}, [peer(meta_runs=True)], OWN),
        ({"meta_runs": True}, [peer()], OWN),
        ({}, [peer(meta_runs=True)], THEIRS),
        ({}, [peer(members_run=True)], THEIRS),
        ({}, [peer(), WITNESS], None),
        ({}, [WITNESS], OWN),  # b is not heard of, and its units may run
    ],
)
def test_what_runs_decides(own, peers, agreed):
    assert agreed_ceilings(LocalPool(OWN, **own), {facts.node: facts for facts in peers}, {"b"}) == agreed


def test_other_ceilings_are_a_problem_only_once_both_nodes_use_them():
    mine = NodeFacts("a", world_size=256, max_rank_bytes=1 << 40, members_run=True)
    assert describe_mismatches(mine, peer()) == {}
    assert len(describe_mismatches(mine, peer(members_run=True))) == 2
