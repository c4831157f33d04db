"""Who has made a connection, with real processes at the other end."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kvtierd.control import callers
from kvtierd.control.callers import is_operator
from tests.support.other_user import system_python

CONNECT = "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1]); print(flush=True); input()"


@pytest.fixture
def listener(tmp_path):
    with socket.socket(socket.AF_UNIX) as made:
        made.bind(str(tmp_path / "s"))
        made.listen()
        yield made


@pytest.fixture
def caller(listener):
    """A process that has connected, and our end."""
    command = [sys.executable, "-c", CONNECT, listener.getsockname()]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        link, _ = listener.accept()
        with link:
            yield process, link
        process.kill()


@pytest.mark.parametrize("option", [callers.SO_PEERPIDFD, 9999], ids=["pidfd", "older kernel"])
async def test_a_connection_whose_maker_has_ended_is_nobody_s(caller, tmp_path, monkeypatch, option):
    """Its process id can be another's, and the connection a process's that was given it."""
    monkeypatch.setattr(callers, "SO_PEERPIDFD", option)
    process, link = caller
    assert await is_operator(link, tmp_path)
    process.kill()
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # a zombie
    assert not await is_operator(link, tmp_path)
    process.wait()
    assert not await is_operator(link, tmp_path)


async def test_a_service_of_ours_is_known_by_its_control_group(caller, tmp_path, monkeypatch):
    process, link = caller
    read = Path.read_text
    groups = "1:name=systemd:/a\n0::/kvtierd.slice/{}/inner\n"

    def shown(path):
        return groups.format(name) if path == Path(f"/proc/{process.pid}/cgroup") else read(path)

    monkeypatch.setattr(Path, "read_text", shown)
    for name, expected in (("kvtier-engine-a.service", False), ("kvtierd.service", True)):
        assert await is_operator(link, tmp_path) is expected, name


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root: a program has to run as another user")
async def test_what_the_daemon_runs_as_another_user_is_no_operator(listener, tmp_path):
    tmp_path.chmod(0o777)
    for parent in tmp_path.parents:
        if str(parent).startswith("/tmp/"):
            parent.chmod(0o755)
    Path(listener.getsockname()).chmod(0o777)
    for user, expected in (("nobody", False), ("root", True)):
        command = [system_python(), "-c", CONNECT, listener.getsockname()]
        with subprocess.Popen(command, user=user, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            process.stdout.readline()
            link, _ = listener.accept()
            with link:
                assert await is_operator(link, tmp_path) is expected, user
            process.kill()
