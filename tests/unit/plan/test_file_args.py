"""kvtierctl plan reads an engine's config file, and overrides nothing in it without a word."""

import asyncio
from pathlib import Path

import pytest

from kvtierd.cli import main
from kvtierd.command_lines.engine import read_line
from kvtierd.node.planning.inputs import plan_for, read_inventory
from kvtierd.node.planning.option_files import with_option_files
from kvtierd.plan.engine_profile import argument_problems
from kvtierd.plan.engines.config_file import parse_option_file
from kvtierd.plan.engines.pool_guard import with_pool_behind_guard
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings

HOST = Path(__file__).parents[2] / "fixtures/inventory/a2-8cards.json"
VLLM = "vllm-ascend"


@pytest.fixture
def plan(tmp_path):
    def plan(plugin, config, further="", *, reads=True):
        (tmp_path / "o.yaml").write_text(config)
        (tmp_path / "k.toml").write_text(
            f'[pool]\ndram = "8GiB"\n[[engine]]\nname = "e"\nplugin = "{plugin}"\nmodel = "/m"\n'
            f'devices = [0, 1, 2, 3]\nargs.config = "{tmp_path}/o.yaml"\n{further}'
        )
        settings = load_settings(tmp_path / "k.toml", {})
        inventory = read_inventory(HOST)
        if reads:
            inventory = asyncio.run(with_option_files(inventory, settings))
        return plan_for(settings, inventory, load_plugins())

    return plan


def engine_of(plan):
    return next(unit for unit in plan.units if unit.kind == "engine")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plugin", "config", "note"),
    [
        (VLLM, "host: 0.0.0.0", "its host (0.0.0.0) is overridden, and the engine gets 127.0.0.1"),
        (VLLM, "served_model_name: x", "(x) is overridden, and the engine gets /m"),
        (VLLM, "tensor-parallel-size: 2", "2 of 4 devices stay idle"),
        (VLLM, "api-key: hidden-words", "write api_key_file"),
        (VLLM, "api-key: *hidden-words", "line 1 is not YAML"),
        (VLLM, "api-server-count: 2", "write args.api-server-count"),
        (VLLM, "max-model-lem: 2", "did you mean --max-model-len?"),
        (VLLM, "device-ids: 4,5,6,7", "remove device-ids"),
        ("sglang", "port: 8222", "its port (8222) is overridden, and the engine gets 30000"),
        ("sglang", "tensor-parallel-size: 2", "its tp-size (2) is overridden, and the engine gets 4"),
        ("sglang", "base-gpu-id: 4", "remove base-gpu-id"),
    ],
)
def test_what_does_not_work_as_written_gets_a_note_and_restarts_nothing(plan, plugin, config, note):
    read = plan(plugin, config)
    unread = plan(plugin, config, reads=False)
    assert note in " ".join(note.message for note in read.notes)
    assert [unit.digest for unit in read.units] == [unit.digest for unit in unread.units]
    assert read.refusals == ()
    assert "hidden-words" not in read.model_dump_json()


@pytest.mark.parametrize("plugin", [VLLM, "sglang"])
def test_a_file_that_agrees_with_the_settings_gets_no_note(plan, plugin):
    agreeing = plan(plugin, "model: /m\nport: 8222\ntensor-parallel-size: 4", "port = 8222")
    assert "engine.config-file" not in {note.code for note in agreeing.notes}


def test_a_connector_in_the_file_is_overridden_also_when_the_guard_does_not_load(plan):
    made = plan(VLLM, "kv-transfer-config: {kv_connector: AscendStoreConnector}")
    started = with_pool_behind_guard(made.unit("kvtier-engine-e"), load_plugins().drivers[VLLM])

    assert made.refusals == ()
    assert [word for word in started.argv if "kv-transfer-config" in word] == ["--kv-transfer-config=None"]


