"""A seeded model of engines that pass a wrong block on, while nodes heal from late reports of each other."""

import dataclasses
import random

import pytest

from kvtierd.cluster.peers.facts import EngineKeys, Incident, NodeFacts
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire
from kvtierd.policy.healing.incidents import EngineRun, Incidents, suspects_on_peer

NODES = "abc"
SEEDS = range(25)


class Model:
    """Each node has one engine, and ``a`` is the master. ``mistake`` breaks one step of the order."""

    def __init__(self, seed, mistake=""):
        self.random = random.Random(seed)
        self.mistake = mistake
        roles = ("both", "prefill", "decode")
        self.runs = {n: EngineRun("e", "1", "p", "w", role) for n, role in zip(NODES, roles, strict=True)}
        self.nodes = {name: Incidents() for name in NODES}
        self.heard = {name: {other: self.facts(other) for other in NODES if other != name} for name in NODES}
        self.quarantined = dict.fromkeys(NODES, False)
        self.wrong = set()  # the nodes whose engine has the wrong block, and "pool"

    def facts(self, name):
        return NodeFacts(name, engine_keys=(EngineKeys("e", "w"),), incidents=self.nodes[name].all)

    def update(self, name):
        run = self.runs[name]
        if self.mistake == "decode first":
            run = run._replace(role="both")
        peers = list(self.heard[name].values())
        self.nodes[name].update(name, [run], peers, pool_is_readable=not self.quarantined[name])

    def fail(self, name):
        if not self.quarantined[name]:
            self.wrong.add(name)
            self.nodes[name].record_ignored_load(name, self.runs[name], [self.runs[name]])

    def serve(self, name):
        reaches_pool = not self.quarantined[name] or self.mistake == "no quarantine"
        if reaches_pool and self.wrong & {name, "pool"}:
            self.wrong |= {name, "pool"}
        if "b" in self.wrong:
            self.wrong.add("c")

    def hear(self, name):
        other = self.random.choice(sorted(self.heard[name]))
        self.heard[name][other] = self.facts(other)

    def quarantine(self, name):
        self.quarantined[name] = bool(self.nodes[name].open)

    def lose_quarantine(self, name):
        if name == "a":
            self.quarantined[name] = False

    def restart_daemon(self, name):
        self.nodes[name] = Incidents(facts_from_wire(facts_to_wire(self.facts(name))).incidents)

    def empty(self, name):
        node = self.nodes[name]
        run = self.runs[name]
        if node.exposed or not any(incident.suspects for incident in node.open):
            return
        self.wrong.discard(name)
        if self.random.random() < 0.5:
            node.record_flush(run.unit, run.instance)
        else:
            self.runs[name] = run._replace(instance=run.instance + "+")

    def purge(self, name):
        for incident in self.nodes[name].open if name == "a" else ():
            if not incident.suspects and not any(
                suspects_on_peer(p, incident) for p in self.heard["a"].values()
            ):
                self.wrong.discard("pool")
                self.nodes["a"].record_purge(incident)

    def calls_wrong_blocks_healed(self):
        steps = [self.serve, self.hear, self.quarantine, self.empty, self.purge]
        faults = [self.fail, self.lose_quarantine, self.restart_daemon]
        self.fail("b")
        self.update("b")
        for number in range(2000):
            name = self.random.choice(NODES)
            has_fault = number < 200 and self.random.random() < 0.05
            self.random.choice(faults if has_fault else steps)(name)
            self.update(name)
            if not any(node.open for node in self.nodes.values()) and (self.wrong or number >= 200):
                return bool(self.wrong)
        raise AssertionError("the healing does not end")


@pytest.mark.slow
def test_healing_ends_and_leaves_no_wrong_block():
    assert [seed for seed in SEEDS if Model(seed).calls_wrong_blocks_healed()] == []


@pytest.mark.parametrize("mistake", ["no quarantine", "decode first"])
def test_control_another_order_lets_a_wrong_block_return(mistake):
    assert any(Model(seed, mistake).calls_wrong_blocks_healed() for seed in SEEDS)


def test_only_engines_that_may_have_the_same_keys_are_suspects():
    keys = {"same": ("p", "w"), "unknown": ("p", ""), "weights": ("p", "x"), "plugin": ("q", "w")}
    runs = [EngineRun(unit, "1", *of_unit) for unit, of_unit in keys.items()]
    incidents = Incidents()
    assert incidents.record_ignored_load("a", runs[0], runs)
    assert not incidents.record_ignored_load("a", runs[0], runs)
    assert set(incidents.open[0].suspects) == {"same", "unknown"}


@pytest.mark.parametrize("runs", [[], [EngineRun("e", "1", "p", "w")]])
def test_a_node_that_missed_a_healing_begins_another_if_such_an_engine_runs(runs):
    incidents = Incidents()
    master = NodeFacts("a", incidents=(Incident("p", "w", number=3, opened_by="a", healed=True),))
    incidents.update("b", runs, [master], pool_is_readable=True)
    assert [incident.id for incident in incidents.open] == [(4, "b")] * len(runs)


def test_a_peer_that_does_not_track_the_incident_counts_until_its_engine_is_stopped():
    peer = NodeFacts("b", engine_keys=(EngineKeys("e", "w"), EngineKeys("other", "x")))
    assert suspects_on_peer(peer, Incident("p", "w")) == ["e"]
    assert (
        suspects_on_peer(dataclasses.replace(peer, engine_keys=(EngineKeys("e"),)), Incident("p", "w")) == []
    )
