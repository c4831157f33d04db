"""A real daemon on a node without [pool], with the plugin that `kvtierctl plugin new` writes and the reference engine."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.nodes import RealNode
from tests.support.real_tier import install_plugin

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


def kvtierctl(*words, codes=(0,)):
    command = [Path(sys.executable).with_name("kvtierctl"), *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode in codes, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def node(tmp_path, monkeypatch):
    kvtierctl("plugin", "new", "my-engine", "--dest", tmp_path / "new")
    source = tmp_path / "new" / "src"
    install_plugin(source, "my-engine", "from kvtierd_my_engine.plugin import kvtierd_engine_drivers")
    monkeypatch.setenv("PYTHONPATH", str(source))
    engine = {"plugin": "my-engine", "env": {"PYTHONPATH": source}}
    with RealNode({"pool": None, "engine": {"mine": engine}}) as node:
        yield node


def test_engines_run_on_a_node_without_a_pool(node):
    settings = ("--settings", node.settings)
    kvtierctl(*settings, "plan")
    before = node.status()
    assert [unit.name for unit in before.units] == ["mine", "ref"]
    assert "L3" not in [tier.name for tier in before.tiers]
    kvtierctl(*settings, "verify", "mine")
    report = json.loads(kvtierctl(*settings, "doctor", "--json", codes=(0, 1)))  # the host may have faults
    checks = [c for c in report["checks"] if c["group"] in {"settings", "memcache"}]
    assert checks
    assert [c for c in checks if c["severity"] == "fail"] == []
    kvtierctl(*settings, "restart", "mine")
    kvtierctl(*settings, "status")
    assert [a.pid == b.pid for a, b in zip(before.units, node.status().units, strict=True)] == [False, True]
