"""Who may command a real daemon: operators, and no process of a unit, whatever its user and group."""

import json
import os
import pwd
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.nodes import RealNode
from tests.support.real_tier import install_plugin
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]
Ask = Callable[..., str]

# Asks for the status and prints how that was answered; as another user and group, when they are named.
CALL = """
import os, sys
from kvtierd.control.client import ControlClient
from kvtierd.errors import KvtierError

client = ControlClient(sys.argv[1])
if identity := [int(number) for number in sys.argv[2:]]:
    os.setgroups([])
    os.setgid(identity[1])
    os.setuid(identity[0])
try:
    client.status()
    print("served")
except KvtierError as error:
    print(error.stable_code)
"""

# An engine that runs the commands which it finds in a directory.
PLUGIN = """
import os

from kvtierd_refengine.plugin import RefengineDriver

from kvtierd.hookspecs import hookimpl

PROGRAM = '''
import json, pathlib, subprocess, sys, time
while True:
    for wish in pathlib.Path(sys.argv[1]).glob("*.json"):
        done = subprocess.run(json.loads(wish.read_text()), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        wish.with_suffix(".part").write_text(f"{done.returncode} {done.stdout}")
        wish.unlink()
        wish.with_suffix(".part").rename(wish.with_suffix(".done"))
    time.sleep(0.05)
'''


class Obedient(RefengineDriver):
    name = "obedient"

    def launch(self, context):
        argv = (context.python, "-c", PROGRAM, os.environ["WISHES"])
        return super().launch(context).model_copy(update={"argv": argv, "clients": 0})


@hookimpl
def kvtierd_engine_drivers():
    return [Obedient()]
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealNode]:
    plugins, wishes = tmp_path_factory.mktemp("plugins"), tmp_path_factory.mktemp("wishes")
    install_plugin(plugins, "obedient", PLUGIN)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(plugins))
        patch.setenv("WISHES", str(wishes))
        made = RealNode({"engine": {"ref": {"plugin": "obedient"}}}, wait=False)
        made.directory.chmod(0o755)  # another user has to reach the socket in it
        with made:
            yield made


def outside(*command: str) -> tuple[int, str]:
    """What a command of an operator ends with and prints."""
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=30)
    return done.returncode, done.stdout.strip()


def inside(*command: str) -> tuple[int, str]:
    """The same, run by the engine."""
    wish = Path(os.environ["WISHES"]) / f"{time.monotonic_ns()}.json"
    wish.with_suffix(".new").write_text(json.dumps(command))
    wish.with_suffix(".new").rename(wish)
    wait_until(wish.with_suffix(".done").exists, 60, "the engine answers")
    code, _, output = wish.with_suffix(".done").read_text().partition(" ")
    return int(code), output.strip()


def call(node: RealNode, *identity: int) -> tuple[str, ...]:
    socket = node.directory / "run" / "kvtierd.sock"
    return (sys.executable, "-c", CALL, str(socket), *map(str, identity))


def test_an_operator_is_served_and_a_process_of_a_unit_is_refused(node: RealNode) -> None:
    assert inside(*call(node)) == (0, "control.refused")
    assert outside(*call(node)) == (0, "served")


def test_a_process_that_a_unit_has_left_behind_is_refused(node: RealNode) -> None:
    orphan = ("setsid", "--fork", *call(node))
    assert inside(*orphan) == (0, "control.refused")
    assert outside(*orphan) == (0, "served")


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root: another user must be in the socket's group")
def test_the_group_that_may_use_the_socket_does_not_help_a_unit(node: RealNode) -> None:
    assert inside(*call(node)) == (0, "control.refused")  # so the daemon listens
    group = (node.directory / "run" / "kvtierd.sock").stat().st_gid
    another = (pwd.getpwnam("nobody").pw_uid, group)
    assert inside(*call(node, *another)) == (0, "control.refused")
    assert outside(*call(node, *another)) == (0, "served")


def test_kvtierctl_says_in_a_unit_what_happened_why_and_what_to_do(node: RealNode) -> None:
    verb = (sys.executable, "-m", "kvtierd.cli", "--settings", str(node.settings))
    for words in (("stop", "--all"), ("events", "--follow")):
        code, said = inside(*verb, *words)
        assert code == 1
        assert "takes no commands from a process of one of its units" in said
        assert "why: " in said
        assert "do: " in said
    assert json.loads(inside(*verb, "status", "--json")[1])["error"]["code"] == "control.refused"