@pytest.mark.parametrize("version", ["0.13.0", "0.23.0.post1", "0.30.0rc2", "0.35.0rc1"])
def test_each_version_takes_the_command_line_that_overrides_the_file(plan, version):
    argv = engine_of(plan(VLLM, "max-num-seqs: 4")).argv
    profile = load_plugins().drivers[VLLM].profile(version).recorded

    assert profile.options
    assert "--kv-transfer-config=None" in argv
    assert not [each for each in argument_problems(argv, profile) if "kv-transfer-config" in each.text]


def test_doctor_reads_an_overridden_connector_as_none():
    line = read_line(["vllm", "serve", "/m", "--kv-transfer-config=None"], "e", "given")
    assert line.transfer is None


def test_dotted_keys_in_the_file_cannot_replace_the_pools_connector(plan):
    line = "kv_transfer_config.kv_role: kv_both"
    assert [refusal.code for refusal in plan(VLLM, line).refusals] == ["engine.config-file-pool"]
    unguarded = plan(VLLM, line, 'args.l3 = "off"')
    assert "engine.config-file-pool" not in {refusal.code for refusal in unguarded.refusals}


def test_the_verb_reads_the_file_also_with_a_recorded_inventory(plan, tmp_path, capsys):
    plan(VLLM, "port: 8222", reads=False)
    with pytest.raises(SystemExit):
        main(["plan", "-s", str(tmp_path / "k.toml"), "--inventory", str(HOST), "--json"])
    assert "its port (8222) is overridden" in capsys.readouterr().out


@pytest.mark.slow
def test_the_engine_is_asked_under_the_name_in_its_file_also_while_that_is_broken(plan):
    for config in ("served-model-name: [x, y]", "served-model-name: ["):
        engine = engine_of(plan(VLLM, config, "args.keep-model-path = true"))
        assert (engine.talk.generation.body["model"], engine.setup.model) == ("x", "x")


@pytest.mark.slow
def test_a_name_that_looks_like_a_relative_path_leaves_the_engine_in_its_home(plan):
    named = engine_of(plan(VLLM, "", 'args.served-model-name = "./m"'))
    assert named.cwd == named.env["HOME"]
    assert engine_of(plan(VLLM, "", 'args.tokenizer = "./m"')).cwd == "/"


def test_replicas_in_the_file_keep_their_tensor_size(plan):
    replicas = plan("sglang", "tp-size: 2\ndp-size: 2")
    assert "--tp-size" not in engine_of(replicas).argv
    assert replicas.refusals == ()


@pytest.mark.parametrize(("plugin", "code"), [(VLLM, "engine.too-few-devices"), ("sglang", "engine.ranks")])
def test_the_sizes_in_the_file_and_in_args_must_fit_the_devices_together(plan, plugin, code):
    too_many = plan(plugin, "tensor-parallel-size: 1\ndata-parallel-size: 2", "args.tensor-parallel-size = 4")
    assert code in {refusal.code for refusal in too_many.refusals}


@pytest.mark.parametrize(
    ("further", "module"),
    [
        ("args.api-server-count = 4", "cli.main"),
        ("args.api-server-count = 1", "openai.api_server"),
        ("args.data-parallel-size = 4", "openai.api_server"),
        ('args.api-server-count = 4\nenv.VLLM_ALLOW_RUNTIME_LORA_UPDATING = "True"', "openai.api_server"),
    ],
)
def test_only_several_api_servers_change_the_program(plan, further, module):
    assert f"vllm.entrypoints.{module}" in engine_of(plan(VLLM, "", f'version = "0.23.0"\n{further}')).argv


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(
            "a0: &a0 {k: v}\n" + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(40)),
            id="merges",
        ),
        pytest.param("a: " + "[" * 400 + "]" * 400, id="depth"),
        "a: &a {<<: *a}",
    ],
)
def test_a_small_file_cannot_grow_without_bound(text):
    with pytest.raises(ValueError, match="too deeply, or its aliases"):
        parse_option_file(text)
