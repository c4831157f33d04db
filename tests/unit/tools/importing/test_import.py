"""kvtierctl import, from a file or a process to settings whose plan runs the same engine."""

import json
import os
import random
import shlex
import stat
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from kvtierd.cli import main
from kvtierd.node.planning.inputs import plan_for, read_inventory
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings

pytestmark = pytest.mark.slow

HOST = Path(__file__).parents[3] / "fixtures/inventory/a2-8cards.json"
STORE = {
    "kv_connector": "AscendStoreConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {"backend": "memcache"},
}
POOL = f"--kv-transfer-config '{json.dumps(STORE)}'"
CARDS = "--device /dev/davinci4 --device /dev/davinci6 --device /dev/davinci_manager -v /usr/local/dcmi:/usr/local/dcmi"


@pytest.fixture
def run(tmp_path, capsys):
    def run(*scripts, options=(), inventory=HOST):
        files = [tmp_path / f"{number}.sh" for number in range(len(scripts))]
        for file, script in zip(files, scripts, strict=True):
            file.write_text(script)
        with pytest.raises(SystemExit):
            main(["import", *map(str, files), "--inventory", str(inventory), "--json", *options])
        return json.loads(capsys.readouterr().out)

    return run


def engine_of(result):
    (engine,) = tomllib.loads(result["settings"])["engine"]
    return engine


def planned(result, tmp_path):
    (tmp_path / "planned.toml").write_text(result["settings"])
    plan = plan_for(load_settings(tmp_path / "planned.toml", {}), read_inventory(HOST), load_plugins())
    return next(unit for unit in plan.units if unit.kind == "engine"), plan.refusals


VLLM_OPTIONS = {
    "max-model-len": ["32K", "4096"],
    "gpu-memory-utilization": ["0.9", "0.90", ".85"],
    "seed": ["0", "-1", "007"],
    "served-model-name": ["a", "a b", "名 字"],
    "enforce-eager": [""],
    "no-enable-prefix-caching": [""],
    "tensor-parallel-size": ["1", "2"],
    "prefill-context-parallel-size": ["2"],
    "speculative-config": ['{"method":"mtp","num_speculative_tokens":3}', '{"model":null}'],
    "attention-config.indexer_kv_dtype": ["int8"],
    "option-of-next-year": ["", "x", "1e3 2"],
}
SGLANG_OPTIONS = {
    "tp-size": ["1", "4"],
    "chunked-prefill-size": ["-1"],
    "mem-fraction-static": ["0.80"],
    "cuda-graph-bs-decode": ["1 2 4"],
    "trust-remote-code": [""],
    "json-model-override-args": ['{"rope":{"factor":4.0}}'],
    "option-of-next-year": ["", "x"],
}
VARIABLES = {"HCCL_BUFFSIZE": "200", "PYTHONHASHSEED": "7", "EMPTY": "", "TEXT": "a \"b\" 'c' $d \\ é\tf"}


def given(argv):
    """Option -> values, with JSON parsed; independent of the code under test."""
    found = {}
    for word in argv[next(at for at, word in enumerate(argv) if word.startswith("--")) :]:
        if word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            values = found[name] = []
            word = value if equals else None  # noqa: PLW2901
        values += [] if word is None else [json.loads(word) if word.startswith("{") else word]
    return found


@pytest.mark.parametrize("seed", range(40))
def test_the_plan_has_the_old_options_and_variables_but_for_the_listed_differences(run, tmp_path, seed):
    rng = random.Random(seed)
    start, known = rng.choice(
        [("vllm serve /m", VLLM_OPTIONS), ("python3 -m sglang.launch_server --model-path /m", SGLANG_OPTIONS)]
    )
    options = {name: rng.choice(known[name]) for name in rng.sample(list(known), rng.randint(1, len(known)))}
    options = {name: [text] if text.startswith("{") else text.split() for name, text in options.items()}
    env = dict(rng.sample(list(VARIABLES.items()), rng.randint(0, 3)))
    lines = [
        f"--{name}{rng.choice('= ') if len(v) == 1 else ' '}{shlex.join(v)}" for name, v in options.items()
    ]
    exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in env.items())

    result = run(exports + " \\\n  ".join([start, *lines]))

    unit, refusals = planned(result, tmp_path)
    listed = {d["name"] for d in result["engines"][0]["differences"]}
    old, new = (
        given([w for name, values in options.items() for w in (f"--{name}", *values)]),
        given(unit.argv),
    )
    assert refusals == ()
    assert {name: new[name] for name in old} == old
    assert {name: unit.env[name] for name in env} == env
    assert new.keys() - old.keys() - {"model", "model-path"} <= {name.partition(".")[0] for name in listed}
    assert unit.env.keys() - env.keys() <= listed
    assert listed.isdisjoint([*old, *env])


