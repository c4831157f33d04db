"""A changed [pool] dram with the real daemon, MetaService, pool holders and the reference engine."""

import json
import os
import signal

import pytest

from tests.support.cluster_lab import ENGINE
from tests.support.demo_node import ask, kvtierctl, units
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real, pytest.mark.timeout(300)]


def set_dram(node, mib):
    node.configure({"pool": {"dram": f"{mib}MiB"}})


def l3(node):
    return next(t for t in node.status().tiers if t.name == "L3")


def pids(node):
    return {name: unit.pid for name, unit in units(node).items()}


def wait_for_engine_after(node, pid, name="engine-ref"):
    wait_until(lambda: (u := units(node)[name]).state == "ready" and u.pid != pid, 90)


def two_engines(pool):
    engine = {"plugin": "refengine", "group": "g", **ENGINE}
    return RealNode({"pool": pool, "engine": {"ref": engine, "two": engine}})


def wait_for_capacity(node, mib):
    wait_until(lambda: l3(node).capacity_bytes == mib << 20, 60, lambda: str(node.status()))
    node.wait_ready()


def crash(node):
    engine = pids(node)["engine-ref"]
    os.kill(engine, signal.SIGKILL)
    wait_for_engine_after(node, engine)
    node.wait_ready()


def test_holders_change_their_size_and_an_old_pool_waits_for_a_full_restart():
    old_ceilings = {"world_size": 16, "max_rank_dram": "32MiB"}
    with two_engines({"holders": 2, **old_ceilings}) as node:
        before = pids(node)
        node.configure({"pool": dict.fromkeys(old_ceilings)})
        set_dram(node, 160)
        assert json.loads(kvtierctl(node, "apply", "--json"))["pool_pending"]
        assert "kvtierctl start --all) makes it larger (160 MiB)" in " ".join(
            kvtierctl(node, "status").split()
        )
        assert pids(node) == before

        kvtierctl(node, "stop", "--all")
        kvtierctl(node, "start", "--all")
        wait_for_capacity(node, 160)
        assert not node.notes()

        before = pids(node)
        set_dram(node, 96)
        kvtierctl(node, "apply")
        wait_for_capacity(node, 96)
        assert {name for name, pid in pids(node).items() if pid != before[name]} == {"pool-0", "pool-1"}
        until_l3_hits(node)


def test_engines_change_their_size_one_at_a_time_and_come_back_after_any_reload():
    with two_engines({"placement": "engine"}) as node:
        set_dram(node, 160)
        kvtierctl(node, "reload")
        assert "apply makes it larger" in kvtierctl(node, "status")

        def one_serves_until_resized():
            assert any(
                unit.state in {"ready", "degraded"} for unit in node.status().units if unit.kind == "engine"
            )
            return l3(node).capacity_bytes == 160 << 20

        kvtierctl(node, "apply")
        wait_until(one_serves_until_resized, 90)
        node.wait_ready()
        until_l3_hits(node)

        second = node.read_settings()["engine"]["two"]
        node.configure({"engine": {"two": None}})
        kvtierctl(node, "reload")
        crash(node)
        wait_for_capacity(node, 160)

        node.configure({"engine": {"two": second}})
        kvtierctl(node, "reload")
        wait_until(lambda: "to give memory back" in str(units(node).get("engine-two")))
        kvtierctl(node, "apply")
        wait_until(lambda: units(node)["engine-two"].state == "ready", 60, lambda: str(node.status()))
        wait_for_capacity(node, 160)


def until_l3_hits(node):
    """The first level holds only one of these prompts."""
    prompts = [f"{n} " + "a text " * 70 for n in range(3)]
    wait_until(lambda: min(ask(node, prompt).usage["kvtier"]["l3_tokens"] for prompt in prompts) > 0, 30)
