"""The daemon's verdict on a real node with two models: what it ignores, what it calls untried, and its own restart."""

import contextlib
import json
import signal
import subprocess
import sys
import threading

import pytest

from kvtierd.errors import KvtierError
from kvtierd.tools.load.stream import complete
from tests.support.demo_node import kvtierctl
from tests.support.gateway_lab import TINY
from tests.support.mentions import Mentions
from tests.support.nodes import RealNode

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

# As sitecustomize.py, it holds the engine's start while a file is there.
HELD_START = """import pathlib, sys, time
while "--port" in sys.orig_argv and pathlib.Path(__file__).with_name("hold").exists():
    time.sleep(0.1)
"""
LENIENT = ("--warmup", "0", "--min-requests", "2", "--max-ttft-ratio", "1000", "--max-hit-rate-drop", "1")


@pytest.fixture(scope="module")
def node():
    engines = {"ref": TINY, "other": {"plugin": "refengine", "model": "other", **TINY}}
    with RealNode({"pool": None, "engine": engines}) as running:
        yield running


@contextlib.contextmanager
def clients_of_ref(node):
    has_ended = threading.Event()
    port = node.port_of("ref")

    def send():
        while not has_ended.wait(0.1):
            with contextlib.suppress(KvtierError):
                complete("127.0.0.1", port, model="refengine", prompt="one prefix " * 30, max_tokens=1)

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def apply_and_wait(node, *options, at_progress, then):
    """Calls ``then`` once the command has shown this progress. Returns the exit code and the output."""
    argv = [
        sys.executable,
        "-m",
        "kvtierd.cli",
        "--settings",
        str(node.settings),
        "apply",
        "--wait",
        *options,
    ]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as command:
        assert any(at_progress in line for line in command.stderr), command.stdout.read()
        then()
        output = command.stderr.read() + command.stdout.read()
    print(output)
    return command.returncode, output


def test_a_restart_of_another_models_engine_is_not_held_against_the_change(node):
    node.configure({"engine": {"ref": {"args": {"max-queue": 100}}}})
    with clients_of_ref(node):
        code, output = apply_and_wait(
            node,
            *("--window", "4", *LENIENT),
            at_progress="measuring window 1",
            then=lambda: node.client.control_unit("other", "ACTION_RESTART", now=True),
        )
    assert (code, output) == (0, Mentions("ttft_p50_seconds", "verdict: good"))


def test_the_wait_outlasts_a_crash_of_the_daemon(node, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HELD_START)
    (hold := tmp_path / "hold").touch()
    changed = {"env": {"PYTHONPATH": str(tmp_path)}}
    node.configure({"engine": {"ref": changed, "other": changed}})
    pids = {name: node.pid(f"engine-{name}") for name in ("ref", "other")}

    def replace_daemon():
        node.stop_daemon(signal.SIGKILL)
        node.start_daemon()
        hold.unlink()

    code, output = apply_and_wait(node, "--window", "0", at_progress="is starting", then=replace_daemon)

    assert (code, output) == (0, Mentions("waiting for it to restart", "verdict: ready"))
    assert all(node.pid(f"engine-{name}") not in {0, pid} for name, pid in pids.items())


def test_a_change_of_stopped_units_is_unproven_also_the_second_time(node):
    kvtierctl(node, "stop", "--all")
    node.configure({"engine": {"ref": {"args": {"max-queue": 50}}}})
    for _ in range(2):
        report = json.loads(
            kvtierctl(node, "apply", "--wait", "--rollback", "--window", "0", "--json", code=1)
        )
        assert (report["verdict"], report["why"]) == ("unproven", Mentions("engine-ref is stopped"))
