"""When vllm-ascend gets the link to its model, and what makes up for the link."""

import json

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from vllm_contexts import TWO_NODES, context, noted, option, refused
from vllm_plans import planned, settings_of

MODEL = "/data/weights/Qwen-7B-Chat"
LINK = context(model=MODEL).model_link
RAY = {"distributed-executor-backend": "ray"}
RESOLVER = {"VLLM_LORA_RESOLVER_CACHE_DIR": "/adapters"}


def launch(args, env=None, **changes):
    return VllmAscendDriver().launch(
        context(model=MODEL, version="0.35.0rc1", args=args, env=env or {}, **changes)
    )


@pytest.mark.parametrize(
    ("args", "env"),
    [
        ({"keep-model-path": True}, {}),
        (RAY | {"tensor-parallel-size": 2, "pipeline-parallel-size": 2}, {}),
        ({"data-parallel-backend": "ray", "data-parallel-size": 4, "data-parallel-size-local": 2}, {}),
        ({}, RESOLVER),
    ],
)
def test_the_path_is_kept_where_it_is_wanted_or_needed(args, env):
    guarded = launch(args, env)
    assert (guarded.argv[2], guarded.kv_inputs.weights) == (MODEL, (MODEL,))
    assert "engine.path-kept" not in noted(guarded)

    made = launch(args, env, allows_patches=False, addresses=TWO_NODES["addresses"])
    assert (made.argv[2], made.kv_inputs, refused(made)) == (MODEL, None, [])
    assert "--keep-model-path" not in made.argv
    (note,) = (note for note in made.notes if note.code == "engine.path-kept")
    assert "'Qwen-7B-Chat'" in note.message


@pytest.mark.parametrize(
    ("args", "env"),
    [({}, {}), (RAY | {"tensor-parallel-size": 2}, {}), ({"keep_model_path": False}, RESOLVER)],
)
def test_otherwise_the_engine_gets_the_link_and_the_tokenizer_the_path(args, env):
    made = launch(args, env)
    assert (made.argv[2], option(made, "--tokenizer")) == (LINK, MODEL)
    assert "engine.path-kept" not in noted(made)


def test_the_keys_of_a_kept_path_may_clash_only_without_the_guard():
    settings = settings_of("single-host-a2", args={"tensor-parallel-size": 2, "keep-model-path": True})
    without_guard = settings.model_copy(
        update={"node": settings.node.model_copy(update={"patch_engines": False})}
    )
    warnings = {"engine.path-kept", "engine.keys-may-clash"}
    assert warnings <= {note.code for note in planned(without_guard, "a2-2cards").notes}
    assert warnings.isdisjoint(note.code for note in planned(settings, "a2-2cards").notes)


@pytest.mark.parametrize("args", [{"l3": "off"}, {"kv-transfer": {"store_tp_size": 2}}])
def test_a_kept_path_is_no_risk_where_no_keys_are_made_from_it(args):
    made = launch(args | {"keep-model-path": True})
    assert made.argv[2] == MODEL
    assert made.kv_inputs is not None
    assert "engine.path-kept" not in noted(made)


def test_the_setting_is_true_or_false():
    assert refused(launch({"keep-model-path": "no"})) == ["engine.bad-argument"]


def test_the_operator_s_tokenizer_stays():
    assert option(launch({"tokenizer": "/other"}), "--tokenizer") == "/other"
    assert "--tokenizer" not in launch({"config": "/etc/vllm.yaml"}).argv


@pytest.mark.parametrize(("draft", "expected"), [(MODEL, LINK), ("/data/draft", "/data/draft")])
def test_a_draft_in_the_model_s_own_files_gets_the_link(draft, expected):
    table = {"method": "dspark", "model": draft}
    for written in (table, json.dumps(table)):
        made = launch({"speculative_config": written})
        assert json.loads(option(made, "--speculative_config")) == table | {"model": expected}
    for name in ("speculative-config.model", "spec-model"):
        assert option(launch({name: draft}), f"--{name}") == expected
