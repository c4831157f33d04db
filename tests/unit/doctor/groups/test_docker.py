"""docker run lines as guides print them, and as kvtierd builds them."""

import pytest

from kvtierd.command_lines.docker import read_docker_line
from kvtierd.command_lines.engine import read_line
from kvtierd.doctor.groups.docker import GROUP
from kvtierd.plan.docker import docker_argv
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.settings import EngineSettings
from kvtierd.settings.section import RunnerSettings
from kvtierd.tools.shell.pasted_command import normalize_command_words
from tests.support.mentions import Mentions
from tests.unit.doctor.fake_host import GIB, engine, examined, npus, planned
from tests.unit.doctor.groups.small_host import SmallHost

STORE = '{"kv_connector": "AscendStoreConnector", "kv_connector_extra_config": {"backend": "memcache"}}'
OF_THE_HOST = {"docker.usable", "docker.threads", "docker.memcache"}
OF_COMMANDS = [check for check in GROUP.checks if check.id not in OF_THE_HOST]
SERVE = ("vllm", "serve", "/m", "--kv-transfer-config", STORE)


def run(options="", command=SERVE):
    return (
        "docker",
        "run",
        "--device",
        "/dev/davinci0",
        *options.split(),
        "x/vllm-ascend:v0.13.0-a3",
        *command,
    )


@pytest.mark.parametrize(
    ("check", "options", "severity"),
    [
        ("hccn-conf", "", "fail"),
        ("hccn-conf", "-v /etc/hccn.conf", "fail"),
        ("hccn-conf", "-v /etc/hccn.conf:/mnt/hccn.conf", "fail"),
        ("hccn-conf", "-itv/etc/:/etc/:ro", "ok"),
        ("hccn-conf", "--mount type=bind,src=/a,dst=/etc/hccn.conf", "ok"),
        ("hccn-conf", "--volumes-from other", "unknown"),
        ("hccn-conf", "$MOUNTS", "unknown"),
        ("shm", "--ipc=container:a", "unknown"),
        ("shm", "--shm-size $SIZE", "unknown"),
        ("network", "--privileged -itd --network host", "ok"),
        ("network", "--network=name=host", "ok"),
        ("network", "--name host -p 80:80", "warn"),
        ("network", "--net container:a", "unknown"),
    ],
)
def test_options(tmp_path, check, options, severity):
    outcome = examined(f"docker.{check}", tmp_path, argv=run(options))
    assert outcome[:2] == (severity, Mentions("command line"))


@pytest.mark.parametrize(
    ("options", "size_bytes"),
    [
        ("", GIB // 16),
        ("--shm-size 500", 500),
        ("--shm-size=8g --shm-size 1.5GB", 1.5 * GIB),
        ("--shm-size=1m --ipc host", None),
        ("-v /dev/shm:/dev/shm", None),
        ("--tmpfs /dev/shm:rw,size=2g", 2 * GIB),
        ("--mount type=tmpfs,target=/dev/shm,tmpfs-size=3g", 3 * GIB),
    ],
)
def test_shared_memory_size(options, size_bytes):
    assert read_docker_line(run(options)).shm_bytes() == size_bytes


@pytest.mark.parametrize("check", OF_COMMANDS, ids=lambda check: check.id)
def test_the_advice_works_before_the_image_only(tmp_path, check):
    advice = check.fix.rpartition(": ")[2]
    assert examined(check.id, tmp_path, argv=run(advice)).severity == "ok"
    assert examined(check.id, tmp_path, argv=run("", ("bash", *advice.split()))).severity == "warn"


@pytest.mark.parametrize("check", [check.id for check in OF_COMMANDS])
@pytest.mark.parametrize("series", ["800I-A2", "A3", "A5"])
def test_kvtierds_own_command_passes(tmp_path, check, series):
    argv = docker_argv(
        Toolchain(python="python3", run_meta_script="m", run_pool_script="p"),
        RunnerSettings(runner="docker", image="i"), name="e", command=SERVE, env={"A": "1"},
        devices=[0], npus=npus(1), series=series, shm_size=EngineSettings.model_fields["shm_size"].default,
    )  # fmt: skip
    outcome = examined(check, tmp_path, plan=planned(engine(argv=argv)), argv=argv)
    assert outcome[:2] == ("ok", Mentions("engine e", "command line"))


@pytest.mark.parametrize("check", ["docker.hccn-conf", "docker.network"])
def test_an_engine_without_kv_transfer_needs_less(tmp_path, check):
    assert examined(check, tmp_path, argv=run("", SERVE[:3])).severity == "ok"


@pytest.mark.parametrize("text", ["docker exec c uv run x", "docker compose run x", "uv run x"])
def test_other_commands_are_not_docker_run(text):
    assert read_docker_line(text.split()) is None


@pytest.mark.parametrize(
    ("options", "severity"),
    [("-p 8000:8000", "warn"), ("--net=host", "warn"), ("-p 8113:8000", "ok"), ("", "ok")],
)
def test_only_a_port_of_the_host_can_conflict(tmp_path, options, severity):
    assert examined("engine.port", tmp_path, argv=run(options)).severity == severity


def test_the_version_comes_from_the_image(tmp_path):
    assert examined("engine.versions", tmp_path, argv=run()).found == Mentions("0.13.0")


def test_a_pasted_no_break_space_is_named(tmp_path):
    outcome = examined("engine.command", tmp_path, argv=run("", ("vllm\xa0serve",)))
    assert outcome[:2] == ("warn", Mentions("word 6", "U+00A0"))


@pytest.mark.parametrize("head", ["", "\ufeff", "#!/bin/sh\n# it's ours\n"])
@pytest.mark.parametrize("gap", [" ", " \\\n ", " \\\r\n ", " \\\r "])
def test_a_command_from_a_file_quoted_or_not(head, gap):
    text = head + gap.join((*run()[:-1], f"'{STORE}'"))
    assert (
        normalize_command_words([text])
        == normalize_command_words(text.split())
        == normalize_command_words(run())
        == run()
    )


@pytest.mark.parametrize("tail", ["", " > log 2>&1 &", " 2>&1 | tee -a log"])
def test_an_engine_inside_a_shell_script(tail):
    script = f"export PYTHONHASHSEED=0; vllm serve /m --kv-transfer-config '{STORE}'{tail}"
    line = read_line(normalize_command_words(run("", ("bash", "-lc", script))), "", "given")
    assert (line.env, line.words) == ({"PYTHONHASHSEED": "0"}, SERVE[2:])


@pytest.mark.parametrize(
    ("check", "script", "severity", "text"),
    [
        ("command", "vllm serve /m --port 8010\n  --enforce-eager", "fail", "line 2: --enforce-eager"),
        (
            "command",
            "services:\n  a:\n    image: i\n    command: vllm serve /m",
            "note",
            "no --kv-transfer-config",
        ),
        ("port", 'PORT=$1\nvllm serve /m --port "$PORT"', "unknown", "the port is $1"),
        ("options", "vllm serve /m --port $1", "ok", "accepts all"),
        ("command", "vllm serve /m --kv-transfer-config $KV", "unknown", "has a variable"),
        ("reuse", "vllm serve /MiniMax-M2.5", "ok", "blocks of"),
    ],
)
def test_a_whole_script_or_compose_file(tmp_path, check, script, severity, text):
    outcome = SmallHost(tmp_path).find(f"engine.{check}", engine=(script,))
    assert (outcome.severity, text in outcome.found) == (severity, True), outcome
