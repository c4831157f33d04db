"""An engine that can get the pool later starts before its weights are hashed, and has no pool until they are."""

import asyncio

import pytest

from kvtierd.cluster.peers.facts import EngineKeys
from kvtierd.engines import start_weights
from kvtierd.errors import UnitError
from kvtierd.host import weight_samples
from kvtierd.node import weight_hasher
from kvtierd.node.stores.detached_engines import OPERATOR
from kvtierd.node.stores.identities import UnprovenLoad
from kvtierd.plan.model import IDENTITY_MARK, EnginePatch, EngineTalk, HttpCall, KeyPlan
from tests.unit.engines.keys_lab import OTHER, UNITS, D, KeysLab, P

GUARD = EnginePatch(name="guard", marker_name="report.json", harm="harm", guards_pool=True)
ATTACH = HttpCall(path="/l3", body={"tag": IDENTITY_MARK})
TICK_SECONDS = 0.02  # after which a write gives a file another ctime


@pytest.fixture
async def lab(tmp_path, monkeypatch, weights_read_in_process):
    """All three engines have a guard, and every model counts as large. ``lab.reads`` lists what was hashed."""
    monkeypatch.setattr(start_weights, "BRIEF_BYTES", 0)
    for module in (weight_samples, start_weights):
        monkeypatch.setattr(module, "SETTLED_SECONDS", TICK_SECONDS)
    lab = KeysLab(tmp_path, monkeypatch)
    lab.reads = []
    hash_weights = weight_hasher.hash_weights
    monkeypatch.setattr(
        weight_hasher, "hash_weights", lambda *given: lab.reads.append(given) or hash_weights(*given)
    )
    for unit in UNITS:
        lab.change(unit, patches=(GUARD,), uses_pool=True)
    yield lab
    lab.keeper.cancel()
    await asyncio.sleep(0)


def keep_loading(lab, unit):
    lab.store.unproven_loads[unit] = UnprovenLoad(keys=KeyPlan(), user=None, files={}, uses_pool=False)


async def test_a_guarded_engine_starts_at_once_and_is_hashed_when_it_has_loaded(lab):
    await lab.start(OTHER)
    keep_loading(lab, OTHER)
    await lab.settle()
    assert (lab.reads, lab.identity_for_guard(OTHER)) == ([], None)
    assert lab.keeper.why_pending(OTHER) == "it has no pool until its weights are hashed (0% of 48.88 KiB)"
    assert lab.keeper.notes() == [f"{OTHER} has no pool until its weights are hashed (0% of 48.88 KiB)"]

    lab.store.unproven_loads.clear()
    await lab.settle()
    assert lab.identity_for_guard(OTHER)
    assert (lab.keeper.notes(), lab.keeper.why_pending(OTHER), lab.node.restarts.requests) == ([], "", [])


async def test_the_keys_are_the_same_however_the_identity_comes(lab):
    await lab.start(OTHER)
    await lab.settle()
    late, provisional = lab.identity_for_guard(OTHER), lab.identities[OTHER]

    await lab.start(OTHER)
    assert (lab.identity_for_guard(OTHER), lab.identities[OTHER]) == (late, provisional)
    lab.change(OTHER, patches=())
    await lab.start(OTHER)
    assert lab.identities[OTHER] == late != provisional
    assert len(lab.reads) == 1


async def test_the_last_run_s_identity_is_gone_before_other_weights_start(lab):
    await lab.start(OTHER)
    await lab.settle()
    before = lab.identity_for_guard(OTHER)
    lab.edit_row(OTHER)
    await lab.start(OTHER)
    assert lab.identity_for_guard(OTHER) is None
    await lab.settle()
    assert lab.identity_for_guard(OTHER) not in {None, before}


async def test_a_file_that_cannot_be_removed_prevents_the_start(lab):
    (lab.node.state_dir / "engines/other/identity.json").mkdir(parents=True)
    with pytest.raises(UnitError) as raised:
        await lab.start(OTHER)
    assert raised.value.stable_code == "engine.identity-file"


@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_later_daemon_completes_it_only_for_unchanged_files(lab, is_edited):
    await lab.start(OTHER)
    if is_edited:
        lab.edit_row(OTHER)
    lab.start_daemon()
    await lab.settle()
    late, notes = lab.identity_for_guard(OTHER), lab.keeper.notes()

    await lab.start(OTHER)
    await lab.settle()
    assert (lab.identity_for_guard(OTHER) == late) is not is_edited
    assert ["changed or touched after its start" in note for note in notes] == [True] * is_edited


async def test_a_link_that_is_switched_to_files_with_equal_samples_spoils_the_hash(lab, tmp_path):
    link = tmp_path / "current"
    link.symlink_to(lab.files[OTHER].parent)
    lab.edit_row(P)
    await lab.start_with(weights=(str(link),))
    link.unlink()
    link.symlink_to(lab.files[P].parent)
    await lab.settle()
    (note,) = lab.keeper.notes()
    assert "shares no blocks" in note


