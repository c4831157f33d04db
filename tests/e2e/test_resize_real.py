"""A changed [pool] dram with the real daemon, MetaService, pool holders and the reference engine."""

import json
import os
import re
import signal

import pytest

from kvtierd.workload.demo import DemoNode, free_ports
from tests.support.demo_node import ask, kvtierctl, quiet, units
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


def set_dram(node, mib):
    node.settings.write_text(re.sub(r'dram = "\w+"', f'dram = "{mib}MiB"', node.settings.read_text()))


def l3(node):
    return next(t for t in node.status().tiers if t.name == "L3")


def pids(node):
    return {name: unit.pid for name, unit in units(node).items()}


def wait_for_engine_after(node, pid, name="engine-ref"):
    wait_until(lambda: (u := units(node)[name]).state == "ready" and u.pid != pid, 90)


def test_a_pool_waits_for_apply_grows_with_its_blocks_and_shrinks_without():
    extra = f'group = "g"\n[[engine]]\nname = "two"\nplugin = "refengine"\ngroup = "g"\nport = {free_ports(1)[0]}\n'
    with DemoNode(quiet, pool="64MiB", extra=extra, orderly=False) as node:
        cold = ask(node)
        wait_until(lambda: l3(node).used_bytes > 0)
        set_dram(node, 160)
        kvtierctl(node, "reload")
        engine = pids(node)["engine-ref"]
        os.kill(engine, signal.SIGKILL)
        wait_for_engine_after(node, engine)
        node.wait_ready()
        assert "apply makes it larger" in kvtierctl(node, "status")

        before = pids(node)
        assert json.loads(kvtierctl(node, "apply", "--dry-run", "--json"))["cached_blocks"] == "kept"
        assert pids(node) == before
        kvtierctl(node, "apply")
        wait_until(lambda: l3(node).capacity_bytes == 160 << 20, 60)
        node.stop_daemon()
        node.start_daemon()
        node.wait_ready()
        assert "nothing changed" in kvtierctl(node, "apply")
        assert before.items() < pids(node).items()
        warm = ask(node)
        assert warm.text == cold.text
        assert warm.usage["kvtier"]["l3_tokens"] > 700

        set_dram(node, 128)
        assert "PARTLY LOST" in kvtierctl(node, "apply")
        wait_until(lambda: l3(node).capacity_bytes == 128 << 20 and "pool-2" not in pids(node))
        node.wait_ready()
        assert before.items() < pids(node).items()

        set_dram(node, 32)
        os.kill(before["engine-two"], signal.SIGSTOP)  # a member that is slow to leave
        try:
            assert "LOST" in kvtierctl(node, "apply")
            wait_until(lambda: "engine-two" in units(node)["pool-0"].reason, 60)
        finally:
            os.kill(before["engine-two"], signal.SIGCONT)
        wait_for_engine_after(node, before["engine-two"], "engine-two")
        wait_for_engine_after(node, before["engine-ref"])
        assert l3(node).capacity_bytes == 32 << 20
        assert units(node)["pool-0"].restarts == 1
        assert ask(node).usage["kvtier"]["l3_tokens"] == 0