def test_a_container_and_the_script_that_is_run_in_it(run, tmp_path):
    (tmp_path / "local.conf").write_text(
        "ock.mmc.local_service.dram.size = 3GB\nock.mmc.meta_service_url = tcp://127.0.0.1:5100\n"
        "ock.mmc.client.timeout.seconds = 17\n"
    )
    docker = f"I=engine:1\ndocker run -itd --name e {CARDS} -p 127.0.0.1:9000:8000"
    docker += f" -v {tmp_path}:/conf:ro --cap-add X $I bash"
    serve = f"export ASCEND_RT_VISIBLE_DEVICES=1,0 MMC_LOCAL_CONFIG_PATH=/conf/local.conf\nvllm serve /m -tp 2 {POOL}"
    for scripts in ((docker, serve), (f"{docker}\ndocker exec -d e bash -c {shlex.quote(serve)}",)):
        settings = tomllib.loads(run(*scripts)["settings"])
        assert settings["pool"] == {"dram": "6GiB"}
        further = {"ock.mmc.client.timeout.seconds": "17"}
        assert settings["meta"] == {
            "runner": "docker",
            "image": "engine:1",
            "port": 5100,
            "local_conf": further,
        }
        assert settings["engine"] == [
            {
                "name": "m",
                "plugin": "vllm-ascend",
                "model": "/m",
                "host": "127.0.0.1",
                "port": 9000,
                "devices": [6, 4],
                "runner": "docker",
                "image": "engine:1",
                "mounts": [f"{tmp_path}:/conf:ro"],
                "docker_args": ["--cap-add=X"],
                "args": {"tensor-parallel-size": 2},
            }
        ]
    assert run(docker)["error"]["code"] == "import.no-engine"


def test_a_rank_of_a_prefill_engine_keeps_its_connector(run, tmp_path):
    sides = {"prefill": {"dp_size": 2, "tp_size": 4, "pp_size": 1}, "decode": {"dp_size": 8, "tp_size": 1}}
    direct = {"kv_connector": "MooncakeHybridConnector", "kv_role": "kv_producer", "kv_port": "30001"}
    direct["kv_connector_extra_config"] = sides
    both = {"connectors": [direct, STORE | {"kv_role": "kv_producer"}]}
    transfer = {"kv_connector": "MultiConnector", "kv_role": "kv_producer", "kv_connector_extra_config": both}
    ranks = "--data-parallel-size 2 --data-parallel-rank 1 --data-parallel-address 10.0.0.1 -tp 4"

    unit, refusals = planned(
        run(f"vllm serve /m {ranks} --kv-transfer-config '{json.dumps(transfer)}'"), tmp_path
    )

    options = given(unit.argv)
    assert options["kv-transfer-config"][0]["kv_connector_extra_config"]["connectors"][0] == direct
    assert (options["data-parallel-rank"], options["data-parallel-rpc-port"]) == (["1"], ["29550"])
    assert ("headless" in options, unit.devices, refusals) == (False, (0, 1, 2, 3), ())


def test_sglang_brings_its_pool_and_l2(run):
    pool = '{"protocol": "device_rdma", "dram_size": "50GB", "world_size": 256, "prefetch_threshold": 64}'
    result = run(
        "python -m sglang.launch_server --model-path /m --tp-size 2 --enable-hierarchical-cache --hicache-size 20"
        f" --hicache-storage-backend npu_memcache --hicache-storage-backend-extra-config '{pool}'"
    )
    assert tomllib.loads(result["settings"])["pool"] == {"dram": "100GiB", "protocol": "device_rdma"}
    assert engine_of(result)["l2"] == "40GB"
    assert engine_of(result)["args"] == {
        "tp-size": 2,
        "hicache-storage-backend-extra-config": {"prefetch_threshold": 64},
    }


