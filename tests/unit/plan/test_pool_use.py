"""An engine gets the node's pool only if it can use it."""

import json
from unittest.mock import AsyncMock

import pytest

from kvtierd.host.view import HostView
from kvtierd.node.planning.inputs import inventory_of_this_host
from kvtierd.node.planning.model_files import with_model_facts
from kvtierd.plugins import load_plugins
from kvtierd.settings import Settings
from tests.support.plan_lab import configured, engine, host, plan

DRIVERS = load_plugins().drivers
VLLM = "vllm-ascend"
POOLING = [{"type": "sentence_transformers.models.Pooling"}]


def one_engine(plugin, **fields):
    return configured(engine=[engine(**{"plugin": plugin, "model": "/m", "devices": [0], **fields})])


def check(made, why):
    """``why`` is a part of the note; without one, the engine must have the pool."""
    unit = made.unit("kvtier-engine-e")
    notes = {note.code: note.message for note in made.notes}
    has_connector = not {"--kv-transfer-config", "--hicache-storage-backend"}.isdisjoint(unit.argv)
    assert unit.uses_pool == has_connector == ("pool.unused" not in notes) == (not why)
    assert why in notes.get("engine.no-pool", "")


@pytest.mark.parametrize(
    ("plugin", "fields", "why"),
    [
        (VLLM, {"args": {"runner": "pooling"}}, "--runner pooling"),
        (VLLM, {"args": {"convert": "classify"}}, "--convert classify"),
        (VLLM, {"args": {"task": "score"}}, "--task score"),
        (VLLM, {"args": {"hf_overrides": {"architectures": ["AForSequenceClassification"]}}}, "hf-overrides"),
        (VLLM, {"args": {"runner": "pooling", "l3": "on"}}, ""),
        (VLLM, {"args": {"enable-prefix-caching": False}}, ""),
        (VLLM, {"version": "0.11.0"}, "older than the pool's connector"),
        (VLLM, {"version": "0.12.0rc1"}, ""),
        (VLLM, {"version": "0.1.dev1+gabc"}, ""),
        ("sglang", {"args": {"is-embedding": True}}, "--is-embedding"),
        ("sglang", {"args": {"disable-radix-cache": True}, "l2": "8GB"}, "prefix cache"),
        ("sglang", {"args": {"disable-radix-cache": False}}, ""),
        ("sglang", {"version": "0.5.9"}, "lacks the back end"),
        ("sglang", {"version": "0.5.9.dev7"}, ""),
    ],
)
def test_by_options_and_version(plugin, fields, why):
    made = plan(one_engine(plugin, **fields), host("a3-16dies"), DRIVERS)
    assert made.refusals == ()
    check(made, why)


@pytest.mark.parametrize(
    ("plugin", "architecture", "modules", "args", "why"),
    [
        (VLLM, "XLMRobertaModel", None, {}, "config.json"),
        (VLLM, "Qwen3ForCausalLM", POOLING, {}, "modules.json"),
        (VLLM, "Qwen3ForCausalLM", POOLING, {"runner": "generate"}, ""),
        (VLLM, "Qwen3Model", None, {"hf-overrides": {"architectures": ["Qwen3ForCausalLM"]}}, ""),
        (VLLM, "ChatGLMModel", [7], {}, ""),
        ("sglang", "BertForSequenceClassification", None, {}, "config.json"),
        ("sglang", "Qwen3ForCausalLM", POOLING, {}, ""),
    ],
)
async def test_by_the_files_behind_a_mount(tmp_path, plugin, architecture, modules, args, why):
    (tmp_path / "config.json").write_text(json.dumps({"architectures": [architecture]}))
    if modules:
        (tmp_path / "modules.json").write_text(json.dumps(modules))
    settings = one_engine(plugin, args=args, runner="docker", image="engine:1", mounts=[f"{tmp_path}:/m"])
    inventory = await with_model_facts(host("a3-16dies"), settings, HostView(), None)
    check(plan(settings, inventory, DRIVERS), why)


@pytest.mark.parametrize(
    ("plugin", "text", "why"),
    [(VLLM, "runner: pooling", "--runner"), ("sglang", "is-embedding: true", "--is-embedding")],
)
async def test_by_the_file_of_options(tmp_path, monkeypatch, plugin, text, why):
    monkeypatch.setattr("kvtierd.host.inventory.take_inventory", AsyncMock(return_value=host("a3-16dies")))
    (tmp_path / "options.yaml").write_text(text)
    settings = one_engine(plugin, args={"config": f"{tmp_path}/options.yaml"})
    check(plan(settings, await inventory_of_this_host(settings, load_plugins()), DRIVERS), why)


def test_a_version_without_the_connector_cannot_be_given_it():
    made = plan(one_engine(VLLM, version="0.11.0", args={"l3": "on"}), host("a3-16dies"), DRIVERS)
    assert [refusal.code for refusal in made.refusals] == ["engine.no-connector"]


def test_the_advice_for_ray_over_several_hosts_works():
    ray = {"tensor-parallel-size": 2, "distributed-executor-backend": "ray"}
    (refusal,) = plan(one_engine(VLLM, args=ray), host("a2-8cards"), DRIVERS).refusals
    assert refusal.code == "engine.pool-out-of-reach"
    assert 'args.l3 = "off", and remove [pool]' in refusal.hint
    advised = one_engine(VLLM, args=ray | {"l3": "off"})
    without_pool = Settings.model_validate(advised.model_dump(exclude={"pool"}, exclude_unset=True))
    assert plan(without_pool, host("a2-8cards"), DRIVERS).refusals == ()


def test_a_pool_that_such_engines_would_have_to_hold_is_refused():
    (refusal,) = plan(one_engine(VLLM, version="0.11.0"), host("a2-8cards"), DRIVERS).refusals
    assert (refusal.code, refusal.hint.startswith("remove [pool]")) == ("pool.no-provider", True)


@pytest.mark.parametrize(
    "others", [[], [engine(name="other", plugin=VLLM, model="/m", devices=[2], port=8200)]]
)
def test_reserved_ranks_keep_the_pool_of_an_engine_without_l3(others):
    def plan_with(args, **pool):
        engines = [engine(plugin=VLLM, model="/m", args={"tensor-parallel-size": 2, **args}), *others]
        return plan(configured(pool={"dram": "192GiB", **pool}, engine=engines), host("a2-8cards"), DRIVERS)

    before = plan_with({})
    without_l3 = plan_with({"l3": "off"}, reserved_ranks=2)
    assert not without_l3.refusals
    assert without_l3.pool.model_dump(exclude={"shares"}) == before.pool.model_dump(exclude={"shares"})
    assert without_l3.hugepages == before.hugepages
    assert [unit.id for unit in without_l3.units if unit not in before.units] == ["kvtier-engine-e"]
    assert "pool.reserved-ranks" in {note.code for note in without_l3.notes}


def test_reserved_ranks_leave_pool_holders_alone():
    made = plan(configured(pool={"dram": "192GiB", "reserved_ranks": 2}), host("a3-16dies"), DRIVERS)
    assert made.pool.providers == 1
    assert "no effect" in {note.code: note.message for note in made.notes}["pool.reserved-ranks"]
