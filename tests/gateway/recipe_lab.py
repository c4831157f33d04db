"""Hosts on which the blocks of docs/recipes.md are run, as the page has them."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from kvtierd.workload.demo import free_ports
from tests.gateway.ansible_lab import ANSIBLE, PLAYBOOKS, ansible_environment, write_inventory
from tests.support.cluster_lab import Cluster
from tests.support.gateway_lab import wait_for_workers
from tests.support.nodes import gateway_ports, merge
from tests.support.releases import CHECKOUT
from tests.support.stand_in_docker import StandInDocker
from tests.support.waiting import wait_until

PAGE = (CHECKOUT / "docs/recipes.md").read_text()
ENGINE = 'plugin = "refengine"\nargs.preset = "tiny"\nargs.l3-cooldown = "500ms"'

# All that differs from the page: patterns in its text, and what the lab has in their place.
IN_THE_LAB = {
    r"/etc/kvtierd": "<host>",
    r"/data/weights": "<lab>/weights",
    r"/opt/plain": "<lab>/plain",
    r"10\.20\.0\.1(\d)": r"<address \1>",
    r"port = 8114": "port = <spare port>",
    r"(\d+)GiB": r"\1MiB",
    # There is no NPU.
    r'plugin = "vllm-ascend"': ENGINE,
    r"devices = .*": "",
    # There are no containers, so an image is a variable, which restarts the engine likewise.
    r"image = ": "env.IMAGE = ",
    # test_revisions.py has the verdicts on traffic, which take minutes.
    r"apply --cluster --wait --rollback$": r"\g<0> --window 0",
    r"ansible-playbook -i inventory.ini": f"{ANSIBLE} -i hosts.json",
    # tests/host/test_quickstart.py imports an engine that runs, in a container.
    r"kvtierctl import": "kvtierctl import serve.sh",
    r"scp (\S+) root@(\S+):": r"cp \1 <lab>/\2/",
    # There is no systemd, so the lab starts and stops the daemons: see Hosts._run_line.
    r"systemctl enable --now kvtierd": "<start>",
    r"systemctl (stop|disable --now) kvtierd": "<stop>",
    r"systemctl restart kvtierd": "<stop><start>",
    r"kvtierctl join (?!--no-start).*": r"\g<0><start>",
    # tests/systemd/test_installed_gateway.py upgrades the real packages under load, which restarts the daemon.
    r"apt install .*": "<stop><start>",
}

SETTINGS = f"""[cluster]
mode = "lease"
name = "prod-1"
peers = [
  {{ name = "host-a", address = "10.20.0.10" }},
  {{ name = "host-b", address = "10.20.0.11" }},
  {{ name = "host-c", address = "10.20.0.12" }},
]

[pool]
dram = "64GiB"

[gateway]
nodes = ["host-a"]

