"""``kvtierctl trial`` with the real MemCache over the emulated driver."""

import contextlib
import json
import os
import signal
import subprocess
import sys

import psutil
import pytest

from kvtierd.emulator.build import ensure_driver
from kvtierd.emulator.memory import shm_dir_for
from kvtierd.settings import load_settings
from tests.support.driver_release import set_inner_version
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

in_make_check = pytest.mark.cluster
SDMA = {"pool": {"protocol": "device_sdma", "dram": "1GiB"}}


@pytest.fixture
def node():
    """A node whose daemon has never run. Afterwards nothing of a trial may be left."""
    with contextlib.closing(RealNode()) as node:
        files = set(node.directory.rglob("*"))
        yield node
        wait_until(lambda: not node.processes(), what=node.processes)
        # A killed trial cannot remove its locks, nor the node's directories that it has made.
        new = {path for path in node.directory.rglob("*") if path not in files and path.suffix != ".lock"}
        assert {path.parent for path in new} <= {node.directory}, new
        runtime = node.directory / load_settings(node.settings).paths.runtime
        assert not shm_dir_for(runtime / "trial/emulation").exists()


def run_trial(node, *options):
    done = node.kvtierctl("trial", "--json", *options)
    print(done.stdout, done.stderr)
    result = json.loads(done.stdout)
    assert done.returncode == (0 if result["passed"] else 1)
    return result


def collect_details(result):
    return {step["name"]: step["detail"] for step in result["steps"] if step["ok"]}


@contextlib.contextmanager
def running_trial(node):
    """Yields a trial whose holder has joined."""
    # A suite that a shell has started in the background inherits an ignored SIGINT, which the trial would keep.
    python = ["env", "--default-signal=INT", sys.executable]
    argv = [*python, "-m", "kvtierd.cli", "--settings", node.settings, "trial"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, start_new_session=True) as trial:
        assert any(line.startswith("ok    direct: pool-0") for line in trial.stdout)
        yield trial


def test_a_trial_removes_what_a_killed_one_has_left_and_passes_on_both_routes(node):
    with running_trial(node) as trial:
        for child in psutil.Process(trial.pid).children():
            with contextlib.suppress(psutil.NoSuchProcess):
                if "kvtierd.trial.watchdog" in child.cmdline():
                    child.kill()
        trial.kill()
    assert node.processes()

    result = run_trial(node, "--full")

    assert result["passed"]
    details = collect_details(result)
    assert "leftovers" in details
    assert (details["direct: pool-0"], details["endpoint: pool-0"]) == (
        "joined with 32 MiB",
        "joined with 64 MiB",
    )
    assert {"direct: engine-ref", "endpoint: engine-ref"} <= details.keys()


def test_ctrl_c_leaves_nothing_even_when_it_is_repeated(node):
    files = set(node.directory.rglob("*"))
    with running_trial(node) as trial:
        os.killpg(trial.pid, signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            trial.wait(0.3)
        os.killpg(trial.pid, signal.SIGINT)
        printed = trial.stdout.read()

    assert trial.returncode == 130
    assert "ok    clean-up" in printed
    assert set(node.directory.rglob("*")) == files


def test_a_trial_refuses_beside_a_live_node_with_and_without_its_daemon():
    with RealNode({"engine": {"ref": None}}) as node:
        pids = {unit.pid for unit in node.status().units}
        assert run_trial(node)["error"]["code"] == "trial.pool-due"
        node.stop_daemon(signal.SIGKILL)
        assert run_trial(node)["error"]["code"] == "trial.pool-runs"
        assert pids <= set(node.processes())


@in_make_check
def test_a_trial_runs_beside_a_stopped_node_and_gives_way_to_its_start():
    with RealNode({"engine": {"ref": None}}) as node:
        assert node.kvtierctl("stop", "--all").returncode == 0
        with running_trial(node) as trial:
            trial.send_signal(signal.SIGSTOP)
            second = node.kvtierctl("trial", "--json")
            started = node.kvtierctl("start", "--all", "--wait")
            trial.send_signal(signal.SIGCONT)
            printed = trial.stdout.read()

        assert json.loads(second.stdout)["error"]["code"] == "trial.busy"
        assert (started.returncode, trial.returncode) == (0, 1)
        assert "FAIL  host" in printed
        assert {(unit.state, unit.restarts) for unit in node.status().units} == {("ready", 1)}  # that start


@in_make_check
def test_the_watchdog_cleans_up_after_a_killed_trial(node):
    with running_trial(node) as trial:
        os.killpg(trial.pid, signal.SIGKILL)
    wait_until(lambda: not list(node.directory.glob("*/trial")))


@in_make_check
def test_engines_hold_the_pool_and_read_each_others_blocks_over_rdma(node):
    engines = {"ref": {"devices": [0, 1]}, "second": {"plugin": "refengine", "devices": [2]}}
    node.configure(
        {"pool": {"protocol": "device_rdma", "placement": "engine", "dram": "3GiB"}, "engine": engines}
    )

    result = run_trial(node)

    assert result["passed"]
    assert "2 ranks joined with 2 GiB" in collect_details(result)["endpoint: engine-ref"]


@in_make_check
def test_an_old_driver_is_named_by_memcaches_first_error(node, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    set_inner_version(ensure_driver(tmp_path / "kvtierd/emulator"), "V100R001C23SPC001B220")
    node.configure(SDMA)

    result = run_trial(node)

    assert result["error"]["code"] == "memcache.old-driver"
    (failed,) = (step for step in result["steps"] if not step["ok"])
    first, *later = (line for line in failed["output"] if " ERROR " in line)
    assert later
    assert result["error"]["message"].endswith(first.strip()[-40:])


@in_make_check
def test_a_failed_copy_fails_the_trial(node, tmp_path):
    fault = tmp_path / "fault"
    node.configure(SDMA, {"engine": {"ref": {"env": {"KVTIERD_EMULATOR_COPY_FAULT": fault}}}})
    assert run_trial(node)["passed"]

    fault.touch()
    assert "could not be written" in run_trial(node)["error"]["why"]
