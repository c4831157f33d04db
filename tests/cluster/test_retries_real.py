"""A change that has failed goes through once it is mended, on real daemons and without ``--ignore-halt``."""

import json

import pytest

from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]

ENGINES = ("ref", "second")
# As sitecustomize.py, it ends an engine with a long context, unless a variable or a file gives it more memory.
NEEDS_MEMORY = """import os, pathlib, sys
has_memory = "MORE_MEMORY" in os.environ or pathlib.Path(__file__).with_name("memory").exists()
if "LONG_CONTEXT" in os.environ and "kvtierd_refengine.server" in sys.orig_argv and not has_memory:
    print("RuntimeError: NPU out of memory", flush=True)
    os._exit(1)
"""
LONG_CONTEXT = {"LONG_CONTEXT": "1"}


def environment(values, engines=ENGINES):
    return {"engine": {name: {"env": values} for name in engines}}


def apply_and_judge(node):
    result = node.kvtierctl("apply", "--wait", "--rollback", "--window", "0", "--json")
    return json.loads(result.stdout)


def is_settled(node):
    status = node.status()
    is_ready = all(unit.state == "ready" and not unit.stale for unit in status.units if not unit.suspended)
    return is_ready and bool(status.units) and not status.pending_restarts


def test_after_a_rollback_the_same_change_goes_through_with_the_missing_option(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(NEEDS_MEMORY)
    engine = {"plugin": "refengine", "env": {"PYTHONPATH": str(tmp_path)}}
    with RealNode({"engine": dict.fromkeys(ENGINES, engine)}) as node:
        wait_until(lambda: is_settled(node), 60, node.describe, 0.3)
        pids = {name: node.pid(f"engine-{name}") for name in ENGINES}

        # The control: the change fails as often as it is applied unmended, and always on the same engine.
        for _ in range(2):
            node.configure(environment(LONG_CONTEXT))
            assert apply_and_judge(node)["verdict"] == "bad", node.describe()
            wait_until(lambda: is_settled(node), 60, node.describe, 0.3)
            assert len([name for name in ENGINES if node.pid(f"engine-{name}") != pids[name]]) == 1

        node.configure(environment(LONG_CONTEXT | {"MORE_MEMORY": "1"}))
        assert "held back" not in kvtierctl(node, "apply", "--dry-run")
        assert apply_and_judge(node)["verdict"] == "ready", node.describe()
        assert all(node.pid(f"engine-{name}") != pids[name] for name in ENGINES)
        assert not node.status().problems


def test_the_status_of_a_halted_host_names_the_apply_that_releases_it(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(NEEDS_MEMORY)
    with Cluster(2, STATIC, environment({"PYTHONPATH": str(tmp_path)}, ["ref"])) as lab:
        failed, spared = lab["a"], lab["b"]
        lab.wait_well()
        pid = spared.pid("engine-ref")
        failed.configure(environment(LONG_CONTEXT, ["ref"]))
        assert apply_and_judge(failed)["verdict"] == "bad", lab.told()
        wait_until(lambda: is_settled(failed), 60, lab.told, 0.3)

        (tmp_path / "memory").touch()
        lab.configure(environment(LONG_CONTEXT, ["ref"]))
        kvtierctl(spared, "apply")
        wait_until(lambda: spared.status().halted_restarts, 30, lab.told, 0.3)
        assert "run kvtierctl apply on a" in " ".join(spared.status().problems)
        assert spared.pid("engine-ref") == pid

        kvtierctl(failed, "apply")
        wait_until(lambda: all(map(is_settled, lab.nodes.values())), 60, lab.told, 0.3)
        assert spared.pid("engine-ref") != pid
