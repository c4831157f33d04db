"""An imported engine keeps what its options and its --config file say."""

import json
import tomllib
from pathlib import Path

import pytest

from kvtierd.cli import main

HOST = Path(__file__).parents[3] / "fixtures/inventory/a2-8cards.json"
VLLM = "vllm serve /m"
SGLANG = "python3 -m sglang.launch_server --model-path /m"


@pytest.fixture
def run(tmp_path, capsys):
    def run(script, config="", *options):
        (tmp_path / "start.sh").write_text(script)
        (tmp_path / "o.yaml").write_text(config)
        with pytest.raises(SystemExit):
            main(["import", str(tmp_path / "start.sh"), "--inventory", str(HOST), "--json", *options])
        return json.loads(capsys.readouterr().out)

    return run


def engine_of(result):
    assert result.get("refusals") == [], result
    (engine,) = tomllib.loads(result["settings"])["engine"]
    return engine


@pytest.mark.parametrize("start", ["vllm serve", "python3 -m sglang.launch_server"])
def test_a_config_file_gives_the_model_address_name_and_cards(run, start):
    config = "\ufeffmodel: /m\r\nhost: 127.0.0.2\r\nport: '8222'\r\nserved-model-name: x\r\ntensor-parallel-size: 2 # two"
    engine = engine_of(run(f"{start} --config o.yaml", config))
    assert [engine[key] for key in ("model", "host", "port", "devices")] == ["/m", "127.0.0.2", 8222, [0, 1]]
    assert engine["args"] == {"served-model-name": "x", "tensor-parallel-size": 2}


@pytest.mark.parametrize(
    ("command", "config", "args"),
    [
        (f"{VLLM} -tp 2", "tensor_parallel_size: 4\nmodel: /other", {"tensor-parallel-size": 2}),
        (f"{SGLANG} --tensor-parallel-size 2", "tp-size: 4", {"tensor-parallel-size": 2}),
        (f"{VLLM} --no-enforce-eager", "enforce-eager: yes", {"no-enforce-eager": True}),
        (VLLM, "enforce-eager: off\nenable_lora: false\napi-key:", {"no-enforce-eager": True}),
        (SGLANG, "trust-remote-code: false\nlora-paths: []", {"tp-size": 1}),
        (VLLM, "seed: 010\nserved-model-name: [a, b]", {"seed": 8, "served-model-name": ["a", "b"]}),
        (VLLM, "seed: &n 4\nhf-overrides: {a: *n}", {"seed": 4, "hf-overrides": {"a": 4}}),
    ],
)
def test_the_command_line_wins_and_values_have_the_engines_types(run, command, config, args):
    engine = engine_of(run(f"{command} --config o.yaml", config))
    assert (engine["model"], engine["args"]) == ("/m", args)


@pytest.mark.parametrize(("start", "other"), [(VLLM, "hf-token"), (SGLANG, "ssl-keyfile-password")])
def test_the_secrets_of_a_config_file_stay_in_a_private_file(run, tmp_path, start, other):
    secrets = {"api-key": "first-hidden", other: "second-hidden"}
    result = run(f"{start} --config o.yaml", json.dumps(secrets), "--output", str(tmp_path / "new.toml"))
    engine = engine_of(result)
    assert "-hidden" not in json.dumps(result)
    assert json.loads(Path(engine["args"]["config"]).read_text()) == secrets
    assert Path(engine["api_key_file"]).read_text() == "first-hidden\n"


@pytest.mark.parametrize(
    ("script", "config", "why"),
    [
        (f"{VLLM} --config /absent.yaml", "", "/absent.yaml may set"),
        (f"{VLLM} --config o.yaml", "# nothing", "it has no options"),
        (f"{VLLM} --config=o.yaml", "", "ignores --config=o.yaml"),
        (f"{VLLM} --config o.yaml --config o.yaml", "", "exactly one file"),
        (f"{VLLM} --config o.yaml", "seed: 1\n\tport: 2", "o.yaml: line 2 is not YAML"),
        (f"{VLLM} --config o.yaml", "--port: 2", "'--port' is not the name"),
        (f"{VLLM} --config o.yaml", "enforce-eager: 'false'", "is a switch"),
        (f"{VLLM} --config o.yaml", "port: [1, 2]", "takes one value"),
        pytest.param(f"{VLLM} --hf-overrides '{'[' * 400}{']' * 400}'", "", "nested more than", id="deep"),
        (f"{VLLM} --chat-template absent.jinja", "", "absent.jinja is relative"),
        (f"ASCEND_RT_VISIBLE_DEVICES=4,5 {SGLANG} --base-gpu-id 4", "", "sees only 2"),
        ("python3 -m vllm.entrypoints.cli.main bench serve --model /m", "", "no command such as"),
    ],
)
def test_what_cannot_be_known_is_refused(run, script, config, why):
    assert why in run(script, config)["error"]["why"]


