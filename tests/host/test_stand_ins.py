"""The test host says no where a real one does, and the last release before it existed fails on it."""

import pytest

from tests.host.engine_image import IMAGE, PYTHON
from tests.support.packages import released

IN_USE = "because the device is used. ret is -8020"
DRIVER = [
    "--net=none", "--device=/dev/davinci_manager", "-v", "/usr/local/bin/npu-smi:/usr/local/bin/npu-smi:ro",
    "-v", "/usr/local/Ascend/driver/lib64:/usr/local/Ascend/driver/lib64:ro",
]  # fmt: skip
SANDBOX = (
    "systemd-run",
    "--quiet",
    "--pipe",
    "-p",
    "PrivateTmp=yes",
    "-p",
    "CapabilityBoundingSet=CAP_CHOWN",
)


def npu_smi_in_container(host, option):
    return host.call("docker", "run", "--rm", *DRIVER, option, IMAGE, "npu-smi", "info").stdout


def test_a_container_owns_its_card_until_it_ends(host):
    host.run(
        "docker", "run", "--detach", "--name=idle", *DRIVER, "--device=/dev/davinci2", IMAGE, "sleep", "600"
    )
    assert host.cards.owners() == {}
    host.run("docker", "exec", "idle", "npu-smi", "info")
    pid = host.containers()["idle"]["State"]["Pid"]
    assert host.cards.owners() == {2: [pid]}
    assert f"ns_id 0 identify 0 root_tgid {pid} dev_num 1" in host.run("cat", "/proc/uda/namespace_node")

    assert IN_USE in npu_smi_in_container(host, "--device=/dev/davinci2")
    assert IN_USE in host.call(*SANDBOX, "npu-smi", "info").stdout
    assert "910B3" in npu_smi_in_container(host, "--device=/dev/davinci3")
    assert "910B3" in npu_smi_in_container(host, "--privileged")
    assert "910B3" in host.run("npu-smi", "info")

    host.shell("echo Y | npu-smi set -t device-share -i 2 -d 1")
    assert "910B3" in npu_smi_in_container(host, "--device=/dev/davinci2")
    host.run("docker", "rm", "--force", "idle")
    assert host.cards.owners() == {}


@pytest.mark.parametrize("denial", ["DevicePolicy=closed", "InaccessiblePaths=/dev/davinci_manager"])
def test_what_the_kernel_denies_does_not_reach_the_driver(host, denial):
    assert host.call(*SANDBOX, "-p", denial, "npu-smi", "info").returncode
    assert host.cards.claims() == []


def test_the_engine_needs_canns_environment_and_the_driver(host):
    def complaint(*options):
        return host.call("docker", "run", "--rm", *options, "-c", "import torch_npu").stderr

    assert "ASCEND_HOME_PATH is not set" in complaint(*DRIVER, f"--entrypoint={PYTHON}", IMAGE)
    assert "cannot open shared object file" in complaint("--net=none", IMAGE, "python3")
    assert complaint(*DRIVER, IMAGE, "python3") == ""


@pytest.mark.search
def test_release_0_2_takes_every_card_and_its_engine_gets_none(boot):
    host = boot(dist=released("cd3b8ac"))
    host.start()
    host.until(lambda: "507899" in host.units().get("kvtier-engine-qwen3", {}).get("reason", ""))
    daemon = int(host.run("systemctl", "show", "-P", "MainPID", "kvtierd"))
    assert host.cards.owners() == {die: [daemon] for die in range(8)}
