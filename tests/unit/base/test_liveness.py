"""Nothing takes a zombie for a process that runs."""

import os
import socket
import subprocess
import sys

import pytest

from kvtierd.base.liveness import is_running
from kvtierd.base.processes import read_stat
from kvtierd.endpoint.connect.process_lookup import identify_process, is_alive
from kvtierd.host.network import PortOwner, filter_still_listening
from kvtierd.host.npu.card_owners import has_ended
from kvtierd.host.view import HostView
from tests.support.waiting import wait_until


@pytest.mark.parametrize("asker", ["liveness", "endpoint", "cards", "ports"])
def test_a_process_has_ended_before_it_is_reaped(asker):
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child,
        socket.create_server(("127.0.0.1", 0)) as server,
    ):
        identity = identify_process(child.pid)
        owner = PortOwner(port=server.getsockname()[1], address="127.0.0.1", pid=child.pid)
        lives = {
            "liveness": lambda: is_running(child.pid),
            "endpoint": lambda: is_alive(identity),
            "cards": lambda: not has_ended(HostView(), child.pid),
            "ports": lambda: filter_still_listening([owner]),
        }[asker]
        assert lives()
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert read_stat(child.pid).state == "Z"
        assert not lives()
    assert not lives()


def test_a_process_runs_as_long_as_any_of_its_threads():
    code = (
        "import ctypes, threading; threading.Thread(target=input).start(); ctypes.CDLL(None).pthread_exit(0)"
    )
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE) as child:
        wait_until(lambda: read_stat(child.pid).state == "Z")
        assert is_running(child.pid)
        child.kill()
