"""What can be told of the running units' releases. tests/cluster/test_mixed_releases_real.py has a real endpoint."""

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest

from kvtierd import __version__
from kvtierd.daemon import unit_releases
from kvtierd.daemon.unit_releases import BEFORE_0_7, find_unit_releases
from kvtierd.units.reconcile.started_specs import StartedSpecs
from tests.compat.stored_sample import open_sample
from tests.support.node_lab import unit_spec

ENDPOINT, ENGINE, GATEWAY = "kvtier-endpoint-main", "kvtier-engine-ref", "kvtier-gateway-main"
LAUNCHER = """import os, socket, sys
if "named" in sys.argv:
    with open("/proc/self/comm", "w") as name:
        name.write("kvtier-gateway")
if "listens" in sys.argv:
    control = socket.socket(socket.AF_UNIX)
    control.bind(f"\\0kvtierd-restart-{os.getpid()}")
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture
def directory():
    with tempfile.TemporaryDirectory() as short_path:
        yield Path(short_path)


@pytest.mark.parametrize(
    ("answer", "found"),
    [
        (b'{"ok": true, "result": {"version": "0.6.0"}}\n', {ENDPOINT: "0.6.0"}),
        (b'{"ok": true, "result": {}}\n', {ENDPOINT: BEFORE_0_7}),
        (b'{"ok": false, "error": {}}\n', {}),
        (b'{"ok": true, "res', {}),
    ],
)
def test_an_endpoint_is_asked(directory, answer, found):
    def serve():
        with server.accept()[0] as client:
            client.recv(1024)
            client.sendall(answer)

    with socket.create_server(str(directory / "endpoint.sock"), family=socket.AF_UNIX) as server:
        threading.Thread(target=serve, daemon=True).start()
        assert find_unit_releases({ENDPOINT: 1}, directory, directory) == found


def test_a_frozen_endpoint_is_not_judged(directory, monkeypatch):
    monkeypatch.setattr(unit_releases, "ENDPOINT_SECONDS", 0.01)
    with socket.create_server(str(directory / "endpoint.sock"), family=socket.AF_UNIX):
        assert find_unit_releases({ENDPOINT: 1}, directory, directory) == {}


@pytest.mark.parametrize(
    ("script", "steps", "found"),
    [
        ("run_smg.py", ["listens"], {GATEWAY: BEFORE_0_7}),
        ("run_smg.py", ["named", "listens"], {}),
        ("run_smg.py", [], {}),
        ("own_gateway.py", ["listens"], {}),
    ],
)
def test_a_launcher_that_has_started_is_told_by_its_name(directory, script, steps, found):
    (directory / script).write_text(LAUNCHER)
    argv = [sys.executable, "-IS", directory / script, *steps]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as launcher:
        launcher.stdout.readline()
        assert find_unit_releases({GATEWAY: launcher.pid}, directory, directory) == found


@pytest.mark.parametrize(
    ("identity", "weights", "found"),
    [
        ({"in_keys": "x"}, ["/m"], {ENGINE: BEFORE_0_7}),
        ({"in_keys": "x", "version": 2}, ["/m"], {ENGINE: BEFORE_0_7}),
        ({"in_keys": "x", "version": 3}, ["/m"], {}),
        ({"in_keys": "x", "version": 2}, [], {}),
    ],
)
def test_an_engine_is_told_by_its_keys(directory, identity, weights, found):
    (directory / "identities.json").write_text(json.dumps({"started": {ENGINE: ["digest", identity]}}))
    (directory / f"started-{ENGINE}.json").write_text(json.dumps({"kv_keys": {"weights": weights}}))
    assert find_unit_releases({ENGINE: os.getpid()}, directory, directory) == found
    assert find_unit_releases({}, directory, directory) == {}


@pytest.mark.parametrize(("open_runs", "found"), [({ENGINE: "a run"}, {ENGINE: BEFORE_0_7}), ({}, {})])
def test_an_engine_is_told_by_the_port_that_was_left_open_for_it(directory, open_runs, found):
    (directory / "closed-ports.json").write_text(json.dumps({"open_runs": open_runs}))
    assert find_unit_releases({ENGINE: os.getpid()}, directory, directory) == found


@pytest.mark.parametrize(
    ("sample", "found"),
    [("d7d3cdf/node", {ENGINE: BEFORE_0_7}), ("19439cf/node", {ENGINE: BEFORE_0_7}), ("f36681c/gateway", {})],
)
def test_the_plan_of_an_old_daemon_tells_of_all_units(tmp_path, sample, found):
    node = open_sample(sample, tmp_path)
    assert find_unit_releases({ENGINE: os.getpid()}, node / "run", node / "state") == found


def test_a_recorded_release_goes_before_what_an_old_daemon_has_left(tmp_path):
    node = open_sample("19439cf/gateway", tmp_path)
    StartedSpecs(node / "run", pytest.fail).save_start(unit_spec(ENGINE))
    assert find_unit_releases({ENGINE: os.getpid()}, node / "run", node / "state") == {ENGINE: __version__}
