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

from kvtierd.daemon import unit_releases
from kvtierd.daemon.unit_releases import find_unit_releases

ENDPOINT, ENGINE, GATEWAY = "kvtier-endpoint-main", "kvtier-engine-ref", "kvtier-gateway-main"
LAUNCHER = """import os, socket, sys
sockets = [socket.socket(socket.AF_UNIX) for _ in sys.argv[1:]]
for each, purpose in zip(sockets, sys.argv[1:]):
    each.bind(f"\\0kvtierd-{purpose}-{os.getpid()}")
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
        (b'{"ok": true, "result": {"version": "0.5.0"}}\n', {ENDPOINT: "0.5.0"}),
        (b'{"ok": true, "result": {}}\n', {ENDPOINT: "0.4.0 or older"}),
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
    ("script", "purposes", "found"),
    [
        ("run_smg.py", ["restart"], {GATEWAY: "0.3.0"}),
        ("run_smg.py", ["placeholders", "restart"], {}),
        ("run_smg.py", [], {}),
        ("own_gateway.py", ["restart"], {}),
    ],
)
def test_a_launcher_is_told_by_its_sockets(directory, script, purposes, found):
    (directory / script).write_text(LAUNCHER)
    argv = [sys.executable, "-IS", directory / script, *purposes]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as launcher:
        launcher.stdout.readline()
        assert find_unit_releases({GATEWAY: launcher.pid}, directory, directory) == found


@pytest.mark.parametrize(
    ("identity", "weights", "found"),
    [
        ({"in_keys": "x"}, ["/m"], {ENGINE: "0.3.0"}),
        ({"in_keys": "x", "version": 1}, ["/m"], {ENGINE: "0.3.0"}),
        ({"in_keys": "x", "version": 2}, ["/m"], {}),
        ({"in_keys": "x", "version": 1}, [], {}),
    ],
)
def test_an_engine_is_told_by_its_keys(directory, identity, weights, found):
    (directory / "identities.json").write_text(json.dumps({"started": {ENGINE: ["digest", identity]}}))
    (directory / f"started-{ENGINE}.json").write_text(json.dumps({"kv_keys": {"weights": weights}}))
    assert find_unit_releases({ENGINE: os.getpid()}, directory, directory) == found
    assert find_unit_releases({}, directory, directory) == {}
