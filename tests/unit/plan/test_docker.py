"""What a container gets: devices, mounts and environment."""

import asyncio
from itertools import pairwise

import pytest

from kvtierd.host.inventory import read_npus
from kvtierd.host.view import CommandResult, HostView
from kvtierd.plan.docker import (
    IMAGE_CANN_HOME,
    container_env,
    container_of,
    query_argv,
    with_hidden_variables,
)
from kvtierd.plan.inventory import AscendInstall
from kvtierd.settings.section import RunnerSettings
from tests.support.plan_lab import TOOLS, FakeDriver, configured, engine, host, plan
from tests.support.recorded_runner import RecordedRunner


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
    npus, _, *_ = asyncio.run(read_npus(HostView(tmp_path, RecordedRunner(answers))))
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
    assert [
        path for path in values(argv, "--if-present") if not path.startswith(("/usr", "/etc", "/var"))
    ] == mounted
    assert {v for v in values(argv, "-v") if "hccn.conf" in v or "dcmi" in v} == set(mounts[1:])


@pytest.mark.parametrize(
    ("more", "inside"),
    [
        ({"extra_devices": [f"/dev/davinci{number}" for number in range(8)]}, "2,3"),
        ({"extra_devices": ["/dev/davinci0", "/dev/davinci1:/dev/davinci1:rwm"]}, "2,3"),
        ({"extra_devices": ["/dev/davinci1"]}, "1,2"),
        ({"extra_devices": ["/dev/davinci7"]}, "0,1"),
        ({"extra_devices": ["/dev/davinci2", "/dev/davinci_manager"]}, None),
        ({"docker_args": ["--device", "/dev/davinci0", "--device=/dev/davinci1"]}, "2,3"),
        ({"docker_args": ["-e", "ASCEND_VISIBLE_DEVICES=1-3,6"]}, "1,2"),
    ],
)
def test_further_cards_in_the_container_do_not_move_the_engine(more, inside):
    drivers = {"fake": FakeDriver(env={"ASCEND_RT_VISIBLE_DEVICES": "2,3"})}
    made = unit(drivers=drivers, devices=[2, 3], **more)
    assert made.env.get("ASCEND_RT_VISIBLE_DEVICES") == inside
    assert values(made.argv, "--device").count("/dev/davinci2") == 1


def test_a_950_gets_no_numbers_that_it_can_do_without():
    more = {"runner": "docker", "image": "img:1", "extra_devices": ["/dev/davinci7"]}
    (settings,) = configured(engine=[engine(devices=[2, 3], **more)]).engine
    assert container_env({"ASCEND_RT_VISIBLE_DEVICES": "2,3"}, settings, (), "A5") == {}


def test_a_privileged_container_keeps_the_hosts_numbers():
    drivers = {"fake": FakeDriver(env={"ASCEND_RT_VISIBLE_DEVICES": "4,5"})}
    made = unit(drivers=drivers, devices=[4, 5], privileged=True)
    assert made.env["ASCEND_RT_VISIBLE_DEVICES"] == "4,5"
    assert "--privileged" in made.argv


def test_the_operators_options_come_last():
    argv = unit(ipc="host", container_runtime="ascend", docker_args=["--ulimit", "memlock=5"]).argv
    assert argv[: argv.index("img:1") - 1][-4:] == ("--ipc=host", "--runtime=ascend", "--ulimit", "memlock=5")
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


def test_the_driver_is_mounted_read_only_from_where_it_is_and_only_if_present():
    argv = unit(host("a2-2cards", ascend=AscendInstall(driver_home="/opt/npu"))).argv
    mounts = values(argv, "-v")
    assert "/opt/npu/driver/lib64:/opt/npu/driver/lib64:ro" in mounts
    assert "/opt/npu/driver/lib64:/usr/local/Ascend/driver/lib64:ro" in mounts
    for mount in mounts:
        if not mount.startswith("/var/lib/kvtierd/"):
            assert mount.endswith(":ro")
            assert mount.partition(":")[0] in values(argv, "--if-present")


def test_paths_reach_only_the_container_and_secrets_stay_out_of_argv():
    made = unit(drivers={"fake": FakeDriver(env={"LD_PRELOAD": "/a.so", "HOME": "/h", "API_KEY": "secret"})})
    assert {"--env=LD_PRELOAD=/a.so", "--env=HOME=/h", "API_KEY"} <= set(made.argv)
    assert made.env.keys().isdisjoint({"LD_PRELOAD", "HOME", "LD_LIBRARY_PATH"})
    assert made.env["API_KEY"] == "secret"
    assert "secret" not in str(made.argv)
    assert "--preload-of" not in made.argv, "the operator's LD_PRELOAD wins"


def test_what_is_executed_has_no_value_in_its_command_and_the_plans_digest():
    planned = unit(docker_args=["-e", "A=s3cret"], drivers={"fake": FakeDriver(env={"HOME": "/s3cret"})})
    executed = with_hidden_variables(planned)
    assert str(planned.argv).count("s3cret") == 2
    assert "s3cret" not in str(executed.argv)
    assert executed.digest == planned.digest


def test_the_operators_network_and_log_driver_replace_ours():
    argv = unit(docker_args=["--network", "host", "--log-driver=journald"]).argv
    assert [word for word in argv if word.startswith(("--net", "--log"))] == [
        "--network",
        "--log-driver=journald",
    ]


def test_a_query_gets_no_cards():
    words = ["--device", "/dev/davinci0", "-u", "7", "--entrypoint=/e", "-eA=1"]
    settings = RunnerSettings(runner="docker", image="i", privileged=True, docker_args=words)
    argv = query_argv(TOOLS, settings, command=("true",), env={}, ascend=AscendInstall(), deadline_seconds=5)
    assert {"-u", "7", "--entrypoint=/e", "-e=A=1", "--env=ASCEND_VISIBLE_DEVICES="} <= set(argv)
    assert {"--device", "/dev/davinci0", "--privileged"}.isdisjoint(argv)
