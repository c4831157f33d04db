"""The migrations of plans, of what units were started with, and of inventories, on the files of every release."""

import json

import pytest

from kvtierd.base.migrations import migrate_plan, migrate_unit
from kvtierd.base.state_formats import PLAN
from kvtierd.errors import KvtierError
from kvtierd.node.history.store import HistoryStore
from kvtierd.node.host_setup import load_stored_plan, save_plan
from kvtierd.node.planning.inputs import read_inventory
from kvtierd.node.stores.plan import restore_plan
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.rollout.revision import pool_id
from kvtierd.settings import load_settings
from kvtierd.units.reconcile.started_specs import StartedSpecs
from tests.compat.stored_sample import open_sample

ENGINE = "kvtier-engine-ref"
SAMPLES = {
    "0.1.0": "d7d3cdf",
    "0.2.0": "cd3b8ac",
    "0.3.0": "8dcd927",
    "0.4.0": "db51fff",
    "0.5.0": "3d34c8b",
    "0.6.0": "19439cf",
    "0.7.0": "f36681c",
}
WITH_SETUP = ["0.4.0", "0.5.0", "0.6.0", "0.7.0"]
in_every_release = pytest.mark.parametrize("release", SAMPLES)


@pytest.fixture
def node(release, tmp_path):
    return open_sample(f"{SAMPLES[release]}/node", tmp_path)


def read(path):
    return json.loads(path.read_text())


def started_engine(node):
    return StartedSpecs(node / "run", pytest.fail).load(ENGINE)


@in_every_release
def test_a_plan_names_its_engine_and_keeps_its_digests(node):
    stored = read(node / "state/plan.json")
    plan = load_stored_plan(load_settings(node / "kvtierd.toml"), pytest.fail)
    assert {unit.id: unit.served_name for unit in plan.units if unit.setup} == {ENGINE: "refengine"}
    assert [unit.digest for unit in plan.units] == [UnitSpec.from_stored(u).digest for u in stored["units"]]
    assert plan.pool.capacity_bytes == stored["pool"]["capacity_bytes"]


@in_every_release
def test_a_plan_survives_a_downgrade_that_writes_it_back_as_version_1(node):
    settings = load_settings(node / "kvtierd.toml")
    plan = load_stored_plan(settings, pytest.fail)
    save_plan(settings, plan)
    written = read(node / "state/plan.json")
    assert written.pop("version") == 2
    assert migrate_plan(written) == written
    assert restore_plan(PLAN.decode(json.dumps(written).encode())) == plan


@pytest.mark.parametrize("release", list(SAMPLES)[1:])  # 0.1.0 has no such file
def test_a_started_unit_names_its_engine_and_keeps_its_digest(node, release):
    stored = read(node / f"run/started-{ENGINE}.json")
    started = started_engine(node)
    assert (started.served_name, started.digest) == ("refengine", UnitSpec.from_stored(stored).digest)
    assert (migrate_unit(stored) == stored) == (release in WITH_SETUP)


@pytest.mark.parametrize("release", ["0.2.0"])
def test_extra_holders_become_a_size_that_waits_for_a_full_restart(node):
    stored = read(node / "state/plan.json")
    stored["pool"] |= {"capacity_bytes": 40, "extra_holders": [{"die": 1, "dram_bytes": 16}] * 2}
    pool = restore_plan(migrate_plan(stored)).pool
    assert (pool.capacity_bytes, pool.pending_bytes, pool.pending_restart) == (8, 40, True)


@in_every_release
def test_recorded_settings_count_only_beside_the_plan_of_a_release_that_records_them(node, release):
    open_sample("db51fff/node/state/applied-settings.json", node / "state")
    in_force = HistoryStore(node / "state", node / "kvtierd.toml", pytest.fail).settings.in_force
    assert (in_force.snapshot is not None) == (release in WITH_SETUP)


def test_a_pool_has_the_hash_that_0_6_0_has_stored_in_its_revisions():
    assert pool_id(NodePlan(node="a", series="A3")) == "af7adf9573a439127e5be22a"


@pytest.mark.parametrize(
    ("release", "kinds"),
    [
        ("0.1.0", {}),
        ("0.2.0", {}),
        ("0.3.0", {"full": "full", "hybrid": "window"}),
        ("0.4.0", {"full": "full", "hybrid": "window"}),
        ("0.5.0", {"full": "full", "hybrid": "recurrent"}),
        ("0.6.0", {"full": "full", "hybrid": "recurrent"}),
        ("0.7.0", {"full": "full", "hybrid": "recurrent"}),
    ],
)
def test_an_inventory_tells_its_faults_and_models_in_fields(release, kinds, tmp_path):
    inventory = read_inventory(open_sample(f"{SAMPLES[release]}/kept", tmp_path) / "inventory.json")
    assert inventory.npu_problems == ("npu-smi info: exit 1",)
    assert [install.interpreter_fault for install in inventory.memcache] == ["failed"]
    assert {path.rpartition("/")[2]: cache.kind for path, cache in inventory.model_caches.items()} == kinds
    assert Inventory.from_stored(inventory.model_dump(mode="json")) == inventory


@pytest.fixture
def inventory_of_0_2_0(tmp_path):
    return read(open_sample("cd3b8ac/kept", tmp_path) / "inventory.json")


@pytest.mark.parametrize(
    ("problem", "fault"),
    [
        ("the interpreter /opt/python no answer within 5.0 s, killed", "timeout"),
        ("memcache_hybrid not installed in /opt/python", None),
        (None, None),
    ],
)
def test_the_words_of_an_interpreter_s_problem_become_its_fault(inventory_of_0_2_0, problem, fault):
    inventory_of_0_2_0["memcache"][0]["problem"] = problem
    assert Inventory.from_stored(inventory_of_0_2_0).memcache[0].interpreter_fault == fault


def test_a_hybrid_model_keeps_the_kind_that_its_name_suggests(inventory_of_0_2_0):
    inventory = Inventory.from_stored(inventory_of_0_2_0 | {"hybrid_models": {"/m/DeepSeek-V4": True}})
    assert inventory.model_caches["/m/DeepSeek-V4"].kind == "compressed"


@pytest.mark.parametrize("field", ["problems", "memcache", "hybrid_models"])
def test_a_wrong_field_of_an_inventory_is_named(inventory_of_0_2_0, field, tmp_path):
    (tmp_path / "wrong.json").write_text(json.dumps(inventory_of_0_2_0 | {field: 1}))
    with pytest.raises(KvtierError) as refused:
        read_inventory(tmp_path / "wrong.json")
    assert (refused.value.stable_code, field in refused.value.why) == ("inventory.invalid", True)
