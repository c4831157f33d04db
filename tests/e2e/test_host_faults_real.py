"""One host in trouble: a taken port, missing tools, a full disk, an interrupted demo, a kill under load."""

import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil
import pytest

from kvtierd.emulator.memory import shm_dir_for
from kvtierd.errors import KvtierError
from tests.support.demo_node import told, units, was_started_with
from tests.support.nodes import RealNode
from tests.support.real_tier import RealTier
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


def test_a_taken_port_is_named_with_its_owner():
    taken = socket.socket()
    taken.bind(("127.0.0.1", 0))
    taken.listen()
    port = taken.getsockname()[1]
    with taken, RealNode({"meta": {"metrics_port": port}}, wait=False) as node:
        problems = wait_until(lambda: told(node))
        assert f"port {port}" in problems[0]
        assert f"(pid {os.getpid()})" in problems[0]


def test_a_missing_wheel_is_said_and_nothing_hangs(tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(tmp_path / "bare")], check=True)
    python = tmp_path / "bare" / "bin" / "python"
    with RealNode({"meta": {"python": python}}, wait=False) as node:
        problems = wait_until(lambda: told(node))
        assert "MemCache was not found" in problems[0]
        assert str(python) in problems[0]


@pytest.fixture
def short_directory():
    """A temporary directory with a short path: sockets are made below it."""
    with tempfile.TemporaryDirectory(prefix="kvt-") as directory:
        yield Path(directory)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_demo_leaves_nothing_behind(short_directory, number):
    tmp_path = short_directory
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    demo = subprocess.Popen(
        [sys.executable, "-m", "kvtierd.cli", "demo"], env=environment,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True,
    )  # fmt: skip
    directory = wait_until(lambda: next(tmp_path.glob("kvtierd-demo-*"), None))
    shm = shm_dir_for(directory / "run" / "emulation")
    wait_until(lambda: any(shm.glob("memfabric*")), what="the pool has its file")
    os.killpg(demo.pid, number)

    def has_ended_after_another_signal():  # an impatient operator
        time.sleep(0.1)
        os.killpg(demo.pid, number)
        return demo.poll() is not None

    wait_until(has_ended_after_another_signal, idle_seconds=60)
    _, errors = demo.communicate(timeout=60)
    assert demo.returncode == 130
    assert "Traceback" not in errors
    assert list(tmp_path.iterdir()) == []
    assert not shm.exists()
    assert not [p for p in psutil.process_iter() if was_started_with(p, str(directory))]


def test_the_demo_takes_a_few_lines_and_ends_with_its_result_and_the_next_step():
    argv = [sys.executable, "-m", "kvtierd.cli", "demo", "--no-compare", "--prompts", "1", "--length", "600"]
    done = subprocess.run(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=150)
    lines = [line for line in done.stdout.splitlines() if not line.startswith("[")]  # signs of life
    assert done.returncode == 0, done.stdout
    assert [line.split()[1] for line in lines[:4]] == ["Starting", "Sending", "Restarting", "Killing"]
    *report, blank, next_step = lines
    assert len(report) <= 14
    assert report[-2].startswith("Result: after the restart 96.0%")  # nine whole blocks of 64 tokens
    assert (blank, next_step.split()[0]) == ("", "Next:")


@pytest.mark.cluster
def test_a_demo_whose_reader_goes_away_leaves_nothing_behind(short_directory):
    """``kvtierctl demo 2>&1 | head -3``."""
    environment = {**os.environ, "TMPDIR": str(short_directory)}
    demo = subprocess.Popen(
        [sys.executable, "-m", "kvtierd.cli", "demo"], env=environment,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    for _ in range(3):
        assert demo.stdout.readline()
    directory = next(short_directory.glob("kvtierd-demo-*"))
    demo.stdout.close()
    demo.wait(60)
    assert list(short_directory.iterdir()) == []
    assert not shm_dir_for(directory / "run" / "emulation").exists()
    assert not [p for p in psutil.process_iter() if was_started_with(p, str(directory))]


def test_a_full_disk_in_the_state_directory(tmp_path):
    if os.geteuid() != 0:
        pytest.skip("needs root: mounts a tiny file system")
    state = tmp_path / "state"
    state.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=512k", "tmpfs", str(state)], check=True)
    try:
        with RealNode({"paths": {"state": state}}, wait=False) as node:
            wait_until(lambda: node.status().units or node.status().problems)
            with (
                (state / "filler").open("wb", buffering=0) as filler,
                pytest.raises(OSError, match="No space"),
            ):
                while True:
                    filler.write(b"x" * 512)
            node.configure({"pool": {"dram": "96MiB"}})
            with pytest.raises(KvtierError, match="no space") as raised:
                node.client.reload(restart_changed=False)
            assert raised.value.stable_code == "state.full"
            assert any("no space" in p for p in node.status().problems)
            (state / "filler").unlink()
            node.client.reload(restart_changed=False)
            wait_until(lambda: not any("no space" in p for p in node.status().problems))
    finally:
        subprocess.run(["umount", "-l", str(state)], check=True)


def test_a_missing_compiler_is_said(tmp_path, monkeypatch):
    monkeypatch.setenv("CC", "/nowhere/cc")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    with RealNode(wait=False) as node:
        problems = wait_until(lambda: told(node))
        assert "no C compiler" in problems[0]
        assert "/nowhere/cc" in problems[0]


def test_a_demo_without_a_compiler_ends_at_once_and_says_what_to_install(tmp_path):
    environment = {**os.environ, "CC": "/nowhere/cc", "XDG_CACHE_HOME": str(tmp_path / "cache")}
    done = subprocess.run(
        [sys.executable, "-m", "kvtierd.cli", "demo"],
        env=environment, capture_output=True, text=True, timeout=50, check=False,
    )  # fmt: skip
    assert done.returncode == 1
    assert "no C compiler" in done.stderr
    assert "/nowhere/cc" in done.stderr
    assert "install gcc" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize("purge", [True, False])
def test_every_value_read_after_a_kill_under_load_is_right(purge, driver):
    """Fills the pool beyond its thresholds, kills -9 under load, checks every value read afterwards."""
    with RealNode({"pool": {"purge_on_unclean": purge}}) as node:
        tier = RealTier(node.directory / "run" / "emulation", driver)
        tier.join(node)
        try:
            client = tier.client()
            client.call("start_load", prefix="x", size=512 * 1024, threads=2)
            time.sleep(4)  # 64 MiB are full, and keys are evicted
            meta = units(node)["meta-main"].pid
            before = client.call("written_so_far")
            os.kill(meta, signal.SIGKILL)
            wait_until(
                lambda: (
                    units(node)["meta-main"].pid not in {0, meta} and node.status().tier_state == "joinable"
                )
            )
            time.sleep(2)
            load = client.call("stop_load")
            assert load["stuck"] == 0
            if purge:
                assert load.get("gets_wrong", 0) == 0, "a value came back wrong"
            assert load["longest_seconds"] < 2.5
            written = load["written"]
            found = sum(client.call("exist_many", keys=before))
            events = [e.kind for e in node.client.events()]
            assert ("tier.purged" in events) == purge
            if purge:
                results = client.call("get_many", keys=written[-50:], size=512 * 1024)
                assert "wrong" not in results
                assert found == 0, "keys from before the kill survived the purge"
        finally:
            for unit in reversed(tier.units):
                unit.kill()
