"""The worst transcripts of ``tests/rollouts`` on real daemons, and rollouts beside a node of the previous release."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from kvtierd.base.releases import PREVIOUS_RELEASE
from tests.cluster.careless_plugin import CARELESS, install_careless_plugin, log_failed_load
from tests.cluster.mixed_cluster import MixedCluster
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import kvtierctl
from tests.support.interpreters import memcache_python_with
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

ENGINE = "engine-ref"
BAD_CHANGE = {"engine": {"ref": {"env": {"PYTHONMALLOC": "jemalloc"}}}}
SECOND_LOOK_SECONDS = 7  # longer than a waiting restart takes to look again
# Python runs it before the script of a MetaService or holder, and not for the planner's questions.
BROKEN_POOL = """import os, sys
if os.path.basename(sys.orig_argv[1]) in {"run_meta.py", "run_pool.py"}:
    print("ImportError: libmf_smem.so: cannot open shared object file", flush=True)
    os._exit(1)
"""
# As sitecustomize.py, it holds an engine's start while the file "hold" is beside it.
HELD_START = """import pathlib, time
while pathlib.Path(__file__).with_name("hold").exists():
    time.sleep(0.1)
"""


def good_change(number):
    return {"engine": {"ref": {"args": {"max-queue": number}}}}


def apply(node, settings):
    node.configure(settings)
    node.client.reload(restart_changed=True)


def wait_until_failed(lab, node, unit=ENGINE):
    wait_until(lambda: node.unit(unit).state in {"backoff", "failed"}, 30, lab.told, 0.3)


def wait_until_halted(lab, node):
    wait_until(lambda: node.status().halted_restarts, 30, lab.told, 0.3)


def wait_until_settled(lab):
    def is_settled(node):
        status = node.status()
        return not status.pending_restarts and not any(unit.stale for unit in status.units)

    wait_until(lambda: all(map(is_settled, lab.nodes.values())), 60, lab.told, 0.3)
    lab.wait_well()


def assert_keeps_running(lab, node, pid, unit=ENGINE):
    time.sleep(SECOND_LOOK_SECONDS)
    assert (node.pid(unit), node.unit(unit).state) == (pid, "ready"), lab.told()


def crash_and_wait_until_ready(lab, node, unit):
    pid = node.pid(unit)
    psutil.Process(pid).kill()
    wait_until(lambda: node.pid(unit) != pid and node.unit(unit).state == "ready", 60, lab.told, 0.3)


def has_healed(node):
    return any(event.kind == "tier.healed" for event in node.client.events())


def planned_stops(lab):
    """Returns, in order, when each engine was last stopped and when it was ready again."""
    spans = []
    for node in lab.nodes.values():
        events = [event for event in node.client.events() if event.unit == f"kvtier-{ENGINE}"]
        stopped = max(event.at for event in events if event.kind == "stopping")
        ready = min(event.at for event in events if event.kind == "ready" and event.at > stopped)
        spans.append((stopped, ready))
    return sorted(spans)


def assert_stopped_in_turn(lab):
    (_, first_ready), (second_stopped, _) = planned_stops(lab)
    assert first_ready <= second_stopped, lab.told()


def test_healing_takes_turns_and_leaves_a_reloaded_change_out(tmp_path, monkeypatch):
    install_careless_plugin(tmp_path, monkeypatch)
    with Cluster(2, STATIC, CARELESS, {"engine": {"ref": {"env": {"NO_FLUSH": "1"}}}}) as lab:
        lab.wait_well()
        lab.configure(BAD_CHANGE)
        for node in lab.nodes.values():
            kvtierctl(node, "reload")
        log_failed_load(lab["b"])
        wait_until(lambda: all(map(has_healed, lab.nodes.values())), 60, lab.told, 0.3)
        lab.wait_well()
        assert_stopped_in_turn(lab)
        assert all(node.ask("after the healing").text for node in lab.nodes.values())


def test_a_halt_outlasts_another_edit_and_the_removal_of_the_failed_host():
    with Cluster(2, STATIC) as lab:
        spared, failed = lab["a"], lab["b"]
        lab.wait_well()
        pid = spared.pid(ENGINE)
        apply(failed, BAD_CHANGE)
        wait_until_failed(lab, failed)
        apply(spared, BAD_CHANGE)
        wait_until_halted(lab, spared)

        spared.configure(good_change(100))
        assert f"{ENGINE} on b did not come back" in " ".join(kvtierctl(spared, "apply", "--dry-run").split())
        spared.client.reload(restart_changed=True)
        assert_keeps_running(lab, spared, pid)

        failed.kill_host()
        apply(spared, {"cluster": {"peers": spared.read_settings()["cluster"]["peers"][:1]}})
        assert_keeps_running(lab, spared, pid)

        kvtierctl(spared, "restart", "--now", ENGINE)
        assert spared.pid(ENGINE) != pid
        assert spared.ask("with the old settings").text

        # The control: the change does end this engine too.
        assert spared.kvtierctl("restart", "--ignore-halt", ENGINE).returncode == 1
        wait_until_failed(lab, spared)


def test_a_bad_interpreter_costs_the_pool_one_unit(tmp_path):
    python = str(memcache_python_with(tmp_path / "python"))
    (site,) = (tmp_path / "python").glob("lib/python*/site-packages")
    (site / "broken_pool.py").write_text(BROKEN_POOL)
    (site / "broken_pool.pth").write_text("import broken_pool\n")
    with Cluster(3, STATIC) as lab:
        lab.wait_well()
        pids = {unit: lab["a"].pid(unit) for unit in ("meta-main", "pool-0")}
        holder_pid = lab["c"].pid("pool-0")
        apply(lab["b"], {"meta": {"python": python}})
        wait_until_failed(lab, lab["b"], "pool-0")
        for name in "ac":
            apply(lab[name], {"meta": {"python": python, "log_level": "warn"}})
            wait_until_halted(lab, lab[name])
        assert_keeps_running(lab, lab["c"], holder_pid, "pool-0")
        assert {unit: lab["a"].pid(unit) for unit in pids} == pids
        assert "pool-0 on b did not come back" in " ".join(lab["c"].status().problems)

        # The control is the holder on b, which the change keeps down.
        for node, unit in ((lab["c"], "pool-0"), (lab["a"], "meta-main")):
            crash_and_wait_until_ready(lab, node, unit)
            environment = psutil.Process(node.pid(unit)).environ()
            conf_path = environment.get("MMC_META_CONFIG_PATH") or environment["MMC_LOCAL_CONFIG_PATH"]
            assert "log_level = info" in Path(conf_path).read_text()


def test_the_advice_of_a_restart_that_gives_up_on_its_turn_waits_and_restarts_once(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HELD_START)
    with Cluster(2, STATIC, {"engine": {"ref": {"env": {"PYTHONPATH": str(tmp_path)}}}}) as lab:
        first, second = lab["a"], lab["b"]
        lab.wait_well()
        pid = second.pid(ENGINE)
        (tmp_path / "hold").touch()
        kvtierctl(first, "restart", ENGINE, "--wait", "0")
        wait_until(lambda: first.unit(ENGINE).state == "starting", 30, lab.told, 0.3)

        given_up = second.kvtierctl("restart", ENGINE, "--wait", "3")
        assert given_up.returncode == 1
        (advice,) = re.findall(r"kvtierctl (restart --wait \S+)", given_up.stderr)
        with ThreadPoolExecutor() as threads:
            waiting = threads.submit(kvtierctl, second, *advice.split())
            assert_keeps_running(lab, second, pid)
            assert not waiting.done()
            (tmp_path / "hold").unlink()
            assert "is ready" in waiting.result()
        wait_until_settled(lab)
        assert_stopped_in_turn(lab)
        stops = [event.unit for event in second.client.events() if event.kind == "stopping"]
        assert stops == [f"kvtier-{ENGINE}"]


def test_four_engines_heal_within_the_default_budgets(tmp_path, monkeypatch):
    install_careless_plugin(tmp_path, monkeypatch)
    engines = dict.fromkeys(("ref", "second", "third", "fourth"), CARELESS["engine"]["ref"])
    with RealNode({"engine": engines}) as node:
        wait_until(lambda: all(unit.state == "ready" for unit in node.status().units), 60, node.describe, 0.3)
        log_failed_load(node)
        wait_until(lambda: has_healed(node), 60, node.describe, 0.3)
        wait_until(lambda: not node.status().problems, 30, node.describe, 0.3)


@pytest.mark.parametrize("gateway", [{}, {"gateway": {"nodes": ["a"]}}], ids=["alone", "behind-a-gateway"])
def test_a_half_upgraded_cluster_rolls_a_good_change_and_halts_a_bad_one(tmp_path, gateway):
    with MixedCluster(tmp_path, gateway) as lab:
        for name, node in lab.nodes.items():
            node.configure({"engine": {"ref": {"host": lab.addresses[name]}}} if gateway else {})
        lab.run_release("a", PREVIOUS_RELEASE)
        lab.run_release("b", "checkout")
        lab.wait_well()

        for node in lab.nodes.values():
            apply(node, good_change(100))
        wait_until_settled(lab)
        assert_stopped_in_turn(lab)

        for first, second, allocator in (("a", "b", "jemalloc"), ("b", "a", "tcmalloc")):
            bad_change = {"engine": {"ref": {"env": {"PYTHONMALLOC": allocator}}}}
            pid = lab[second].pid(ENGINE)
            apply(lab[first], bad_change)
            wait_until_failed(lab, lab[first])
            apply(lab[second], bad_change)
            wait_until_halted(lab, lab[second])
            assert_keeps_running(lab, lab[second], pid)
            for name in (first, second):
                apply(lab[name], {"engine": {"ref": {"env": {"PYTHONMALLOC": None}}}})
            wait_until_settled(lab)
            assert lab[second].pid(ENGINE) == pid


def list_good_ids(node):
    return [entry["id"] for entry in json.loads(kvtierctl(node, "rollback", "--list", "--json"))["entries"]]


def test_a_downgrade_restarts_nothing_and_its_halt_and_history_outlast_the_next_upgrade(tmp_path):
    with MixedCluster(tmp_path) as lab:
        spared, failed = lab["a"], lab["b"]
        for name in "ab":
            lab.run_release(name, "checkout")
        lab.wait_well()
        wait_until(lambda: list_good_ids(spared), 30, lab.told, 1)
        pids = [unit.pid for unit in spared.status().units]
        pid = spared.pid(ENGINE)
        for name in "ab":
            lab.run_release(name, PREVIOUS_RELEASE)
        lab.wait_well()
        for node in (spared, failed):
            wait_until((node.directory / "state/good-settings.json").exists, 30, lab.told)
        apply(failed, BAD_CHANGE)
        wait_until_failed(lab, failed)
        apply(spared, BAD_CHANGE)
        wait_until_halted(lab, spared)

        for name in "ab":
            lab.run_release(name, "checkout")
        wait_until(lambda: spared.client.reload(restart_changed=True), 30, lab.told, 1)
        wait_until_halted(lab, spared)
        assert_keeps_running(lab, spared, pid)
        assert [unit.pid for unit in spared.status().units] == pids
        assert not [event for event in spared.client.events() if "damaged" in event.kind]
        for node in (failed, spared):
            kvtierctl(node, "rollback", "--to", "1", "--wait")
        assert spared.pid(ENGINE) == pid
