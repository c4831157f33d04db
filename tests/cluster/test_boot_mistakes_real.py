"""Mistakes that lie in the settings file when a host reboots: ``status`` tells the truth, and its first advice works."""

import contextlib
import json
import os
import re
import shutil

import pytest

from kvtierd.emulator.memory import cleanup
from kvtierd.tools.load.stream import complete
from tests.support.cluster_lab import STATIC, Cluster, hits
from tests.support.demo_node import kvtierctl
from tests.support.mentions import InOrder
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

ENGINE = "engine-ref"


def reboot(node):
    node.kill_host()
    cleanup(node.directory / "run" / "emulation")
    shutil.rmtree(node.directory / "run")
    node.start_daemon()


def wait_until_proved_good(node):
    def is_in_force():
        return json.loads(kvtierctl(node, "rollback", "--list", "--json"))["in_force"]

    wait_until(is_in_force, 30, node.describe)


def wait_until_engine_is_ready(node):
    wait_until(lambda: (unit := node.unit(ENGINE)) is not None and unit.state == "ready", 90, node.describe)


def answers(node):
    return complete(
        "127.0.0.1", node.engine_port, model="refengine", prompt="is it up?", max_tokens=2, timeout_seconds=30
    ).text


def only_problem(node):
    wait_until(lambda: len(node.status().problems) == 1, 30, node.describe)
    status = node.kvtierctl("status", "--json")
    assert (status.returncode, status.stderr) == (1, "")
    (problem,) = json.loads(status.stdout)["problems"]
    return problem


def follow_first_advice(node, text):
    command = re.search(r"kvtierctl (\w+(?: --[\w-]+)*)", text)[1]
    return node.kvtierctl(*command.split())


def assert_advice_mends(node, problem):
    pid = node.pid(ENGINE)
    assert follow_first_advice(node, problem).returncode == 0
    node.wait_ready()
    assert (node.kvtierctl("status").returncode, node.pid(ENGINE)) == (0, pid)
    assert answers(node)


def misspell(node):
    node.settings.write_text(node.settings.read_text().replace("dram =", "drma ="))
    return node.settings.read_bytes()


def test_a_misspelt_key_and_a_reboot():
    with RealNode() as node:
        wait_until_proved_good(node)
        written = misspell(node)
        assert node.kvtierctl("apply").returncode == 1
        reboot(node)
        wait_until_engine_is_ready(node)
        assert answers(node)
        node.stop_daemon()
        node.start_daemon()
        wait_until_engine_is_ready(node)
        problem = only_problem(node)
        assert problem == InOrder(str(node.settings), "drma", "proved good")
        assert node.settings.read_bytes() == written
        assert_advice_mends(node, problem)

        # Without a boot, the same mistake keeps the daemon down.
        misspell(node)
        node.stop_daemon()
        node.start_daemon()
        wait_until(lambda: "only the first start after a boot" in node.log(), 30, node.describe)
        node.stop_daemon()
        status = node.kvtierctl("status")
        assert status.stderr == InOrder("drma", "kvtierd does not run")
        assert follow_first_advice(node, status.stderr.partition("do:")[2]).returncode == 3
        node.start_daemon()
        node.wait_ready()


def test_an_unapplied_fatal_edit_and_a_reboot():
    with RealNode() as node:
        wait_until_proved_good(node)
        node.configure({"engine": {"ref": {"env": {"PYTHONMALLOC": "jemalloc"}}}})
        written = node.settings.read_bytes()
        reboot(node)
        wait_until_engine_is_ready(node)
        assert answers(node)
        problem = only_problem(node)
        assert problem == InOrder("nobody applied", "gone back", "env.PYTHONMALLOC", str(node.settings))
        assert node.settings.read_bytes() == written
        assert_advice_mends(node, problem)


def test_a_witness_with_a_misspelt_key_runs_after_a_reboot():
    lab = Cluster(3)
    peers = lab["c"].read_settings()["cluster"]["peers"]
    peers[2]["witness"] = True
    lab.configure({"cluster": {"peers": peers}})
    witness = lab["c"]
    with contextlib.closing(lab):
        for node in lab.nodes.values():  # nothing proves good while the cluster has no master
            node.start_daemon()
        wait_until(witness.peers, 30, witness.describe)
        wait_until_proved_good(witness)
        misspell(witness)
        reboot(witness)
        wait_until(witness.peers, 30, witness.describe)
        assert witness.status().problems[0] == InOrder("drma", "proved good")


def test_holders_join_after_a_reboot_with_a_refused_plan():
    lab = Cluster(2, STATIC, {"cluster": {"name": f"boot-{os.getpid()}"}})
    for node in lab.nodes.values():
        shutil.rmtree(node.root)  # so that the daemons find their common memory themselves, as outside tests
    with lab:
        lab.wait_well()
        lab["b"].configure({"pool": {"dram": "64TiB"}})
        reboot(lab["b"])
        wait_until_engine_is_ready(lab["b"])
        assert "the plan is refused" in lab["b"].status().problems[0]
        wait_until(lambda: hits(lab, "a", "b") and hits(lab, "b", "a"), 60, lab.told)
