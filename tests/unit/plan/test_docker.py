"""What a container gets: devices, mounts and environment."""

import asyncio
import json
import shutil
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest
from plan_lab import TOOLS, FakeDriver, configured, engine, host, plan

from kvtierd.host.inventory import read_npus
from kvtierd.host.view import CommandResult, HostView, RecordedRunner
from kvtierd.plan.docker import IMAGE_CANN_HOME, container_of, docker_argv
from kvtierd.plan.inventory import AscendInstall
from kvtierd.settings.section import RunnerSettings


def unit(inventory=None, drivers=None, **fields):
    settings = configured(engine=[engine(**{"runner": "docker", "image": "img:1", **fields})])
    return plan(settings, inventory or host("a2-8cards"), drivers).unit("kvtier-engine-e")


def values(argv, option):
    return [value for word, value in pairwise(argv) if word == option]


@pytest.mark.parametrize(
    ("chip", "physical", "files", "expected"),
    [
        ("910B3", "--", (0, 2), "davinci2 davinci_manager devmm_svm hisi_hdc"),
        ("910B3", "--", (0, 1, 2), "davinci2 davinci_manager devmm_svm hisi_hdc"),
        ("910B4", "--", (0, 1), "davinci1 davinci_manager devmm_svm hisi_hdc"),  # cards numbered by slot
        ("Ascend910", "04", (), "davinci4 davinci_manager devmm_svm hisi_hdc"),
        ("Ascend950PR", "04", (0, 1), "davinci1 davinci_manager hisi_hdc ummu uburma"),
    ],
)
def test_devices_of_a_host_without_card_1(tmp_path, chip, physical, files, expected):
    (tmp_path / "dev").mkdir()
    for number in files:
        (tmp_path / f"dev/davinci{number}").touch()
    table = f"| NPU  Name | Health |\n+===+\n| 0  {chip} | OK |\n| 2  {chip} | OK |\n"
    mapping = f"NPU ID  Chip Logic ID  Chip Phy-ID\n0  0  {physical[0]}\n2  1  {physical[1]}\n"
    answers = [
        CommandResult(("npu-smi", "info"), 0, table),
        CommandResult(("npu-smi", "info", "-m"), 0, mapping),
    ]
    npus, _, _ = asyncio.run(read_npus(HostView(tmp_path, RecordedRunner(answers))))
    argv = unit(host("a2-2cards", npus=npus), devices=[1], extra_devices=["/dev/more:r"]).argv
    assert values(argv, "--device") == [f"/dev/{name}" for name in (*expected.split(), "more:r")]
    assert values(argv, "--ulimit") == ["memlock=-1"]
    assert "/etc/hccn.conf:/etc/hccn.conf:ro" in values(argv, "-v")
    assert ("/lib/route.conf" in argv) == ("950" in chip)
    assert container_of(argv) == ("kvtier-engine-e", "docker")


@pytest.mark.parametrize(("devices", "inside"), [([0, 1], "0,1"), ([4, 5], None), ([5, 4], "1,0")])
def test_dies_count_from_zero_inside(devices, inside):
    drivers = {"fake": FakeDriver(env={"ASCEND_RT_VISIBLE_DEVICES": ",".join(map(str, devices))})}
    assert unit(drivers=drivers, devices=devices).env.get("ASCEND_RT_VISIBLE_DEVICES") == inside


@pytest.mark.parametrize(
    ("model", "mounted"),
    [
        ("/data/m/", ["/data/m"]),
        ("/hub/models--a--b/snapshots/1f", ["/hub/models--a--b"]),
        ("/root/.cache/m", []),
        ("Qwen/Qwen3", []),
        ("/", []),
    ],
)
def test_the_model_is_mounted_and_the_operators_mounts_win(model, mounted):
    mounts = ["/w:/root/.cache", "/mine:/etc/hccn.conf", "/dcmi:/usr/local/dcmi/"]
    argv = unit(model=model, mounts=mounts).argv
    assert values(argv, "--if-present") == mounted
    assert {v for v in values(argv, "-v") if "hccn.conf" in v or "dcmi" in v} == set(mounts[1:])


def test_a_privileged_container_keeps_the_hosts_numbers():
    drivers = {"fake": FakeDriver(env={"ASCEND_RT_VISIBLE_DEVICES": "4,5"})}
    made = unit(drivers=drivers, devices=[4, 5], privileged=True)
    assert made.env["ASCEND_RT_VISIBLE_DEVICES"] == "4,5"
    assert "--privileged" in made.argv


def test_the_operators_options_come_last():
    argv = unit(ipc="host", container_runtime="ascend", docker_args=["--ulimit", "memlock=5"]).argv
    assert argv[: argv.index("img:1")][-4:] == ("--ipc=host", "--runtime=ascend", "--ulimit", "memlock=5")
    assert not any(word.startswith("--shm-size") for word in argv)


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (["--rm"], "kvtierd removes"),
        (["-itd"], "attached"),
        (["-it"], "terminal"),
        (["--name=x"], "name of its unit"),
        (["--privileged"], "privileged = true"),
        (["--pid host"], "two words"),
        (["--pid=host", "img"], "neither an option"),
    ],
)
def test_docker_args_that_would_break_the_unit_are_refused(words, reason):
    with pytest.raises(ValueError, match=reason):
        unit(docker_args=words)


def test_cann_is_the_images():
    env = unit(host("a2-2cards", ascend=AscendInstall(cann_home="/host-only/cann"))).env
    assert env["ASCEND_HOME_PATH"] == IMAGE_CANN_HOME
    assert "host-only" not in str(env)


@pytest.mark.parametrize("device", ["--privileged", "/etc/x", "/dev/x:ro", "/dev/"])
def test_a_malformed_device_is_refused(device):
    with pytest.raises(ValueError, match="not of the form"):
        unit(extra_devices=[device])


def test_extra_devices_need_a_container():
    with pytest.raises(ValueError, match=r"extra_devices.*container"):
        configured(engine=[engine(extra_devices=["/dev/x"])])


@pytest.mark.parametrize("present", [True, False])
def test_only_a_model_that_the_host_has_reaches_docker(tmp_path, present):
    docker, model = tmp_path / "docker", tmp_path / "model"
    shutil.copy(Path(__file__).parents[2] / "e2e/stand_in_docker.py", docker)
    docker.chmod(0o755)
    if present:
        model.mkdir()
    tools = TOOLS.model_copy(update={"python": sys.executable, "docker": str(docker)})
    argv = docker_argv(
        tools,
        RunnerSettings(runner="docker", image="i"),
        name="n",
        command=("true",),
        env={},
        devices=[0],
        model=str(model),
    )
    subprocess.run(argv, check=True, timeout=30)
    calls = map(json.loads, (tmp_path / "calls").read_text().splitlines())
    run = next(call for call in calls if call[0] == "run")
    assert (f"{model}:{model}:ro" in values(run, "-v")) == present