@pytest.mark.parametrize("engine", ["vllm serve /m", "sglang serve --model-path /m"])
def test_secrets_go_into_private_files_and_nothing_is_overwritten(run, tmp_path, engine):
    output, script = (
        tmp_path / "etc/kvtierd.toml",
        f"export S3_PASSWORD=first-secret\n{engine} --api-key second-secret-0123",
    )
    result = run(script, options=("--output", str(output)))

    assert "-secret" not in json.dumps(result) + output.read_text()
    assert {stat.S_IMODE(Path(path).stat().st_mode) for path in result["written"][1:]} == {0o600}
    (settings,) = load_settings(output, {}).engine
    assert settings.env == {"S3_PASSWORD": "first-secret"}
    assert json.loads(Path(settings.args["config"]).read_text()) == {"api-key": "second-secret-0123"}
    assert Path(settings.api_key_file).read_text().split() == ["second-secret-0123"]

    for path in result["written"][1:]:
        Path(path).unlink()
    assert run(script, options=("--output", str(output)))["error"]["code"] == "import.output"
    assert not any(Path(path).exists() for path in result["written"][1:])


@pytest.mark.parametrize(
    ("script", "why"),
    [
        ("export A=$2\nvllm serve /m", "0.sh:1: $2 is an argument"),
        (f"vllm serve /m\n  {POOL}", "0.sh:2: --kv-transfer-config follows a line without a backslash"),
        ("ip=xx.xx.xx.0\nvllm serve /m --host $ip", "0.sh:1: xx.xx.xx.0 is a placeholder"),
        ("vllm serve /m \u2013port 8001", "0.sh:1: the command has the character U+2013"),
        ("vllm serve /m --kv-transfer-config '{a}'", "0.sh:1: --kv-transfer-config cannot be read"),
        ("vllm serve ./m", "0.sh:1: the model ./m is relative"),
        ("if x; then\nvllm serve /a\nelse\nvllm serve /b\nfi", "0.sh:2: whether this engine starts depends"),
        ("docker exec e vllm serve /m", "0.sh:1: how the container e was made"),
        ("ssh b 'vllm serve /m'", "0.sh:1: the engine is started through ssh"),
        ("services:\n  a:\n    image: $IMAGE\n    command: vllm serve /m", "0.sh:3: $IMAGE is not set"),
    ],
)
def test_nothing_is_guessed(run, script, why):
    error = run(script)["error"]
    assert (error["code"], why in error["why"]) == ("import.unknown", True), error


def test_a_running_engine_without_what_its_shell_has_set(run, tmp_path):
    (tmp_path / "vllm").write_text("import sys; print(flush=True); sys.stdin.read()")
    env = {"SSH_TTY": "/dev/pts/1", "HCCL_BUFFSIZE": "1024", "OWN": "1", "PATH": "/own/bin:/usr/bin"}
    argv = [sys.executable, str(tmp_path / "vllm"), "serve", str(tmp_path / "running-now"), "--port", "8123"]
    with subprocess.Popen(argv, env=env | {"ASCEND_RT_VISIBLE_DEVICES": "5"}, stdin=-1, stdout=-1) as process:
        process.stdout.readline()
        result = run()
    engine = next(e for e in tomllib.loads(result["settings"])["engine"] if e["name"] == "running-now")
    assert (engine["python"], engine["port"], engine["devices"]) == (sys.executable, 8123, [5])
    assert engine["env"] == {"OWN": "1", "PATH": "/own/bin:$PATH"}


def test_settings_with_a_processes_environment_are_private(run, tmp_path, request):
    umask = os.umask(0o022)
    request.addfinalizer(lambda: os.umask(umask))
    (tmp_path / "vllm").write_text("import sys; print(flush=True); sys.stdin.read()")
    webhook = "https://chat.example/T0/B0/abcdef"
    argv = [sys.executable, str(tmp_path / "vllm"), "serve", str(tmp_path / "notifying"), "--port", "8124"]
    env = {"NOTIFY": webhook, "ASCEND_RT_VISIBLE_DEVICES": "6"}
    with subprocess.Popen(argv, env=env, stdin=-1, stdout=-1) as process:
        process.stdout.readline()
        run(options=("--output", str(tmp_path / "process.toml")))
    assert webhook in (tmp_path / "process.toml").read_text()
    assert stat.S_IMODE((tmp_path / "process.toml").stat().st_mode) == 0o600


