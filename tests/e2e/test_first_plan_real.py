"""Verbs that follow ``systemctl start kvtierd`` at once, as in a script: the daemon answers before it has planned."""

import contextlib
import json

import pytest

from kvtierd.cli import main
from kvtierd.errors import KvtierError
from tests.support.demo_node import kvtierctl, told, units
from tests.support.interpreters import MEMCACHE_PYTHON
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]

# An interpreter whose first answer takes some seconds, as npu-smi's does on a real host.
SLOW_PYTHON = """#!/bin/sh
mkdir "$0.asked" 2>/dev/null && sleep 4
exec {python} "$@"
"""


def is_planning(node):
    with contextlib.suppress(KvtierError):
        return node.status().planning
    return False


@pytest.fixture
def planning_node(tmp_path):
    python = tmp_path / "python"
    python.write_text(SLOW_PYTHON.format(python=MEMCACHE_PYTHON))
    python.chmod(0o755)
    with RealNode({"meta": {"python": python}}, wait=False) as node:
        wait_until(lambda: is_planning(node))
        yield node


@pytest.mark.parametrize(
    ("words", "state"),
    [(["apply", "--wait"], "ready"), (["start", "--all"], "ready"), (["stop", "--all"], "stopped")],
    ids=["apply", "start", "stop"],
)
def test_a_verb_acts_on_the_units_that_are_still_being_planned(planning_node, words, state):
    kvtierctl(planning_node, *words)
    assert [unit.state for unit in units(planning_node).values()] == [state] * 4


def test_a_verb_that_may_not_wait_says_that_there_are_no_units_yet(planning_node, capsys):
    # In this process: the plan waits only 5 s for an interpreter, and on a busy host a new one may take as long to start.
    with pytest.raises(SystemExit) as ended:
        main(["--settings", str(planning_node.settings), "stop", "--all", "--wait", "0", "--json"])
    assert ended.value.code == 1
    assert json.loads(capsys.readouterr().out)["error"]["code"] == "plan.none"
    assert json.loads(kvtierctl(planning_node, "stop", "ref", "--json"))["state"] == "stopped"


def test_without_a_plan_nothing_starts_and_there_is_nothing_to_stop():
    with RealNode({"meta": {"python": "/nowhere/python"}}, wait=False) as node:
        wait_until(lambda: told(node))
        error = json.loads(kvtierctl(node, "start", "--all", "--json", code=1))["error"]
        assert error["code"] == "plan.none"
        assert "/nowhere/python" in error["why"]
        assert json.loads(kvtierctl(node, "stop", "--all", "--json")) == []
