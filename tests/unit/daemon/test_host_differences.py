"""Which host is named for a difference, and when that becomes a problem."""

import dataclasses
import functools

import pytest

from kvtierd.base.tasks import Job
from kvtierd.cluster.membership import Membership
from kvtierd.cluster.peers.facts import Attempt, NodeFacts, PlacedEngine
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire
from kvtierd.daemon import difference_watch
from kvtierd.daemon.difference_watch import SETTLED_SECONDS, DifferenceWatch
from kvtierd.daemon.host_differences import key_differences, weight_differences
from kvtierd.node.gateway_keys import GatewayKeys
from kvtierd.node.state import Node
from kvtierd.settings import GatewaySettings, Settings
from kvtierd.settings.cluster import ClusterSettings
from tests.support.mocks import mock_of

CODER = PlacedEngine("kvtier-engine-coder", ("a", "c"), "coder", "both")


def facts(*engines, **more):
    return facts_from_wire(facts_to_wire(NodeFacts("any", placed_engines=engines, **more)))


@pytest.mark.parametrize(
    ("is_same", "named"),
    [
        ({}, ""),
        ({"b": True, "c": True}, ""),
        ({"b": True, "c": False}, ""),
        ({"b": False}, "b"),
        ({"b": False, "c": False}, "b and c"),
        ({"b": True, "c": False, "d": False}, "c and d"),
    ],
)
def test_a_host_is_named_unless_it_is_with_the_majority(is_same, named):
    messages = [problem.message for problem in key_differences(is_same)]
    assert messages == ([f"the gateway has other API keys than on {named}"] if named else [])


@pytest.mark.parametrize(
    ("there", "subjects"),
    [
        ([("coder", "2")], ["coder"]),
        ([("coder", "1")], []),
        ([("coder", "")], []),
        ([("chat", "2")], []),
        ([("coder", "1"), ("coder", "2")], []),  # that host differs from itself
    ],
)
def test_only_known_weights_of_one_served_name_are_compared(there, subjects):
    engines = [CODER._replace(served_name=name, weights_digest=digest) for name, digest in there]
    found = weight_differences([CODER._replace(weights_digest="1")], {"b": facts(*engines)})
    assert [problem.subject for problem in found] == subjects


class HostC:
    """A host without engines, with its own clock."""

    def __init__(self, monkeypatch):
        self.now_seconds = 0.0
        monkeypatch.setattr(difference_watch, "monotonic_seconds", lambda: self.now_seconds)
        self.peers = {"a": facts(CODER), "b": facts()}
        network = mock_of(PeerNetwork, facts=facts, settings=ClusterSettings())
        membership = mock_of(Membership, network=network, comparable_peer_facts=lambda: self.peers)
        node = mock_of(
            Node, name="c", settings=mock_of(Settings, engine=(), gateway=None), membership=membership
        )
        self.watch = DifferenceWatch(node, mock_of(GatewayKeys, digest_of_keys_in_force=lambda: ""), list)

    def codes_after(self, seconds):
        """The problems of the cluster's status, and those of the host's own."""
        self.watch.run_round(None)
        self.now_seconds += seconds
        self.watch.run_round(None)
        return [
            [each.code for each in found] for found in (self.watch.present_problems(), self.watch.problems())
        ]


@pytest.fixture
def host(monkeypatch):
    return HostC(monkeypatch)


MISSING = ["cluster.engine-missing"]


def test_a_difference_is_named_at_once_and_reaches_the_metrics_when_it_has_settled(host):
    assert host.codes_after(0) == [MISSING, []]
    assert "lacks engine-coder, which is expected here by a" in host.watch.notes()[0]
    assert host.codes_after(SETTLED_SECONDS) == [MISSING, MISSING]
    assert host.watch.notes() == []
    host.peers["a"] = facts(CODER._replace(nodes=("a",)))
    assert host.codes_after(0) == [[], []]


def test_the_time_begins_anew_with_each_host_that_a_change_reaches(host):
    host.codes_after(SETTLED_SECONDS - 1)
    host.peers["b"] = facts(CODER._replace(served_name=""))
    assert host.codes_after(SETTLED_SECONDS - 1) == [MISSING, []]
    assert [entry.served_name for entry in host.watch.missing_entries()] == ["coder"]


def test_it_is_a_note_for_as_long_as_a_host_tries_a_change(host):
    attempt = Attempt("id", "a", "kvtier-engine-coder", "trying")
    host.peers["a"] = facts(CODER, attempts=(attempt,))
    assert host.codes_after(10 * SETTLED_SECONDS) == [[], []]
    assert len(host.watch.change_notes()) == 1
    host.peers["a"] = facts(CODER, attempts=(dataclasses.replace(attempt, stage="failed"),))
    assert host.codes_after(SETTLED_SECONDS) == [MISSING, MISSING]


class Gateways:
    """Hosts that exchange their facts. Each runs the gateway ``main`` with this digest of keys, or none with ""."""

    def __init__(self, digests, *, nodes=(), names=None, insecure=False):
        self.heard = {name: {} for name in digests}
        self.digests = digests
        self.watches = {}
        for name in digests:
            gateway = GatewaySettings(name=(names or {}).get(name, "main"), nodes=nodes or tuple(digests))
            network = mock_of(PeerNetwork, facts=facts, links={}, settings=ClusterSettings(insecure=insecure))
            node = mock_of(
                Node,
                name=name,
                settings=mock_of(Settings, engine=(), gateway=gateway, cluster=ClusterSettings()),
                membership=mock_of(Membership, network=network, comparable_peer_facts=self.heard[name].copy),
            )
            keys = mock_of(GatewayKeys, digest_of_keys_in_force=functools.partial(digests.get, name))
            self.watches[name] = DifferenceWatch(node, keys, list)
            self.watches[name].job = mock_of(Job)

    def named(self):
        """Returns the hosts that report other keys after some rounds."""
        for _ in range(3):
            for name, watch in self.watches.items():
                watch.run_round(None)
                for peer in self.heard.keys() - {name}:
                    sent = facts_to_wire(watch.add_facts(NodeFacts(name)).for_peer(peer))
                    self.heard[peer][name] = facts_from_wire(sent)
        return [name for name, watch in self.watches.items() if watch.present_problems()]

    def digests_at(self, name):
        return {digest for sent in self.heard[name].values() for digest in sent.gateway_key_digests.values()}


def test_a_gateway_with_other_keys_is_named_until_it_has_the_same():
    hosts = Gateways({"a": "new", "b": "new", "c": "old"})
    assert (hosts.named(), hosts.digests_at("c")) == (["c"], {"new"})
    hosts.digests["c"] = "new"
    assert hosts.named() == []


@pytest.mark.parametrize(
    ("digest", "options"),
    [("", {}), ("old", {"names": {"c": "other"}}), ("old", {"nodes": ("a", "b")})],
    ids=["without a gateway", "with another gateway", "against the settings"],
)
def test_only_a_host_that_should_have_the_keys_gets_their_digest(digest, options):
    hosts = Gateways({"a": "new", "b": "new", "c": digest}, **options)
    assert (hosts.named(), hosts.digests_at("c")) == ([], set())
    assert "new" in hosts.digests_at("b")


def test_no_digest_travels_without_mutual_tls():
    hosts = Gateways({"a": "new", "b": "old"}, insecure=True)
    assert (hosts.named(), hosts.digests_at("a"), hosts.digests_at("b")) == ([], set(), set())
