"""The parts of a multi-host engine change their keys together. Each part is a reference engine with its own copy."""

import os
import signal
import sys
import time

import psutil
import pytest

from kvtierd.base.releases import PREVIOUS_RELEASE
from kvtierd.engines.parts import POLL_SECONDS
from tests.cluster.spanning_plugin import MODULE
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.real_tier import install_plugin
from tests.support.releases import CHECKOUT, install, unpack
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]


@pytest.fixture
def lab(tmp_path, monkeypatch):
    """Two nodes whose daemons have not started."""
    install_plugin(tmp_path, "parts", MODULE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    lab = Cluster(2, STATIC)
    for name, node in lab.nodes.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.json").write_text("1")
        node.configure({"engine": {"ref": {"plugin": "parts", "model": tmp_path / name}}})
    yield lab
    lab.close()


def identities(lab):
    """Of both parts, once they are ready."""
    units = [lab[name].unit("engine-ref") for name in "ab"]
    try:
        lines = [psutil.Process(unit.pid).cmdline() for unit in units if unit and unit.state == "ready"]
        return [line[line.index("--weights-id") + 1] for line in lines] if len(lines) == 2 else []
    except psutil.Error, ValueError:
        return []


def settled(lab, wanted):
    return wait_until(lambda: (both := identities(lab)) and wanted(*both) and both, 120, lab.told)


def weight_problems(node):
    return [problem for problem in node.status().problems if "different weights" in problem]


@pytest.mark.e2e
def test_parts_with_different_weights_are_named_on_both_nodes(lab, tmp_path):
    (tmp_path / "b" / "config.json").write_text("2")
    for node in lab.nodes.values():
        node.start_daemon()
    wait_until(lambda: identities(lab), 60, lab.told, 0.3)
    wait_until(lambda: all(map(weight_problems, lab.nodes.values())), 15, lab.told, 0.3)


def test_after_a_crash_all_parts_get_the_keys_of_the_weights_that_they_load(lab, tmp_path):
    def replace_and_crash(name):
        (tmp_path / name / "config.json").write_text("2")
        os.kill(lab[name].pid("engine-ref"), signal.SIGKILL)

    for node in lab.nodes.values():
        node.start_daemon()
    first, _ = settled(lab, lambda a, b: a == b)
    replace_and_crash("b")
    mixed = settled(lab, lambda a, b: first not in {a, b})
    for node in lab.nodes.values():
        (problem,) = wait_until(lambda n=node: weight_problems(n), 30, lab.told)
        assert problem.startswith("kvtier-engine-ref on a and kvtier-engine-ref on b ")
    shown = lab["a"].kvtierctl("status", "--cluster")
    assert shown.returncode != 0, shown.stdout
    replace_and_crash("a")
    settled(lab, lambda a, b: a == b and a not in {first, *mixed})
    wait_until(lambda: not any(map(weight_problems, lab.nodes.values())), 30, lab.told)


@pytest.mark.release
def test_parts_agree_on_their_keys_while_one_node_after_the_other_is_upgraded(lab, tmp_path):
    release = unpack(PREVIOUS_RELEASE, tmp_path / "release")

    def start(name, source):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "executable", install(source, tmp_path / f"environment-{name}"))
            patch.chdir("/")
            lab[name].start_daemon()

    def pids():
        return {lab[name].pid("engine-ref") for name in "ab"}

    def stays_as_it_is(before):
        identity, _ = settled(lab, lambda a, b: a == b)
        time.sleep(3 * POLL_SECONDS)  # in which the nodes compare their keys
        assert (pids(), identities(lab)) == (before, [identity, identity])
        assert not any(map(weight_problems, lab.nodes.values()))
        return identity

    def upgrade(name):
        before = pids()
        lab[name].stop_daemon()
        start(name, CHECKOUT)
        return stays_as_it_is(before)

    def crash():
        before = pids()
        os.kill(lab["b"].pid("engine-ref"), signal.SIGKILL)
        settled(lab, lambda *_: not before & pids())
        return stays_as_it_is(pids())

    start("a", release)
    start("b", release)
    identity, _ = settled(lab, lambda a, b: a == b)
    assert upgrade("b") == identity
    assert crash() == identity
    assert upgrade("a") == identity
    assert crash() == identity
