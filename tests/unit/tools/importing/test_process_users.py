"""An imported engine keeps the user that its process runs as."""

import os
import pwd
import subprocess

import pytest

from kvtierd.doctor.processes import Process
from kvtierd.host.view import HostView
from kvtierd.plugins import load_plugins
from kvtierd.tools.importing.engine import build_engine_table
from kvtierd.tools.importing.processes import find_running_engines
from tests.unit.tools.importing.second_user import acting_as

IS_ROOT = os.geteuid() == 0


def imported_table(uid, gid):
    """Imports a real process of this user, which is given out as a vLLM."""
    argv = ["/bin/sh", "-c", "echo started; read line"]
    with subprocess.Popen(
        argv, user=uid, group=gid, cwd="/", env={"A": "1"}, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        processes = {child.pid: Process(child.pid, os.getpid(), "vllm", ("vllm", "serve", "/model"), {})}
        with acting_as(uid, gid):
            (engine,), _ = find_running_engines(
                processes, lambda argv: "vllm" in argv, HostView(), frozenset()
            )
        return build_engine_table(engine, load_plugins().bounded, (), "/secrets").table


def test_an_engine_of_an_ordinary_user_does_not_become_one_of_root():
    uid = pwd.getpwnam("nobody").pw_uid if IS_ROOT else os.getuid()
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:  # a container may run as a bare number
        name = str(uid)
    assert imported_table(uid, os.getgid()).get("user") == name


@pytest.mark.skipif(not IS_ROOT, reason="only root can start a process of root")
def test_an_engine_of_root_names_no_user():
    assert "user" not in imported_table(0, os.getgid())
