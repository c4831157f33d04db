"""When an engine gets the load guard, and how the guard reaches it."""

import ast
import json
import subprocess
import sys

import pytest
from kvtierd_vllm import guard_plan
from kvtierd_vllm.ascend import VllmAscendDriver
from kvtierd_vllm.load_guard.known_code import KNOWN_CODE
from vllm_contexts import context, refused, transfer
from vllm_plans import SPLIT, planned, settings_of

from kvtierd.node.host_setup import sync_files
from kvtierd.plan.changes.upgrade import accept_pre_upgrade_digests
from kvtierd.plan.engine_profile import EngineProfile

PUBLISHED = {file: known[0].ljust(64, "0") for file, known in KNOWN_CODE.items()}
OTHER_CODE = dict.fromkeys(KNOWN_CODE, "")
ON = {"load-guard": True}
RECOMMENDED = "engine.load-guard-recommended"


def launch(args, *, fingerprints=PUBLISHED, version="0.13.0", **changes):
    profile = VllmAscendDriver().profile(version).recorded.model_copy(update={"fingerprints": fingerprints})
    args = {"tensor-parallel-size": 2, "enforce-eager": True, **args}
    return VllmAscendDriver().launch(context(args=args, version=version, profile=profile, **changes))


def notes(made):
    return [note.code for note in made.notes]


def test_one_setting_turns_it_on_with_all_that_it_needs():
    made = launch(ON, env={"PYTHONPATH": "/mine", "VLLM_PLUGINS": "ascend"}, allows_patches=False)
    config = transfer(made)
    assert (config["kv_connector"], config["kv_load_failure_policy"]) == (
        "GuardedAscendStoreConnector",
        "recompute",
    )
    assert config["kv_connector_extra_config"]["load_async"] is True
    directory, *others = made.env["PYTHONPATH"].split(":")
    assert (others, made.env["VLLM_PLUGINS"]) == (["/mine"], "ascend")
    module = config["kv_connector_module_path"].replace(".", "/")
    assert f"{directory}/{module}.py" in [file.path for file in made.files]
    assert (made.on_failed_load, notes(made), made.refusals) == ("recomputes", ["engine.unpatched"], ())
    assert made.kv_inputs == launch({}).kv_inputs, "it shares blocks with engines that have no guard"


def test_it_is_off_and_recommended_until_the_operator_decides():
    undecided = launch({})
    declined = launch({"load-guard": False})
    assert set(notes(undecided)) - set(notes(declined)) == {RECOMMENDED}
    assert undecided.argv == declined.argv
    assert undecided.on_failed_load == "ignores"
    assert not any("load-guard" in file.path for file in undecided.files)
    assert refused(launch({"load-guard": ["on"]})) == ["engine.bad-argument"]


@pytest.mark.parametrize("is_hybrid", [False, True])
def test_it_is_left_out_where_upstream_reports_failed_loads(is_hybrid):
    args = {"kv-transfer": {"hybrid": is_hybrid}}
    made = launch(ON | args, version="0.23.0", fingerprints=OTHER_CODE)
    unguarded = launch(args, version="0.23.0", fingerprints=OTHER_CODE)
    assert notes(made) == ["engine.load-guard-left-out", *notes(unguarded)]
    assert made.model_copy(update={"notes": unguarded.notes}) == unguarded


def test_an_engine_without_the_pool_needs_none():
    assert launch(ON | {"l3": "off"}, fingerprints={}) == launch({"l3": "off"})


