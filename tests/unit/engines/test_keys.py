"""Partners change their keys together. A prefill and a decode engine run on one node, each with a copy of the model."""

import asyncio
from unittest import mock

import pytest

from kvtierd.cluster.peers.facts import OLD_KEYS, EngineKeys, NodeFacts, key_notes
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire
from kvtierd.engines import identity
from kvtierd.engines.load_check import LoadCheck
from kvtierd.node.stores.identities import IdentityStore, WeightsIdentity
from kvtierd.plan.model import IDENTITY_MARK, KeyPlan
from kvtierd.plugins import PluginSet
from tests.support.mocks import mock_of
from tests.support.node_lab import make_node, set_settings, unit_spec

pytestmark = pytest.mark.usefixtures("weights_read_in_process")

P, D, OTHER = UNITS = ("kvtier-engine-p", "kvtier-engine-d", "kvtier-engine-other")


class Partners:
    def __init__(self, directory):
        self.files = {unit: directory / unit / "model.bin" for unit in UNITS}
        for file in self.files.values():
            file.parent.mkdir()
            file.with_name("training_args.bin").touch()  # the two versions then have different ids
        self.write("old", *UNITS)
        specs = [
            unit_spec(unit, argv=(IDENTITY_MARK,), kv_keys=KeyPlan(weights=(str(file.parent),)))
            for unit, file in self.files.items()
        ]
        self.node = make_node(directory, *specs, plugins=mock_of(PluginSet, drivers={}))
        roles = {"p": "prefill", "d": "decode", "other": "both"}
        set_settings(
            self.node, engine=[{"name": n, "plugin": "x", "model": "/m", "role": r} for n, r in roles.items()]
        )
        self.store = IdentityStore(directory, print)
        self.keeper = identity.IdentityController(
            self.node, self.store, mock.create_autospec(LoadCheck, instance=True, spec_set=True)
        )
        self.supervisor = self.node.supervisor
        self.identities = {}

    async def adopt_from_0_3(self, unit):
        spec = self.node.plan.unit(unit)
        sampled = await self.store.sample(spec.kv_keys, None, 1)
        started = WeightsIdentity(weights=sampled.weights, shared=sampled.weights)
        (self.identities[unit],) = self.store.record_start_and_fill(
            spec, spec.kv_keys, started, sampled.options
        ).argv
        return sampled.weights

    def hear(self, part):
        """Makes OTHER an engine with this part on node b."""
        self.keeper._spanned_nodes = lambda spec: ("a", "b") if spec.id == OTHER else ()
        facts = facts_from_wire(facts_to_wire(NodeFacts("b", engine_keys=(part,))))
        self.node.membership.peer_facts = lambda _: {"b": facts}

    def write(self, text, *units):
        for unit in units:
            self.files[unit].write_text(text)

    async def start(self, *units, state="ready"):
        for unit in units:
            (self.identities[unit],) = (await self.keeper.prepare(self.node.plan.unit(unit))).argv
        for unit in units:
            self.supervisor.show(unit, state, run=object())

    async def check_keys(self):
        self.keeper.run_round(self.node.plan)
        await asyncio.gather(*(job.wait() for job in self.keeper._checks.values()))

    async def settle(self):
        """Carries out the restarts that cannot wait until none is asked for, and returns them."""
        restarted = []
        for _ in range(6):
            await self.check_keys()
            urgent = [r for r in self.node.restarts.requests if r.is_pending and r.urgent]
            due = [restart.unit for restart in urgent]
            for restart in urgent:
                restart.mark_ended("done", "")
                self.supervisor.change(restart.unit, state="stopping")
            if due:
                self.keeper.run_round(self.node.plan)
            await self.start(*due)
            restarted += due
        assert not due
        return sorted(restarted)


@pytest.fixture
def lab(tmp_path, monkeypatch):
    monkeypatch.setattr(identity, "POLL_SECONDS", 0.0)
    return Partners(tmp_path)


async def test_new_weights_restart_nobody_until_a_partner_starts_with_them(lab):
    await lab.start(*UNITS)
    assert await lab.settle() == []
    await lab.start(P)  # a crash
    lab.write("new", *UNITS)
    assert await lab.settle() == []
    old = lab.identities[P]
    await lab.start(P)
    assert set(await lab.settle()) - {P} == {D}
    assert lab.identities[P] == lab.identities[D] != old == lab.identities[OTHER]
    await lab.start(OTHER)
    assert len(set(lab.identities.values())) == 1


@pytest.mark.parametrize(("outcome", "restarted"), [("dropped", [D]), ("failed", [])])
async def test_a_dropped_restart_for_the_keys_is_asked_for_again_and_a_failed_one_is_not(
    lab, outcome, restarted
):
    await lab.start(P, D)
    lab.write("new", P, D)
    await lab.check_keys()
    await lab.start(P)
    await lab.check_keys()
    (restart,) = [each for each in lab.node.restarts.pending() if each.unit == D]
    restart.mark_ended(outcome, "")
    assert [unit for unit in await lab.settle() if unit == D] == restarted
    assert (lab.identities[P] == lab.identities[D]) == bool(restarted)


