"""The shim's SIGKILL to the process group, which does not wait for a search of /proc."""

import signal
import socket
import subprocess

import pytest

from kvtierd.units.shim.keeper import Shim


@pytest.mark.parametrize(
    ("parent", "reaped", "ended_by"),
    [(True, False, signal.SIGKILL), (True, True, signal.SIGTERM), (False, False, signal.SIGTERM)],
)
def test_the_group_is_killed_only_while_its_id_cannot_be_another_process(tmp_path, parent, reaped, ended_by):
    options = {"parent": parent, "lock": -1, "fifo": -1, "listener": socket.socket(socket.AF_UNIX).detach()}
    options |= {"log": str(tmp_path / "log"), "log_max_bytes": 1024, "log_keep": 1}
    with subprocess.Popen(["sleep", "30"], start_new_session=True) as unit:
        keeper = Shim({"pid": unit.pid, "exit": None}, options)
        with keeper.listener, keeper.selector:
            keeper.main_exit = {} if reaped else None
            keeper.begin_killing(0.0, grace=0.0)
        unit.terminate()
        assert unit.wait() == -ended_by
