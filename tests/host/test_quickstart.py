"""docs/quickstart.md, command by command, from a fresh host to a hit from the pool; and again after a reboot."""

import json
import re
import shutil
import tomllib

import pytest

from tests.host.engine_image import IMAGE
from tests.host.npu_host import MODEL
from tests.host.upstream_image import UPSTREAM_IMAGE, build_upstream_image
from tests.support.guest import ROOT
from tests.support.installed import debs

MOVING_IN, PAGE, _ = re.split(
    "\n## (?:From a clean host|Without an NPU)", (ROOT / "docs/quickstart.md").read_text()
)
GOING_BACK = (ROOT / "docs/recipes.md").read_text().partition("\n## Go back\n")[2].partition("\n## ")[0]
# All that differs from the page. Memlock needs no change here: see stand_ins/runc.
SUBSTITUTIONS = {
    # Downloads: the guest has no network. Its packages were built outside, and pip finds wheels in the image.
    "apt install make git curl python3-venv gcc libc6-dev": "true",
    "make packages\n# apt": "cp -r /mnt/dist dist\n# apt",
    "quay.io/ascend/vllm-ascend:v0.34.0": UPSTREAM_IMAGE,
    # Protocol: the emulated driver has no RDMA.
    "[pool]\n": '[pool]\nprotocol = "host_shm"\n',
    # Hugepages: the guest cannot reserve any, and has little memory.
    'dram = "64GiB"': 'host_reserve = "1GiB"\nhost_free = "256MiB"\ndram = "256MiB"',
}
# What the page tells those who have podman.
PODMAN = {"| docker build": "| podman build", "[pool]\n": '[node]\ncontainer_client = "podman"\n\n[pool]\n'}


def substituted(text, substitutions):
    for old, new in substitutions.items():
        assert text.count(old) == 1, f"the page has {old!r} {text.count(old)} times"
        text = text.replace(old, new)
    return text


def until_all_is_well(host):
    def is_well():
        status = host.call("kvtierctl", "status")
        return status.returncode == 0 and re.search(r"engine-qwen3 +ready", status.stdout)

    host.until(is_well)


def follow(host, text):
    """Does what the blocks of the text say, and returns what each command printed."""
    printed = {}
    for kind, block in re.findall(r"(?s)```(\w+)\n(.*?)```", text):
        if block.startswith(("# dnf", "[meta]")):  # the guest is a Debian, and an A2
            continue
        if kind == "toml":
            host.write("/etc/kvtierd/kvtierd.toml", block)
            continue
        for line in block.splitlines():
            command = line.removeprefix("# ")
            if command == "kvtierctl status":  # "Repeat status until ..."
                until_all_is_well(host)
            else:
                printed[command.split(" http")[0]] = host.shell(f"set -o pipefail; {command}")
    return printed


def assert_hit(host, printed):
    assert json.loads(printed["curl -sS"])["usage"]["completion_tokens"] == 8
    row = re.search(r"emptied: from L3 +([\d,]+) +0 +- +([\d,]+)", printed["kvtierctl verify qwen3 --yes"])
    prompt, from_pool = (int(number.replace(",", "")) for number in row.groups())
    assert from_pool > 0.9 * prompt
    assert host.json("status")["problems"] == []
    assert [unit["restarts"] for unit in host.units().values()] == [0, 0, 0]
    assert {(claim["die"], claim["refused"]) for claim in host.cards.claims()} == {(0, False)}


@pytest.mark.parametrize("client", ["docker", "podman"])
def test_from_a_fresh_host_to_a_hit_and_again_after_a_reboot(boot, dist, client):
    page = substituted(PAGE, SUBSTITUTIONS)
    if client == "podman":
        assert 'container_client = "podman"' in PAGE
        page = substituted(page, PODMAN)
    host = boot(dist=None, client=client)
    (host.guest.shared / "dist").mkdir()
    for package in debs(dist):
        shutil.copy(package, host.guest.shared / "dist")

    build_upstream_image(host, client)

    printed = follow(host, page)
    assert printed["kvtierctl trial"].count("1 block written and read back") == 2
    assert host.json("plan")["memcache_version"] == "1.3.0"
    assert "kvtier-meta-main" not in host.containers(client)  # the MetaService is the package's
    assert_hit(host, printed)
    host.guest.reboot()
    until_all_is_well(host)
    assert_hit(host, follow(host, page.partition("\n## 4. ")[2]))