def in_container_with_all_cards(*selections):
    cards = " ".join(f"--device /dev/davinci{number}" for number in range(8))
    scripts = [
        f"export ASCEND_RT_VISIBLE_DEVICES={selection}\nvllm serve /m -tp 2 --port {8113 + number} {POOL}"
        for number, selection in enumerate(selections)
    ]
    return f"docker run -dit --net=host {cards} engine:1 bash", *scripts


def with_memcache_1_0(result):
    return {"settings": result["settings"].replace("[meta]\n", '[meta]\nversion = "1.0.0"\n')}


def test_a_container_keeps_the_cards_that_its_engine_does_not_use(run, tmp_path):
    result = run(*in_container_with_all_cards("2,3"))
    assert engine_of(result)["extra_devices"] == [f"/dev/davinci{number}" for number in (0, 1, 4, 5, 6, 7)]
    unit, refusals = planned(with_memcache_1_0(result), tmp_path)
    assert (unit.devices, unit.env["ASCEND_RT_VISIBLE_DEVICES"], refusals) == ((2, 3), "2,3", ())
    assert "--privileged" not in unit.argv


def test_two_engines_of_one_container_get_neither_the_same_card_nor_privileges(run, tmp_path):
    result = run(*in_container_with_all_cards("4,5", "2,3"))
    higher, lower = tomllib.loads(result["settings"])["engine"]
    assert lower["extra_devices"] == [f"/dev/davinci{number}" for number in (0, 1, 6, 7)]
    assert {"extra_devices", "privileged"}.isdisjoint(higher)
    _, refusals = planned(with_memcache_1_0(result), tmp_path)
    assert [refusal.code for refusal in refusals if refusal.code.startswith("card.")] == ["card.renumbered"]


def test_device_files_become_logical_numbers_on_a_host_that_lacks_a_card(run, tmp_path):
    inventory = json.loads(HOST.read_text())
    for npu in inventory["npus"]:
        npu["physical_id"] = npu["device"] + 1
    (tmp_path / "host.json").write_text(json.dumps(inventory))
    engine = engine_of(run(f"docker run {CARDS} engine:1 vllm serve /m", inventory=tmp_path / "host.json"))
    assert (engine["devices"], engine["extra_devices"]) == ([3], ["/dev/davinci6"])


@pytest.mark.parametrize(
    ("options", "inside", "address"),
    [
        ("", "0.0.0.0", ("127.0.0.1", 8000)),
        ("--expose 8000 -p 9100:9100", "0.0.0.0", ("127.0.0.1", 8000)),
        ("-p 127.0.0.1:9000:8000", "0.0.0.0", ("127.0.0.1", 9000)),
        ("-p 127.0.0.1::8000", "0.0.0.0", ("127.0.0.1", 8000)),
        ("-p 9000:8000", "127.0.0.1", ("127.0.0.1", 9000)),
        ("-p 9000:8000", "0.0.0.0", ("0.0.0.0", 9000)),
        ("-p 10.0.0.1:9000:8000", "0.0.0.0", ("10.0.0.1", 9000)),
        ("--net host", "0.0.0.0", ("0.0.0.0", 8000)),
    ],
)
def test_only_a_port_that_was_open_is_opened(run, options, inside, address):
    engine = engine_of(run(f"docker run {CARDS} {options} image vllm serve /m --host {inside} --port 8000"))
    assert (engine["host"], engine["port"]) == address


@pytest.mark.parametrize(
    ("key", "host"), [("expose: [8000]", "127.0.0.1"), ("ports: ['8000:8000']", "0.0.0.0")]
)
def test_a_service_that_compose_only_exposes_stays_on_loopback(run, tmp_path, key, host):
    file = tmp_path / "compose.yaml"
    file.write_text(f"services:\n  chat:\n    image: image\n    command: vllm serve /m\n    {key}\n")
    result = run(options=[str(file)])
    assert engine_of(result)["host"] == host
    assert ("proxy in a container" in str(result["engines"])) == (host == "127.0.0.1")
