import json
import os
import subprocess
import sys

import psutil

from kvtierd.base.processes import read_stat
from kvtierd.units import procfs
from kvtierd.units.ownership.owned_pids import pids_under_shims
from tests.support.stand_in_docker import StandInDocker
from tests.support.waiting import wait_until


def record(directory, pid, **changes):
    directory.mkdir(parents=True)
    fields = {
        "unit_id": "u", "instance": "i", "pid": pid, "start_ticks": read_stat(pid).start_ticks,
        "boot_id": procfs.boot_id(), "exit": None, **changes,
    }  # fmt: skip
    (directory / "record.json").write_text(json.dumps(fields))


def test_running_units_and_their_children_are_ours(tmp_path):
    code = "import subprocess, sys; p = subprocess.Popen(['sleep', '30']); print(p.pid, flush=True); p.wait()"
    parent = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    child = int(parent.stdout.readline())
    try:
        record(tmp_path / "u", parent.pid)
        assert pids_under_shims(tmp_path) == {parent.pid, child}
    finally:
        os.kill(child, 9)
        parent.wait()
        parent.stdout.close()


def test_the_processes_of_a_unit_s_container_are_ours_too(tmp_path):
    docker = StandInDocker(tmp_path)
    wrapper = ["kvtierd.engines.docker_run", "--name", "n", "--docker", docker.path]
    waits = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with (
        subprocess.Popen(waits, stdin=subprocess.PIPE) as inside,
        subprocess.Popen([*waits, *wrapper], stdin=subprocess.PIPE) as client,
    ):
        # Popen returns during the exec, when the kernel may still show an empty command line.
        wait_until(psutil.Process(client.pid).cmdline)
        docker.container("n", inside.pid)
        record(tmp_path / "units" / "u", client.pid)
        assert pids_under_shims(tmp_path / "units") == {client.pid, inside.pid}


def test_a_reused_number_another_boot_and_an_ended_run_are_not_ours(tmp_path):
    record(tmp_path / "reused", os.getpid(), start_ticks=1)
    record(tmp_path / "boot", os.getpid(), boot_id="another")
    record(tmp_path / "ended", os.getpid(), exit={"code": 0, "signal": None})
    (tmp_path / "torn").mkdir()
    (tmp_path / "torn" / "record.json").write_text('{"unit_id"')
    assert pids_under_shims(tmp_path) == frozenset()
    assert pids_under_shims(tmp_path / "missing") == frozenset()