async def test_a_lost_record_is_named(lab):
    await lab.start(OTHER)
    (lab.node.state_dir / "identities.json").unlink()
    lab.start_daemon()
    await lab.settle()
    assert lab.identity_for_guard(OTHER) is None
    assert "kvtierctl restart engine-other" in lab.keeper.notes()[0]


@pytest.mark.parametrize("is_guarded", [False, True])
async def test_an_engine_that_cannot_get_the_pool_later_waits_with_progress(lab, is_guarded):
    shown = []
    lab.supervisor.set_problem = lambda _unit, _source, text: shown.append(text)
    lab.change(OTHER, patches=(GUARD,) * is_guarded)
    await lab.start_with(needs_pool=is_guarded)
    assert shown[-2].endswith("before its start: 100% of 48.88 KiB")
    assert (shown[-1], bool(lab.identity_for_guard(OTHER))) == (None, is_guarded)


async def test_an_engine_without_keys_never_waits(lab):
    lab.change(P, patches=(), argv=("serve",), uses_pool=False)
    await lab.start(P)
    assert lab.reads == []
    await lab.settle()
    assert (lab.keeper.local_keys[0].loaded_v3 != "", lab.keeper.notes()) == (True, [])


@pytest.mark.parametrize("operator_detaches", [False, True])
async def test_l3_is_attached_with_the_whole_identity(lab, operator_detaches):
    talk = EngineTalk(l3_attach=(ATTACH,))
    lab.change(OTHER, patches=(), argv=("serve", "--pool", IDENTITY_MARK), talk=talk)
    await lab.start(OTHER)
    instance = lab.supervisor.instance(OTHER)
    keep_loading(lab, OTHER)
    await lab.settle()
    lab.store.unproven_loads.clear()
    assert (lab.started[OTHER].argv, lab.attached) == (("serve",), [])
    assert lab.started[OTHER].digest == lab.node.plan.unit(OTHER).digest
    assert lab.keeper.why_pending(OTHER)
    assert lab.node.missing_l3_note(lab.node.view(OTHER)) == "without L3 until its weights are hashed"
    with pytest.raises(UnitError, match="keys"):
        lab.store.fill_call(lab.node.plan.unit(OTHER), ATTACH)

    if operator_detaches:
        lab.node.detached.set_detached(OTHER, instance, OPERATOR)
    await lab.settle()
    assert not lab.keeper.why_pending(OTHER)
    await lab.start(OTHER)
    assert lab.attached == ([] if operator_detaches else [{"tag": lab.started[OTHER].argv[2]}])


@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_decode_engine_saves_nothing_while_a_prefill_engine_s_hash_is_unknown(lab, is_edited):
    await lab.start(D)
    await lab.settle()
    alone = lab.identity_for_guard(D)
    if is_edited:
        lab.edit_row(P)
    await lab.start(P)
    await lab.check_keys()
    assert lab.identity_for_guard(D) is None
    assert lab.keeper.why_pending(D).startswith(f"it saves nothing to the pool while {P} on a runs")

    assert await lab.settle() == [D] * is_edited
    assert lab.identity_for_guard(D)
    assert (lab.identity_for_guard(D) == alone) is not is_edited


async def test_a_prefill_engine_does_not_wait_for_a_decode_engine(lab):
    await lab.start(P)
    await lab.settle()
    await lab.start(D)
    await lab.check_keys()
    assert lab.identity_for_guard(P)


@pytest.mark.parametrize("is_head", [False, True])
async def test_a_part_waits_for_the_hashes_of_all_parts_and_the_head_goes_last(lab, is_head):
    await lab.start(OTHER)
    await lab.settle()
    on_one_host = lab.identity_for_guard(OTHER)
    done = lab.keeper.local_keys[2]
    nodes = ("a", "b") if is_head else ("b", "a")
    lab.hear(None, nodes)
    await lab.start(OTHER)
    hashing = done._replace(running_v3="", loaded_v3="", on_disk_v3="")

    identities = []
    for report in (None, EngineKeys(OTHER, version="3"), hashing, done._replace(running_v3=""), done):
        lab.hear(report, nodes)
        assert await lab.settle() == []
        identities.append(lab.identity_for_guard(OTHER))
    assert identities == [None, None, None, None if is_head else on_one_host, on_one_host]


@pytest.mark.parametrize(("hash_of_part", "has_pool"), [("other", True), ("unnamed", False)])
async def test_a_part_with_other_weights_changes_the_keys_of_all(lab, hash_of_part, has_pool):
    await lab.start(OTHER)
    await lab.settle()
    on_one_host = lab.identity_for_guard(OTHER)
    lab.hear(
        lab.keeper.local_keys[2]._replace(running_v3="", loaded_v3=hash_of_part, on_disk_v3=hash_of_part),
        ("b", "a"),
    )
    await lab.start(OTHER)
    await lab.settle()
    assert lab.identity_for_guard(OTHER) != on_one_host
    assert bool(lab.identity_for_guard(OTHER)) is has_pool