@pytest.mark.parametrize(
    ("args", "changes", "reason"),
    [
        *(({}, {"fingerprints": PUBLISHED | {file: "0" * 64}}, file) for file in KNOWN_CODE),
        ({}, {"fingerprints": {}}, "could not be asked"),
        ({}, {"fingerprints": OTHER_CODE, "version": "0.18.0"}, "does not know"),
        ({}, {"model": "/data/gpt-oss-20b"}, "hybrid"),
        ({"kv-transfer": SPLIT}, {"role": "prefill"}, "prefill"),
        ({"kv-transfer": {"use_layerwise": True}}, {}, "use_layerwise"),
        ({"kv-transfer": {"load_async": False}}, {}, "load_async"),
        ({"kv-transfer": {"kv_connector": "UCMConnector"}}, {}, "kv_connector"),
        ({"kv-transfer": {"kv_connector_module_path": "mine"}}, {}, "module_path"),
        ({"kv-transfer": {"backend": "mooncake"}}, {}, "backend"),
        ({"kv-offloading-size": 4}, {}, "offloading"),
        ({"scheduler_cls": "mine.Scheduler"}, {}, "scheduler-cls"),
        ({"distributed-executor-backend": "ray"}, {}, "ray"),
        ({"additional-config": {"recompute_scheduler_enable": True}}, {}, "recompute_scheduler"),
        ({"additional-config": json.dumps({"SLO_limits_for_dynamic_batch": 50})}, {}, "SLO"),
        ({"additional-config.recompute_scheduler_enable": "true"}, {}, "recompute_scheduler"),
        ({}, {"env": {"VLLM_USE_V2_MODEL_RUNNER": "1"}}, "V2"),
        ({}, {"env": {"VLLM_ASCEND_BALANCE_SCHEDULING": "1"}}, "BALANCE"),
    ],
)
def test_what_it_cannot_cover_is_refused_and_not_recommended(args, changes, reason):
    made = launch(ON | args, **changes)
    assert refused(made) == ["engine.load-guard"]
    assert reason in made.refusals[0].message
    assert made.on_failed_load == "ignores"
    assert RECOMMENDED not in notes(launch(args, **changes))


@pytest.mark.slow
def test_the_copy_needs_nothing_of_kvtierd(tmp_path):
    made = launch(ON, work_dir=str(tmp_path), allows_patches=False)
    sync_files(made.files)
    for file in made.files:
        ast.parse(file.content, feature_version=(3, 10))
    program = "from kvtierd_vllm.load_guard import admission, known_code, loader"
    subprocess.run(
        [sys.executable, "-S", "-c", program], env={"PYTHONPATH": made.env["PYTHONPATH"]}, cwd="/", check=True
    )


def plan_of_the_guide(**engine):
    """The engine has told its fingerprints but not its options, as one may that finds no card."""
    args = settings_of("single-host-a2").engine[0].args | ON
    settings = settings_of("single-host-a2", args=args, version="0.13.0", python="/venv/bin/python", **engine)
    place = engine.get("image", "/venv/bin/python")
    answer = EngineProfile(package="vllm-ascend", place=place, fingerprints=PUBLISHED, problem="no card")
    plan = planned(settings, "a2-2cards", profiles=(answer,))
    assert plan.refusals == ()
    (unit,) = (unit for unit in plan.units if unit.kind == "engine")
    return plan, unit


def test_it_reaches_a_container_and_another_user():
    plan, unit = plan_of_the_guide(
        runner="docker", image="vllm-ascend:v0.13.0", user="vllm", env={"PYTHONPATH": "/mine:$PYTHONPATH"}
    )
    work_dir = f"/var/lib/kvtierd/engines/{unit.name}"
    (option,) = (word for word in unit.argv if word.startswith("--env=PYTHONPATH="))
    assert {f"{work_dir}/load-guard", "/mine"} <= set(option.rpartition("=")[2].split(":"))
    assert f"{work_dir}:{work_dir}" in unit.argv
    assert {(file.user, file.mode) for file in plan.files if "load-guard" in file.path} == {("vllm", "0644")}
    assert unit.on_failed_load == "recomputes"


def test_an_upgrade_that_changes_the_guard_restarts_no_engine(monkeypatch):
    before, running = plan_of_the_guide(runner="host")
    monkeypatch.setitem(guard_plan._SOURCES, "loader.py", "# of the next release")
    after, unit = plan_of_the_guide(runner="host")
    assert unit.digest != running.digest
    upgraded = after.model_copy(update={"made_by": "the next release"})
    accepted = accept_pre_upgrade_digests(upgraded, before, {running.id: running.digest}, same_settings=True)
    assert accepted.unit(unit.id).earlier_digest == running.digest