def test_an_engine_that_was_started_by_hand_moves_in_and_goes_back(boot):
    host = boot()
    driver = " ".join(
        f"-v {path}:{path}" for path in ("/usr/local/Ascend/driver/lib64", "/etc/ascend_install.info")
    )
    # As in the practice guide, the container has all cards, and a variable selects the engine's.
    devices = (*(f"davinci{number}" for number in range(8)), "davinci_manager", "devmm_svm", "hisi_hdc")
    cards = " ".join(f"--device /dev/{name}" for name in devices)
    serve = "export OWN=1 ASCEND_RT_VISIBLE_DEVICES=2;"
    serve += f" vllm serve {MODEL} --served-model-name qwen3 --host 0.0.0.0 --port 8113 --max-model-len 8192"
    options = f"--restart=always --net=host --shm-size=1g {cards} {driver} -v /data:/data"
    host.shell(f"docker run -d --name my-engine {options} {IMAGE} bash -c '{serve}'")

    def serves():
        assert host.run("docker", "ps", "--quiet"), host.call("docker", "logs", "my-engine")
        return host.call("curl", "-fsS", "http://127.0.0.1:8113/health").returncode == 0

    host.until(serves)
    host.run("docker", "exec", "my-engine", "touch", "/opt/installed-inside")
    # The guest has no RDMA, no hugepages and little memory.
    guest = 'dram = "256MiB"\nprotocol = "host_shm"\nhost_reserve = "1GiB"\nhost_free = "256MiB"'
    host.write("/etc/kvtierd/conf.d/the-guest.toml", f"[pool]\n{guest}\n")
    importing, _, starting = MOVING_IN.partition("**Keep the old container")

    imported = host.call("bash", "-c", re.search(r"# (kvtierctl import.*)", importing)[1])
    settings = host.path("/etc/kvtierd/conf.d/imported.toml")
    (written,) = tomllib.loads(settings.read_text())["engine"]
    assert written["env"] == {"OWN": "1"}, imported.stdout
    # As import's note says for a container that was changed inside. The page's next command makes this image.
    settings.write_text(settings.read_text().replace(IMAGE, "before-kvtierd:qwen3"))
    printed = follow(host, starting)

    host.run("docker", "exec", "kvtier-engine-qwen3", "test", "-e", "/opt/installed-inside")
    old = host.containers()["my-engine"]
    assert (old["State"]["Running"], old["HostConfig"]["RestartPolicy"]["Name"]) == (False, "no")
    assert "REFUSED: engine" not in imported.stdout
    row = re.search(
        r"emptied: from L3 +([\d,]+) +0 +- +([\d,]+)", printed["kvtierctl verify qwen3 --yes --wait"]
    )
    prompt, from_pool = (int(number.replace(",", "")) for number in row.groups())
    assert from_pool > 0.9 * prompt
    (engine,) = (unit for unit in host.json("plan")["units"] if unit["kind"] == "engine")
    assert (engine["devices"], engine["env"]["OWN"]) == ([2], "1")
    assert (host.cards.in_use(), list(host.cards.owners())) == ([2], list(range(8)))
    host.run("systemctl", "is-active", "kvtierd-hugepages")  # which has asked npu-smi from its own sandbox
    assert host.json("status")["problems"] == []

    follow(host, GOING_BACK)
    assert host.call("systemctl", "is-enabled", "kvtierd").stdout.strip() == "disabled"
    host.run("docker", "start", "my-engine")
    host.until(serves)
    assert host.run("docker", "ps", "--format={{.Names}}").split() == ["my-engine"]
    host.run("docker", "exec", "my-engine", "test", "-e", "/opt/installed-inside")
