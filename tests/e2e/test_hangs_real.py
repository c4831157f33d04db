"""A real daemon, and a reference engine whose compute thread deadlocks behind a green /health."""

import os
import urllib.request

import pytest
from kvtierd_refengine.plugin import RefengineDriver

from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real, pytest.mark.timeout(300)]

FAULT = """
import os, sys, threading
if sys.orig_argv[3:5] == ["-m", "kvtierd_refengine.server"]:
    from kvtierd_refengine.core import EngineCore
    step = EngineCore._step
    def deadlocking_step(self, sequence):
        if os.path.exists(os.environ["TRIGGER"]):
            os.unlink(os.environ["TRIGGER"])
            threading.Event().wait()
        return step(self, sequence)
    EngineCore._step = deadlocking_step
"""


@pytest.fixture
def node(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(FAULT)
    engine = {
        "idle_probe": "0.5s",
        "args": {"preset": "tiny", "drain": "0s"},
        "env": {"PYTHONPATH": tmp_path, "TRIGGER": tmp_path / "trigger", "OPENBLAS_NUM_THREADS": "1"},
    }
    with RealNode({"engine": {"ref": engine}, "policy": {"engine_hung": "4s"}}) as running:
        yield running


def test_probes_disturb_nothing_and_find_a_deadlock(node, tmp_path):
    def engine():
        return next(unit for unit in node.status().units if unit.kind == "engine")

    def asked_tokens():
        with urllib.request.urlopen(f"http://127.0.0.1:{node.engine_port}/metrics", timeout=10) as answer:
            return RefengineDriver().observe(answer.read().decode()).l1_query_tokens

    pid = engine().pid
    wait_until(lambda: asked_tokens() > 64, 90, "more probes than the proof of readiness could explain")
    assert next(t for t in node.status().tiers if t.name == "L1").query_tokens <= 16
    kvtierctl(node, "verify", "ref", "--length", "700")
    assert engine().pid == pid

    (tmp_path / "trigger").touch()
    wait_until(lambda: (unit := engine()).pid != pid and unit.state == "ready", 150, "a new run")
    (event,) = (e for e in node.client.events() if e.kind == "engine.hung")
    (dump,) = (node.directory / "logs" / "stacks").glob("*/*.txt")
    assert str(dump) in event.message
    assert ("deadlocking_step" if os.geteuid() == 0 else f"thread {pid}") in dump.read_text()
