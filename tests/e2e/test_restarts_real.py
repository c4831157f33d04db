"""The queue of restarts over real processes: operators who wait for their turn, and a pool that mends itself."""

import os
import signal
import subprocess
import sys
import time

import pytest

from kvtierd.workload.demo import DemoNode, free_ports
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


@pytest.fixture
def node():
    extra = f'group = "g"\n[[engine]]\nname = "two"\nplugin = "refengine"\ngroup = "g"\nport = {free_ports(1)[0]}\n'
    with DemoNode(lambda _: None, pool="64MiB", extra=extra, orderly=False) as running:
        yield running


def unit(node, name):
    return next(u for u in node.status().units if u.id == f"kvtier-{name}")


def until(node, condition):
    wait_until(condition, 90, node.status, 0.2)


def kvtierctl(node, *words):
    command = [sys.executable, "-m", "kvtierd.cli", *words, "--settings", str(node.settings)]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def test_an_operator_s_restart_of_the_last_ready_engine_waits_unless_it_is_forced(node):
    ref, two = unit(node, "engine-ref").pid, unit(node, "engine-two").pid
    os.kill(two, signal.SIGSTOP)
    until(node, lambda: unit(node, "engine-two").state != "ready")
    waited = kvtierctl(node, "restart", "ref", "--wait", "2")
    assert (waited.returncode, "--force" in waited.stderr) == (1, True), waited
    (line,) = node.client.why("ref").restarts
    assert "operator" in line
    assert "kvtier-engine-two" in line
    assert unit(node, "engine-ref").pid == ref
    assert kvtierctl(node, "restart", "ref", "--force").returncode == 0
    assert unit(node, "engine-ref").pid != ref


def test_apply_twice_restarts_once(node):
    node.settings.write_text(node.settings.read_text() + "args = { max-queue = 7 }\n")

    def applied():
        node.client.reload(restart_changed=True)
        return all("done" in line for line in node.client.why("two").restarts)

    until(node, applied)
    assert [e.unit for e in node.client.events() if e.kind == "stopping"] == ["kvtier-engine-two"]


def test_a_holder_that_lives_without_its_memory_is_replaced_and_a_stopped_one_is_named(node):
    before = {name: unit(node, name).pid for name in ("pool-0", "engine-ref", "engine-two")}
    os.kill(before["pool-0"], signal.SIGSTOP)
    os.kill(unit(node, "meta-main").pid, signal.SIGKILL)
    began = time.monotonic()
    until(
        node, lambda: unit(node, "pool-0").pid != before["pool-0"] and node.status().tier_state == "joinable"
    )
    print(f"the pool had its memory again after {time.monotonic() - began:.1f} s")
    assert [name for name, pid in before.items() if unit(node, name).pid != pid] == ["pool-0"]
    node.client.control_unit("pool-0", "ACTION_STOP", 30.0)
    until(node, lambda: any("kvtierctl start kvtier-pool-0" in text for text in node.status().problems))
