"""Partners change their keys together. A prefill and a decode engine run on one node, each with a copy of the model."""

import sys

import pytest

from kvtierd.cluster.peers.facts import EngineKeys, NodeFacts, key_notes
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire
from kvtierd.engines import start_weights
from kvtierd.plan.model import IDENTITY_MARK, KeyPlan
from tests.unit.engines.keys_lab import OTHER, UNITS, D, KeysLab, P

pytestmark = pytest.mark.usefixtures("weights_read_in_process")


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return KeysLab(tmp_path, monkeypatch)


async def test_one_edited_row_gives_other_keys(lab):
    await lab.start(OTHER)
    before = lab.identities[OTHER]
    await lab.start(OTHER)
    assert lab.identities[OTHER] == before
    samples = (await lab.sample(OTHER)).weights

    lab.edit_row(OTHER)
    await lab.start(OTHER)

    assert (await lab.sample(OTHER)).weights == samples  # the control
    assert lab.identities[OTHER] != before


async def test_partners_that_differ_in_one_row_are_a_problem_and_get_keys_of_their_own(lab):
    lab.edit_row(D)
    await lab.start(*UNITS)
    assert await lab.settle() == [D, P]
    assert lab.keeper.problems()[0].code == "engine.weights-differ"
    assert len(set(lab.identities.values())) == 3


async def test_the_whole_version_counts(lab):
    assert (
        len({await lab.start_with(engine_version=each) for each in ("0.30.0", "0.30.0.post2", "0.30.0")}) == 2
    )


@pytest.mark.slow
async def test_the_version_is_the_one_that_is_installed_at_the_start(lab):
    upgraded = await lab.start_with(engine_version="0.1", version_package=(sys.executable, "pytest"))
    assert upgraded == await lab.start_with(engine_version=pytest.__version__)
    assert upgraded != await lab.start_with(engine_version="0.1")


@pytest.mark.parametrize("weights", ["Qwen/Qwen3", "/absent/model"])
async def test_what_cannot_be_named_shares_no_blocks_unless_its_id_is_stated(lab, weights):
    assert await lab.start_with(weights=(weights,)) != await lab.start_with(weights=(weights,))
    await lab.check_keys()
    (note,) = lab.keeper.notes()
    assert note.startswith(f"{OTHER} on a shares no blocks")
    stated = [await lab.start_with(weights=(weights,), stated=name) for name in ("v1", "v1", "v2")]
    assert stated[0] == stated[1] != stated[2]


async def test_unreadable_weights_share_no_blocks_and_restart_no_partner(lab):
    lab.files[D].with_name("lost.bin").symlink_to("nowhere")
    await lab.start(P, D)
    first = lab.identities[D]
    await lab.start(D)
    assert (lab.identities[D] != first, await lab.settle()) == (True, [])


@pytest.mark.parametrize(
    "keys",
    [
        {"weights": ("/only/in/image",), "image_paths": ("/only/in/image",), "engine_version": "1"},
        {"engine_version": "1", "version_image": "sha256:planned"},
        {"engine_version": ""},
    ],
    ids=["weights in it", "tag moved since the plan", "version unknown"],
)
async def test_the_image_s_digest_counts_and_that_image_is_started(lab, monkeypatch, keys):
    wrapper = ("-m", "kvtierd.engines.docker_run", "--name", "c", "--", "run", "--", "tag")
    lab.change(OTHER, argv=(*wrapper, IDENTITY_MARK))
    seen = []
    for digest in ("sha256:1", "sha256:1", "sha256:2"):
        monkeypatch.setattr(start_weights, "image_id", lambda *_, digest=digest: digest)
        seen.append(await lab.start_with(**keys))
        assert lab.started[OTHER].argv[-2] == digest
        assert lab.started[OTHER].digest == lab.node.plan.unit(OTHER).digest
    assert seen[0] == seen[1] != seen[2]


async def test_hosts_that_have_built_their_own_images_of_one_version_share_blocks(lab, monkeypatch):
    lab.change(
        OTHER,
        argv=("-m", "kvtierd.engines.docker_run", "--name", "c", "--", "run", "--", "tag", IDENTITY_MARK),
    )
    seen = set()
    for digest in ("sha256:1", "sha256:2"):
        monkeypatch.setattr(start_weights, "image_id", lambda *_, digest=digest: digest)
        seen.add(await lab.start_with(engine_version="1", version_image=digest))
    assert len(seen) == 1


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
    assert (problem.code, problem.subject) == ("engine.weights-differ", f"{D} on a and {P} on a")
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


@pytest.mark.parametrize("ids", [{"running_v2": "x", "loaded_v2": "x"}, {"loaded_v3": "x"}])
async def test_parts_with_different_weights_are_a_problem_that_names_both_hosts(lab, ids):
    lab.hear(EngineKeys(OTHER, **ids))
    await lab.start(OTHER)
    await lab.check_keys()
    assert lab.keeper.problems()[0].subject == f"{OTHER} on a and {OTHER} on b"


async def test_every_report_names_version_3_without_which_a_partner_on_0_7_0_falls_back_to_samples(lab):
    await lab.start(OTHER)
    await lab.check_keys()
    assert {keys.version for keys in lab.keeper.local_keys} == {"3"}


def test_engines_whose_weights_are_not_compared_are_named_across_nodes():
    def notes(*engines):
        facts = facts_from_wire(facts_to_wire(NodeFacts("b", engine_keys=engines[1:])))
        return key_notes([("a", engines[0]), *(("b", one) for one in facts.engine_keys)])

    unchecked = EngineKeys("e", unchecked="plugin")
    (note,) = notes(
        unchecked, unchecked, EngineKeys("f", running_v2="id"), EngineKeys("g", unchecked="other")
    )
    assert note.startswith("e on a, e on b may share blocks")
    assert notes(unchecked._replace(stated="1"), unchecked._replace(stated="1")) == []
    assert notes(unchecked._replace(stated="1"), unchecked._replace(stated="2")) == [note]
    assert notes(EngineKeys("e"), EngineKeys("e", problem="Permission denied"))[0].endswith(
        "Permission denied"
    )