async def test_unequal_copies_get_keys_that_no_whole_model_has(lab):
    lab.write("new", D)
    await lab.start(*UNITS)
    assert await lab.settle() == [D, P]
    (problem,) = lab.keeper.problems()
    assert problem.startswith(f"{D} on a and {P} on a work together but have loaded different weights")
    old = lab.identities[OTHER]
    lab.write("new", OTHER)
    await lab.start(OTHER)
    assert len({old, *lab.identities.values()}) == 4
    lab.write("new", P)
    await lab.start(P)
    assert await lab.settle() == [D]
    assert lab.keeper.problems() == []
    assert len(set(lab.identities.values())) == 1


async def test_one_weights_id_makes_unequal_copies_no_problem(lab):
    lab.write("new", D)
    stated = KeyPlan(weights=("/m",), stated="v7")
    units = tuple(unit.model_copy(update={"kv_keys": stated}) for unit in lab.node.plan.units)
    lab.node.set_plan(lab.node.plan.model_copy(update={"units": units}))
    await lab.start(P, D)
    assert (await lab.settle(), lab.keeper.problems()) == ([], [])


async def test_copies_that_only_version_1_tells_apart_are_equal(lab):
    lab.files[D].with_name("training_args.bin").write_text("other")
    await lab.start(P, D)
    assert (await lab.settle(), lab.keeper.problems()) == ([], [])
    assert lab.identities[P] == lab.identities[D]
    await lab.start(OTHER)
    await lab.settle()
    (in_use,) = {engine.id_in_use for engine in lab.keeper.local_keys}  # a healing must reach all three
    assert in_use


async def test_two_versions_are_not_different_weights(lab):
    await lab.adopt_from_0_3(D)
    await lab.start(P)
    assert (await lab.settle(), lab.node.restarts.requests, lab.keeper.problems()) == ([], [], [])
    assert lab.keeper.notes[0].endswith(f"at a restart: {D} on a")
    lab.write("new", P, D)  # but new weights are seen across versions
    await lab.start(P)
    assert D in await lab.settle()
    assert lab.identities[P] == lab.identities[D]


async def test_a_part_has_the_keys_of_version_1_while_another_parts_node_has_0_3(lab):
    weights = await lab.adopt_from_0_3(OTHER)
    version_1 = lab.identities[OTHER]
    lab.hear(EngineKeys("kvtier-engine-unrelated"))
    await lab.start(OTHER)
    version_2 = lab.identities[OTHER]
    lab.hear(EngineKeys(OTHER, weights, weights))
    assert await lab.settle() == [OTHER]
    assert (lab.identities[OTHER], lab.keeper.problems()) == (version_1, [])
    lab.hear(EngineKeys(OTHER, weights, weights, version="1", loaded=weights))  # upgraded
    assert await lab.settle() == []
    lab.hear(EngineKeys(OTHER, on_disk=weights, version="2"))  # between two runs
    await lab.start(OTHER)
    assert lab.identities[OTHER] == version_2 != version_1


@pytest.mark.parametrize(
    "part", [EngineKeys(OTHER, "x", "x"), EngineKeys(OTHER, version="2", running_v2="x", loaded_v2="x")]
)
async def test_parts_with_different_weights_are_a_problem_that_names_both_hosts(lab, part):
    lab.hear(part)
    await lab.start(OTHER)
    lab.keeper.run_round(lab.node.plan)
    assert lab.keeper.problems()[0].startswith(f"{OTHER} on a and {OTHER} on b work together")
    await lab.keeper._checks[OTHER].wait()


async def test_after_an_upgrade_a_partner_with_old_keys_waits_for_its_turn(lab):
    old = set(UNITS)
    lab.supervisor.running_spec = lambda spec: unit_spec(spec.id) if spec.id in old else spec
    assert (await lab.settle(), lab.node.restarts.requests, lab.keeper.notes) == ([], [], [])
    old.remove(P)
    await lab.start(P)
    assert await lab.settle() == []
    assert [(r.unit, r.drain, r.urgent) for r in lab.node.restarts.requests] == [(D, True, False)]
    (note,) = lab.keeper.notes
    assert note.endswith(f"at a restart: {D} on a, {OTHER} on a")


async def test_but_not_if_the_weights_were_replaced_since(lab):
    lab.supervisor.running_spec = lambda spec: spec if spec.id in lab.identities else unit_spec(spec.id)
    assert await lab.settle() == []
    lab.write("new", *UNITS)
    await lab.start(P)
    assert D in await lab.settle()
    assert lab.identities[P] == lab.identities[D]


def test_engines_whose_weights_are_not_compared_are_named_across_nodes():
    def notes(*engines):
        facts = facts_from_wire(facts_to_wire(NodeFacts("b", engine_keys=engines[1:])))
        return key_notes([("a", engines[0]), *(("b", one) for one in facts.engine_keys)])

    unchecked = EngineKeys("e", unchecked="plugin")
    (note,) = notes(unchecked, unchecked, EngineKeys("f", "id", "id"), EngineKeys("g", unchecked="other"))
    assert note.startswith("e on a, e on b may share blocks")
    assert notes(unchecked._replace(stated="1"), unchecked._replace(stated="1")) == []
    assert notes(unchecked._replace(stated="1"), unchecked._replace(stated="2")) == [note]
    assert notes(EngineKeys("e", OLD_KEYS), EngineKeys("e", OLD_KEYS)) == []
    assert notes(EngineKeys("e"), EngineKeys("e", problem="Permission denied"))[0].endswith(
        "Permission denied"
    )
