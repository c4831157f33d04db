"""Although defaults have changed, engines keep the ports and ceilings of any release's plan, and run on if they may."""

import json
import subprocess
import sys

import pytest

from kvtierd.node.stores.plan import restore_plan
from kvtierd.plan.changes.upgrade import accept_pre_upgrade_digests
from tests.compat import plan_as_stored
from tests.support.releases import BEFORE_0_3, BEFORE_0_4, LIVE_UPGRADES, RELEASES, unpack

pytestmark = pytest.mark.slow

PEERS = [{"name": "a", "address": "10.0.0.1"}, {"name": "b", "address": "10.0.0.2"}]
TWO_NODES = {
    "node": {"name": "a", "nic": "eth0"},
    "cluster": {"mode": "static", "master": "a", "peers": PEERS},
}
SPLIT = {"kv-transfer": {"prefill": {"tp_size": 1}, "decode": {"tp_size": 1}}}


def engine(number=0, **fields):
    usual = {"plugin": "vllm-ascend", "version": "0.23.0", "model": "/m"}
    return {"name": f"e{number}", "devices": [number], "port": 8113 + number} | usual | fields


def case(*engines, host="a2-8cards", **sections):
    return host, {"pool": {"dram": "16GiB"}, "engine": engines, **sections}


CASES = {
    "prefill and decode": case(engine(0, role="prefill", args=SPLIT), engine(1, role="decode", args=SPLIT)),
    "draft": case(engine(args={"speculative-config": {"method": "mtp", "model": "/m"}})),
    "resolver": case(engine(env={"VLLM_LORA_RESOLVER_CACHE_DIR": "/adapters"})),
    "SGLang on two hosts": case(
        engine(plugin="sglang", version="0.5.23", args={"nnodes": 2, "tp-size": 2}), **TWO_NODES
    ),
    "A5 with MemCache 1.2": case(engine(), host="a5-8", meta={"version": "1.2.1"}),
    "MemCache 1.0": case(engine(), meta={"version": "1.0.0"}, **TWO_NODES),
}
# Engines into which 0.7.0 puts code or options of its own, each with a word that its plan then has.
GUARDED_CASES = {
    **{
        version: (case(engine(version=f"{version}.0", args={"kv-transfer": {"hybrid": False}})), "pool_guard")
        for version in ("0.13", "0.23", "0.30")
    },
    "recurrent layers": (
        case(engine(version="0.30.0", args={"kv-transfer": {"hybrid": True}})),
        "pool_guard",
    ),
    "layer-wise": (
        case(engine(version="0.30.0", args={"kv-transfer": {"hybrid": False, "use_layerwise": True}})),
        "use_layerwise",
    ),
    "keys": (case(engine(args={"api-key": ["one", "two"]})), "hidden_values"),
    "SGLang 1.0": (case(engine(plugin="sglang", version="1.0.1")), "/flush_cache"),
}
PATCHES_BY_RELEASE = {"0.7.0": GUARDED_CASES}


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(version, marks=[pytest.mark.slow] if version in BEFORE_0_3 else [])
        for version in RELEASES
    ],
)
def version(request):
    return request.param


@pytest.fixture(scope="module")
def stored(version, tmp_path_factory):
    return plan_with_release(version, CASES, tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def stored_with_patches(tmp_path_factory):
    """Returns the plans by release and case."""
    return {
        release: plan_with_release(
            release,
            {name: planned for name, (planned, _) in cases.items()},
            tmp_path_factory.mktemp("release"),
        )
        for release, cases in PATCHES_BY_RELEASE.items()
    }


def plan_with_release(version, cases, directory):
    """Returns the cases as the release's own code plans them."""
    source = unpack(version, directory / "source")
    env = {"PYTHONPATH": ":".join(map(str, [source, *source.glob("plugins/*/src")]))}
    argv = [sys.executable, "-P", plan_as_stored.__file__]
    return json.loads(subprocess.check_output(argv, input=json.dumps(cases), env=env, text=True))


def engines_of(plan):
    return [unit for unit in plan.units if unit.kind == "engine"]


@pytest.mark.parametrize("name", CASES)
def test_neither_the_upgrade_nor_a_later_apply_restarts_or_moves_an_engine(version, stored, name):
    check_engines_stay(CASES[name], stored[name], still_run=version in LIVE_UPGRADES)


@pytest.mark.parametrize(
    ("release", "name"), [(release, name) for release, cases in PATCHES_BY_RELEASE.items() for name in cases]
)
def test_an_engine_keeps_running_with_the_patches_of_its_release(stored_with_patches, release, name):
    planned, word = PATCHES_BY_RELEASE[release][name]
    stored_case = stored_with_patches[release][name]
    assert word in json.dumps(stored_case["plan"]["units"])
    check_engines_stay(planned, stored_case, still_run=True)


def check_engines_stay(planned, stored_case, *, still_run):
    """Plans the case again, as the upgrade and then a later apply do."""
    released = restore_plan(stored_case["plan"])
    running = stored_case["digests"] if still_run else {}
    assert engines_of(released)
    before = released
    for same_settings in (True, False):
        plan = plan_as_stored.plan(*planned, earlier=before, running=before.pool, resize=True)
        plan = plan.model_copy(update={"made_by": "today"})
        plan = accept_pre_upgrade_digests(plan, before, running, same_settings=same_settings)
        assert plan.pool.ceilings == released.pool.ceilings
        for old in engines_of(released):
            unit = plan.unit(old.id)
            assert not still_run or unit.accepts(running[old.id])
            assert unit.ports == old.ports
        before = restore_plan(plan.model_dump(mode="json"))


def test_ports_stay_after_a_full_restart_and_only_a_new_node_gets_others(version, stored):
    name = "prefill and decode"
    kept = plan_as_stored.plan(*CASES[name], earlier=restore_plan(stored[name]["plan"]))
    released_ports = [20001, 20101] if version in BEFORE_0_4 else [28000, 28100]
    assert [unit.ports[-1] for unit in engines_of(kept)] == released_ports
    assert [unit.ports[-1] for unit in engines_of(plan_as_stored.plan(*CASES[name]))] == [28000, 28100]


@pytest.mark.parametrize("name", ["A5 with MemCache 1.2", "MemCache 1.0"])
def test_a_new_node_comes_to_the_ceilings_of_a_released_one(stored, name):
    assert plan_as_stored.plan(*CASES[name]).pool.ceilings == restore_plan(stored[name]["plan"]).pool.ceilings