@pytest.mark.parametrize(
    ("script", "devices"),
    [
        (f"{SGLANG} --tp 2 --base-gpu-id 6", [6, 7]),
        (f"{SGLANG} --tp 2 --dp 2 --base-gpu-id 1 --gpu-id-step 2", [1, 3, 5, 7]),
        (f"{SGLANG} --pp-size 2 --gpu-id-step 2", [0, 1]),
        (f"ASCEND_RT_VISIBLE_DEVICES=2,4,6 {SGLANG} --tp 2 --base-gpu-id 1", [4, 6]),
        (f"ASCEND_RT_VISIBLE_DEVICES=2,4,6 {VLLM} -tp 2 --device-ids 0,2", [2, 6]),
    ],
)
def test_options_that_choose_cards_become_devices(run, script, devices):
    engine = engine_of(run(script))
    assert engine["devices"] == devices
    assert engine["args"].keys().isdisjoint({"base-gpu-id", "gpu-id-step", "device-ids"})


@pytest.mark.parametrize(
    ("script", "count"),
    [
        (f"{VLLM} -dp 4", 4),
        (f"{VLLM} -dp 4 -asc 2", 2),
        (f"{VLLM} -dp 4 --enable-elastic-ep", None),
        ("python3 -m vllm.entrypoints.cli.main serve /m -dp 2", 2),
        ("python3 -m vllm.entrypoints.openai.api_server --model /m -dp 4 -asc 4", 1),
    ],
)
def test_the_number_of_api_servers_stays(run, script, count):
    assert engine_of(run(script))["args"].get("api-server-count") == count


def test_the_interpreter_is_found_before_its_own_options(run):
    result = run("/env/bin/python -u -m vllm.entrypoints.cli.main serve /m")
    assert tomllib.loads(result["settings"])["engine"][0]["python"] == "/env/bin/python"


@pytest.mark.parametrize("start", ["vllm serve", "sglang serve --model-path"])
def test_a_relative_model_keeps_its_name(run, start):
    engine = engine_of(run(f"cd /srv\n{start} ./m"))
    assert (engine["model"], engine["args"]["served-model-name"]) == ("/srv/m", "./m")


@pytest.mark.parametrize(
    ("start", "option", "written", "value"),
    [
        (VLLM, "chat-template", "t.jinja", "/srv/t.jinja"),
        (VLLM, "chat-template", "'{{ a }}/b.json'", "{{ a }}/b.json"),
        (VLLM, "download-dir", "hub", "/srv/hub"),
        (VLLM, "tokenizer", "org/name", "org/name"),
        (VLLM, "served-model-name", "./a", "./a"),
        (VLLM, "speculative-config", """'{"model": "../d"}'""", {"model": "/d"}),
        (VLLM, "lora-modules", """a=./a '{"path": "./b"}'""", ["a=/srv/a", '{"path": "/srv/b"}']),
        (SGLANG, "lora-paths", "./a", "./a=/srv/a"),
        (SGLANG, "chat-template", "chatml", "chatml"),
    ],
)
def test_relative_paths_become_absolute_and_names_stay(run, start, option, written, value):
    assert engine_of(run(f"cd /srv\n{start} --{option} {written}"))["args"][option] == value


def test_a_directory_that_exists_is_no_name_on_a_hub(run, tmp_path):
    (tmp_path / "org/name").mkdir(parents=True)
    (tmp_path / "org/name/tokenizer_config.json").write_text("{}")
    engine = engine_of(run(f"cd {tmp_path}\n{VLLM} --tokenizer org/name"))
    assert engine["args"]["tokenizer"] == f"{tmp_path}/org/name"


def test_a_place_to_write_to_may_stay_relative(run):
    result = run(f"{VLLM} --profiler-config.torch_profiler_dir ./traces")
    assert any("./traces stays relative" in remark for remark in result["engines"][0]["remarks"])


def test_a_relative_path_in_a_variable_is_named(run):
    remarks = run(f"HF_HOME=./hub RATIO=.5 {VLLM}")["engines"][0]["remarks"]
    assert [remark.split()[0] for remark in remarks if "relative path" in remark] == ["HF_HOME"]


def test_a_key_of_digits_is_a_secret_and_a_count_of_tokens_is_none(run):
    result = run(f"{VLLM} --config o.yaml", "api-key: 90817263\nmax-num-batched-tokens: 4096")
    assert "90817263" not in json.dumps(result)
    assert engine_of(result)["args"]["max-num-batched-tokens"] == 4096
