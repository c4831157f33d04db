"""Where an engine's secrets go, and who gets the API guard. tests/engines/test_keys.py runs it in the real engines."""

import ast

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from kvtierd_vllm.cpu import VllmCpuDriver
from vllm_contexts import TWO_NODES, context, noted, refused
from vllm_plans import planned, settings_of

L1 = frozenset({"L1"})
each_driver = pytest.mark.parametrize("driver", [VllmAscendDriver(), VllmCpuDriver()], ids=["ascend", "cpu"])


def launch(args=None, driver=None, **changes):
    args = {"tensor-parallel-size": 2, **(args or {})}
    return (driver or VllmAscendDriver()).launch(context(args=args, **changes))


def middleware(made):
    return [made.argv[at + 1] for at, word in enumerate(made.argv) if word == "--middleware"]


@each_driver
@pytest.mark.parametrize(
    ("args", "env"),
    [
        ({"api-key": "hush"}, {"VLLM_API_KEY": "hush", "KVTIERD_VLLM_API_KEY_1": "hush"}),
        (
            {"api_key": ["hush", "hush2"]},
            {"VLLM_API_KEY": "hush", "KVTIERD_VLLM_API_KEY_2": "hush2"},
        ),
        ({"api-k": "hush"}, {"VLLM_API_KEY": "hush"}),
        ({"hf_token": "hush"}, {"HF_TOKEN": "hush"}),
    ],
)
def test_a_secret_option_becomes_a_variable_and_wins_as_before(driver, args, env):
    made = launch(args, driver, env={"VLLM_API_KEY": "old", "HF_TOKEN": "old"})

    assert made.env.items() >= env.items()
    assert "hush" not in made.model_dump_json(exclude={"env"})
    assert refused(made) == []


def test_a_token_that_is_only_a_switch_stays_an_option():
    assert "--hf-token" in launch({"hf-token": True}).argv


@pytest.mark.parametrize(
    "args", [{"api-key": {"a": "hush"}}, {"api-key": []}, {"hf-token": ["hush", "hush"]}]
)
def test_an_unusable_secret_is_refused_and_not_shown(args):
    made = launch(args)

    assert refused(made) == ["engine.bad-argument"]
    assert "hush" not in made.model_dump_json()


def test_a_token_in_both_places_gets_a_note():
    assert noted(launch({"hf-token": "hush"}, file_args={"hf-token": "***"})) == ["engine.config-file"]


@each_driver
def test_the_operators_middleware_is_between_the_guards_classes(driver):
    made = launch({"middleware": "own.Own"}, driver)

    assert middleware(made) == ["kvtierd_api_guard.KeyCheck", "own.Own", "kvtierd_api_guard.CacheReset"]


@each_driver
@pytest.mark.parametrize("args", [{}, {"l3": "off"}])
def test_l1_is_emptied_with_a_drawn_key_beside_the_guard(driver, args):
    made = launch(args, driver)
    (call,) = driver.flush(context(), L1)
    files = {file.path: file for file in made.files}
    directory = made.env["PYTHONPATH"].split(":")[0]

    assert call.bearer_file == f"{directory}/reset.key"
    assert files[call.bearer_file].secret
    ast.parse(files[f"{directory}/kvtierd_api_guard.py"].content, feature_version=(3, 10))
    assert not [name for name in made.env if "DEV_MODE" in name]


def test_a_part_without_http_has_no_guard_and_no_key_on_its_command_line():
    args = {"tensor-parallel-size": 4, "nnodes": 2, "api-key": "hush"}
    made = launch(args, **TWO_NODES | {"node": "b", "node_index": 1})

    assert (made.serves_http, middleware(made), "hush" in made.argv) == (False, [], False)


@pytest.mark.parametrize("changes", [{"allows_patches": False}, {"env": {"VLLM_USE_RUST_FRONTEND": "1"}}])
def test_without_the_guard_the_plan_says_what_a_key_cannot_do(changes):
    keyed = launch({"api-key": "hush"}, **changes)

    assert (middleware(keyed), refused(keyed), keyed.env["VLLM_API_KEY"]) == ([], [], "hush")
    assert "engine.key-partial" in noted(keyed)
    assert "engine.key-partial" not in noted(launch(**changes))
    assert refused(launch({"api-key": ["a", "b"]}, **changes)) == ["engine.key-needs-file"]
    assert refused(launch({"api-key": "a"}, file_args={"api-key": "***"}, **changes)) == [
        "engine.key-needs-file"
    ]
    with pytest.raises(ValueError, match="API guard"):
        VllmAscendDriver().flush(context(**changes), L1)


def test_a_server_in_developer_mode_is_flushed_without_the_guard():
    (call,) = VllmAscendDriver().flush(context(allows_patches=False, env={"VLLM_SERVER_DEV_MODE": "1"}), L1)

    assert (call.path, call.bearer_file) == ("/reset_prefix_cache", None)


def test_the_unit_can_be_a_service_and_its_container_sees_the_guard_but_its_command_no_key():
    engine = {"runner": "docker", "image": "engine:1", "args": {"api-key": ["hush", "hush2"]}}
    plan = planned(settings_of("single-host-a2", **engine), "a2-2cards")
    (unit,) = (unit for unit in plan.units if unit.kind == "engine")

    assert unit.secret_files == ()  # systemd's back end refuses a unit with any
    assert "/var/lib/kvtierd/engines/qwen3:/var/lib/kvtierd/engines/qwen3" in unit.argv
    assert unit.env["KVTIERD_VLLM_API_KEY_2"] == "hush2"
    assert "hush" not in " ".join(unit.argv) + plan.shown().model_dump_json()
