"""Any node can demand the purge after a crash."""

from types import SimpleNamespace

import pytest

from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.link import PeerLink
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire
from kvtierd.node.state import Node
from kvtierd.pool.failover.direct import DirectClients
from kvtierd.pool.failover.remote_clients import RemoteClients
from kvtierd.pool.failover.switchover_state import SwitchoverState
from kvtierd.pool.link import PoolLink
from tests.support.mocks import mock_of


@pytest.mark.parametrize(
    ("facts", "why"),
    [
        (NodeFacts("b", why_crash_purges=""), None),
        (NodeFacts("b", why_crash_purges="a reason"), "on b, a reason"),
        (None, "b has not been heard from"),
    ],
)
def test_blocks_are_kept_only_if_every_other_node_has_agreed(facts, why):
    node = mock_of(Node)
    node.membership.cluster.nodes = [SimpleNamespace(name=name) for name in "ab"]
    node.membership.network.links = {
        "b": mock_of(PeerLink, facts=facts and facts_from_wire(facts_to_wire(facts)))
    }
    assert (
        RemoteClients(
            node, mock_of(PoolLink), mock_of(DirectClients), mock_of(SwitchoverState)
        ).why_crash_purges()
        == why
    )
