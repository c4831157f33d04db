"""examples/ansible/cluster.yml with the real ansible-core, on real daemons with loopback addresses."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvtierd.cluster.certificates.authority import make_authority
from tests.gateway.ansible_lab import ANSIBLE, PLAYBOOKS, needs_ansible
from tests.support.cluster_lab import Cluster, hits
from tests.support.demo_node import kvtierctl
from tests.support.nodes import to_toml
from tests.support.waiting import wait_until

PLAYBOOK = PLAYBOOKS / "cluster.yml"

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(900), needs_ansible]


@pytest.fixture
def lab():
    """Four hosts without settings or certificates. A drop-in has the paths and ports that differ on one machine."""
    made = Cluster(3, observers=1, tls=True)
    try:
        for node in made.nodes.values():
            own = node.read_settings()
            own["cluster"] = {"tls": own["cluster"]["tls"] | {"ca": node.directory / "ca.pem"}}
            node.write_drop_in("own", own)
            for name in ("kvtierd.toml", "node.pem", "node.key"):
                (node.directory / name).unlink()
        yield made
    finally:
        made.close()


def play(lab, directory, names, *options):
    """Runs the playbook for a cluster of these hosts; returns its exit code and output."""
    source = lab.memory / "ca/kvtierd.toml"
    peers = [{"name": name, "address": lab.addresses[name], "voter": name != "d"} for name in names]
    cluster = {"mode": "lease", "name": "lab", "lease": "15s", "peers": peers}
    source.write_text(to_toml({"pool": {"dram": "64MiB"}, "cluster": cluster}))
    hosts = {f"{name}.example.com": {"kvtierd_settings": str(lab[name].settings)} for name in names}
    shared = {
        "ansible_connection": "local",
        "ansible_python_interpreter": sys.executable,
        "ansible_pipelining": True,
        "ansible_remote_tmp": str(directory / "remote"),
        "kvtierd_ca": str(lab.memory / "ca"),
    }
    (directory / "hosts.json").write_text(json.dumps({"kvtierd": {"hosts": hosts, "vars": shared}}))
    (directory / "tmp").mkdir(exist_ok=True)
    env = {
        "ANSIBLE_HOME": str(directory), "LC_ALL": "C.UTF-8", "TMPDIR": str(directory / "tmp"),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }  # fmt: skip
    with (directory / "output").open("w") as output:
        playbook = subprocess.Popen(
            [ANSIBLE, "-vv", "--diff", "-i", directory / "hosts.json", PLAYBOOK, *options],
            env=os.environ | env, stdin=subprocess.DEVNULL, stdout=output, stderr=output,
        )  # fmt: skip

    def has_ended():
        # In place of systemd, which join asks only for the default settings file.
        for node in lab.nodes.values():
            if node.settings.exists() and not node.alive:
                node.start_daemon()
        return playbook.poll() is not None

    try:
        wait_until(has_ended, 400)
    finally:
        playbook.kill()
    said = (directory / "output").read_text()
    print(said)
    assert "PRIVATE KEY" not in said
    assert not list(directory.rglob("*.bundle"))
    return playbook.wait(), said


def apply_to_cluster(lab):
    argv = [sys.executable, "-m", "kvtierd.cli", "apply", "--cluster", "--wait", "--window", "0"]
    return subprocess.run(argv, cwd=lab.memory / "ca", timeout=200, check=False).returncode


def files(lab, name):
    return {node.name: (node.directory / name).read_text() for node in lab.living()}


def pids(lab, names):
    return {name: (lab[name].daemon_pid, [unit.pid for unit in lab[name].status().units]) for name in names}


def test_it_sets_up_a_cluster_adds_a_host_and_renews_without_a_restart(lab, tmp_path):
    assert play(lab, tmp_path, "abc")[0] == 0
    lab.wait_well(180)
    running = pids(lab, "abc")

    for node in lab.living():
        kvtierctl(node, "revisions", "deny")  # as after join --no-revisions
    settings = files(lab, "kvtierd.toml")
    code, said = play(lab, tmp_path, "abcd")
    assert (code, "kvtierctl apply --cluster" in said.partition("fatal:")[2]) == (2, True)
    assert files(lab, "kvtierd.toml") == settings
    assert apply_to_cluster(lab) == 1

    assert play(lab, tmp_path, "abcd", "--tags", "allow-revisions")[0] == 0
    assert apply_to_cluster(lab) == 0
    assert play(lab, tmp_path, "abcd")[0] == 0
    lab.wait_well(180)
    assert all(len(node.peers().peers) == 4 for node in lab.nodes.values())
    assert hits(lab, "a", "d")

    certificates = files(lab, "node.pem")
    make_authority(tmp_path / "wrong-ca")
    wrong_ca = f"kvtierd_ca={tmp_path}/wrong-ca kvtierd_source={lab.memory}/ca/kvtierd.toml"
    code, said = play(lab, tmp_path, "abcd", "-e", wrong_ca)
    assert (code, "would be cut off" in said) == (2, True)
    assert files(lab, "node.pem") == certificates

    lab["b"].settings.write_text(lab["b"].settings.read_text() + "# an edit on the host\n")
    settings = files(lab, "kvtierd.toml")
    assert play(lab, tmp_path, "abcd", "--tags", "renew")[0] == 0
    assert not certificates.items() & files(lab, "node.pem").items()
    assert files(lab, "kvtierd.toml") == settings

    lab.wait_well()
    assert pids(lab, "abc") == running
