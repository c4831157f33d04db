"""The parts of a multi-host engine agree on L3. Each part is a reference engine."""

import json
import time

import psutil
import pytest

from tests.cluster.spanning_plugin import MODULE
from tests.support.cluster_lab import STATIC, Cluster, hits
from tests.support.real_tier import install_plugin
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]

PARTS = {"engine": {"ref": {"plugin": "parts", "model": "refengine"}}}


@pytest.fixture(autouse=True)
def plugin(tmp_path, monkeypatch):
    install_plugin(tmp_path, "parts", MODULE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))


@pytest.mark.e2e
def test_a_crash_of_one_part_restarts_the_other():
    with Cluster(2, STATIC, PARTS) as lab:

        def both_know_each_other():
            units = [lab[name].unit("engine-ref") for name in "ab"]
            return all(unit and [part.state for part in unit.other_parts] == ["ready"] for unit in units)

        lab.wait_well()
        wait_until(both_know_each_other, 10, lab.told, 0.3)
        head = lab["a"].pid("engine-ref")
        psutil.Process(lab["b"].pid("engine-ref")).kill()
        wait_until(lambda: lab["a"].pid("engine-ref") not in {0, head}, 15, lab.told, 0.3)


@pytest.mark.parametrize(
    ("missing", "restarted"),
    [
        pytest.param("b", "b", marks=pytest.mark.release),
        pytest.param("b", "a", marks=pytest.mark.release),
        ("a", "ab"),
    ],
)
def test_all_parts_leave_the_pool_and_return_together(missing, restarted):
    lab = Cluster(2, STATIC, PARTS)

    def pids():
        return [lab[name].pid("engine-ref") for name in "ab"]

    with lab:
        lab.wait_well(120)
        lab.configure({"pool": {"engine_wait": "3s"}})
        for node in lab.nodes.values():
            node.client.reload(restart_changed=False)
        before = pids()
        lab[missing].client.control_unit("pool-0", "ACTION_STOP", 30)
        time.sleep(6)
        assert pids() == before
        for name in restarted:
            lab[name].client.control_unit("ref", "ACTION_RESTART", 0)
        wait_until(lambda: all(lab[n].unit("engine-ref").state == "degraded" for n in "ab"), 90, lab.told)
        assert not any("--l3" in psutil.Process(pid).cmdline() for pid in pids())
        assert lab["a"].ask("without the pool").text
        print(*(node.kvtierctl("status").stdout for node in lab.nodes.values()))
        before = pids()
        if missing == "a":  # the head is not restarted while a part could not follow
            lab["b"].stop_daemon()
            time.sleep(16)
        lab[missing].client.control_unit("pool-0", "ACTION_START", 60)
        if missing == "a":
            wait_until(lambda: "its part on b" in lab["a"].unit("engine-ref").reason, 60, lab.told)
            assert pids()[0] == before[0]
            lab["b"].start_daemon()
        lab.wait_well(90)
        wait_until(lambda: hits(lab, "a", "b"), 30, lab.told)


def has_recorded_service(node):
    parts = json.loads((node.directory / "run" / "engine-parts.json").read_text())["parts"]
    return parts["kvtier-engine-ref"]["has_served"]


def test_parts_end_restart_stop_and_start_together():
    lab = Cluster(2, STATIC, PARTS)

    def units():
        return [lab[name].unit("engine-ref") for name in "ab"]

    def until_whole():
        def whole():
            return all(
                u and u.state == "ready" and [p.state for p in u.other_parts] == ["ready"] for u in units()
            )

        wait_until(whole, 60, lab.told)

    def restarts_once(action):
        before = units()
        action()
        wait_until(
            lambda: all(u.pid not in {0, b.pid} for u, b in zip(units(), before, strict=True)), 60, lab.told
        )
        until_whole()
        time.sleep(4)
        assert [u.restarts for u in units()] == [u.restarts + 1 for u in before], lab.told()

    def apply(name):
        lab[name].configure({"engine": {"ref": {"args": {"l1": "768KiB"}}}})
        lab[name].client.reload(restart_changed=True)

    with lab:
        lab.wait_well(120)
        until_whole()
        assert "  on b" in lab["a"].kvtierctl("status").stdout
        for name in "ab":
            restarts_once(lambda name=name: psutil.Process(lab[name].pid("engine-ref")).kill())
            restarts_once(lambda name=name: lab[name].client.control_unit("ref", "ACTION_RESTART", 60))

        apply("a")
        wait_until(lambda: "apply there too" in " ".join(lab["a"].status().problems), 20, lab.told)
        restarts_once(lambda: apply("b"))
        assert not any(unit.stale for unit in units())

        lab["b"].client.control_unit("ref", "ACTION_STOP", 60)
        wait_until(lambda: [u.state for u in units()] == ["stopped"] * 2, 20, lab.told)
        assert units()[0].since <= units()[1].since, "the head ends first"
        lab["a"].client.control_unit("ref", "ACTION_START", 60)
        until_whole()

        # A node without its daemon stops nothing, and that daemon later learns what it has missed.
        head, follower = (unit.pid for unit in units())
        # Without this record, a ready head counts as connected. Unlike a real one, this head gets ready alone.
        wait_until(lambda: has_recorded_service(lab["b"]), 10, lab.told)
        lab["b"].stop_daemon()
        wait_until(lambda: lab["a"].unit("engine-ref").other_parts[0].state == "unknown", 30, lab.told)
        assert lab["a"].pid("engine-ref") == head
        psutil.Process(head).kill()
        wait_until(lambda: lab["a"].pid("engine-ref") not in {0, head}, 30, lab.told)
        head = lab["a"].pid("engine-ref")
        lab["b"].start_daemon()
        wait_until(lambda: lab["b"].pid("engine-ref") not in {0, follower}, 60, lab.told)
        until_whole()
        assert lab["a"].pid("engine-ref") == head