[[engine]]
name = "a"
model = "/data/weights/qwen3"
image = "registry.example.com/vllm-memcache:1"
{ENGINE}
args.prefix-cache = "off"  # so every hit is one of the pool
"""


def blocks(mark: str) -> list[tuple[str, str]]:
    """The language and text of the blocks that follow ``<!-- tested: MARK -->``."""
    (run,) = re.findall(rf"<!-- tested: {mark} -->\n((?:```\w+\n[^`]*```\n)+)", PAGE)
    return re.findall(r"```(\w+)\n([^`]*)```", run)


class Hosts(Cluster):
    """host-a to host-e, with nothing running. What sets them apart on one machine is in a drop-in of each."""

    def __init__(self, placement: str) -> None:
        super().__init__(5)
        self.nodes = {f"host-{letter}": node for letter, node in self.nodes.items()}
        self.addresses = {f"host-{letter}": address for letter, address in self.addresses.items()}
        self.members: list[str] = []  # what "each" stands for
        self.voters: list[str] = []
        gateway = gateway_ports()
        (self.spare_port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{gateway['port']}"
        self.weights = self.memory / "weights"
        self.copy = self.memory / "ca/kvtierd.toml"
        shutil.copytree(PLAYBOOKS, self.memory / "ca")
        self.docker = StandInDocker(self.memory)
        for name, node in self.nodes.items():
            own = merge(node.read_settings(), {"cluster": None, "engine": None, "node": {"name": name}})
            node.write_drop_in("lab-host", merge(own, {"pool": {"dram": None, "placement": placement}}))
            tls = {"ca": "ca.pem", "cert": "node.pem", "key": "node.key"}
            in_cluster = {
                "cluster": {"tls": {key: node.directory / file for key, file in tls.items()}},
                "gateway": gateway,
                "engine": {"a": {"host": self.addresses[name], "port": node.engine_port}},
            }
            node.write_drop_in("lab-cluster", in_cluster)
            node.name = name
            node.settings.unlink()
            (self.memory / name).mkdir()  # root's home

    def set_up(self) -> None:
        """The cluster that the page begins with."""
        self.copy.write_text(self._translate(SETTINGS))
        self.members, self.voters = ["host-a", "host-b", "host-c"], ["host-a", "host-b", "host-c"]
        write_inventory(
            self.memory / "ca",
            [self[name] for name in self.members],
            kvtierd_container_client=self.docker.path,
        )
        self.type("ca$ kvtierctl certs init . && kvtierctl -s kvtierd.toml certs bundle")
        for name in self.members:
            self.type(f"ca$ scp {name}.bundle root@{name}:")
            self.type(f"{name}# kvtierctl join {name}.bundle && rm {name}.bundle")
        self.settle(pool_mib=192, workers=3)
        self.make_master("host-a")

    def make_master(self, name: str) -> None:
        if (master := self.master()) != name:
            self.type(f"{master}# kvtierctl switchover {name}")
            self.type(f"{name}# kvtierctl status")

    def follow(
        self, mark: str, bundle_options: str = "", *, apply_options: str = "", edits_hosts: bool = False
    ) -> None:
        """Does what the page's blocks with this mark say. A diff is for the CA's copy, and may be for the hosts too."""
        own_files = [self[name].settings for name in self.members] if edits_hosts else []
        for language, text in blocks(mark):
            if language == "diff":
                for file in (self.copy, *own_files):
                    self.patch(file, text)
            else:
                for line in text.splitlines():
                    with_options = line.replace("certs bundle", f"certs bundle {bundle_options}")
                    is_apply = "kvtierctl apply" in line
                    self.type(f"{with_options} {apply_options if is_apply else ''}".rstrip())

    def type(self, line: str) -> None:
        """Runs a line on the hosts that its prompt names. It must succeed."""
        prompt, command = re.fullmatch(r"([\w-]*)[#$] (.*)", line).groups()
        for host in {"each": self.members, "voters": self.voters, "": ["host-a"]}.get(prompt, [prompt]):
            self._run_line(host, self._translate(command, host))

    def _run_line(self, host: str, command: str) -> None:
        script = re.sub("<start>|<stop>", "", command)
        if script in {
            "kvtierctl status",
            "kvtierctl status --cluster",
            "kvtierctl peers",
        }:  # they are repeated
            wait_until(lambda: self._shell(host, script).returncode == 0, 120, self.told, 1.0)
        elif script:
            done = self._shell(host, script)
            print(f"{host}$ {script}\n{done.stdout}{done.stderr}")
            assert done.returncode == 0, f"{host}: {script}\n{done.stdout}{done.stderr}\n{self.told()}"
        if "<stop>" in command and self[host].alive:
            self[host].stop_daemon()
        if "<start>" in command:
            node = self[host]
            node.start_daemon()
            wait_until(lambda: not node.alive or node.status(), 90, node.log)  # as systemctl waits
            assert node.alive, node.log()

    def _shell(self, host: str, script: str) -> subprocess.CompletedProcess[str]:
        env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        env |= ansible_environment(self.memory / "ca")
        if host in self.nodes:
            env["KVTIERD_SETTINGS"] = str(self[host].settings)
        return subprocess.run(
            ["bash", "-ec", script], cwd=self.memory / host, env=env,
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=300, check=False,
        )  # fmt: skip

    def _translate(self, text: str, host: str = "") -> str:
        for pattern, replacement in IN_THE_LAB.items():
            text = re.sub(pattern, replacement, text)
        text = re.sub(r"<address (\d)>", lambda found: self.hosts.address(int(found[1]) + 1), text)
        if host in self.nodes:
            text = text.replace("<host>", str(self[host].directory))
        return text.replace("<lab>", str(self.memory)).replace("<spare port>", str(self.spare_port))

    def patch(self, file: Path, diff: str) -> None:
        """Edits the file. A diff that only adds lines adds them at the end."""
        old, new = (
            self._translate("".join(row[1:] for row in diff.splitlines(True) if row[0] != other))
            for other in "+-"
        )
        text = file.read_text()
        assert old in text
        file.write_text(text.replace(old, new, 1) if old else text + new)

    def json(self, host: str, *verb: str) -> dict:
        return json.loads(self[host].kvtierctl(*verb, "--json").stdout)

    def settle(self, *, pool_mib: int, workers: int) -> None:
        """Until all members' units are ready, the pool has this size, and the gateway this many engines."""

        def settled() -> bool:
            told = [self[name].status() for name in self.members]
            units = [u for s in told for u in s.units if u.kind != "meta" or s.role == "master"]
            sizes = [t.capacity_bytes for s in told if s.role == "master" for t in s.tiers if t.name == "L3"]
            return (
                sizes == [pool_mib << 20]
                and all(status.tier_state == "joinable" for status in told)
                and all(unit.state == "ready" and not unit.stale for unit in units)
            )

        wait_until(settled, 180, self.told, 0.5)
        wait_for_workers(self["host-a"], workers)

    def pids(self) -> dict[tuple[str, str], int]:
        return {
            (name, unit.id.removeprefix("kvtier-")): unit.pid
            for name in self.members
            for unit in self[name].status().units
            if unit.pid
        }

    def restarted(self, before: dict[tuple[str, str], int]) -> set[tuple[str, str]]:
        now = self.pids()
        return {unit for unit, pid in before.items() if now.get(unit) != pid}

    def engine_url(self, host: str) -> str:
        return f"http://{self.addresses[host]}:{self[host].engine_port}"
