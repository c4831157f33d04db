"""A card's link is down for a moment, on the real MemCache over ``device_rdma``. Its copies go on failing afterwards."""

import itertools
import re
import time

import pytest

from kvtierd.emulator import DEVICE_MEMORY_START
from kvtierd.tools.load.stream import complete
from tests.support.card_links import link_down
from tests.support.cluster_lab import ENGINE, STATIC, Cluster
from tests.support.demo_node import endpoint_status, kvtierctl
from tests.support.full_pool import client_of
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

RDMA = {"pool": {"protocol": "device_rdma", "dram": "2GiB"}}
TWO_ENGINES = {"engine": {"ref": ENGINE, "two": {"plugin": "refengine", **ENGINE}}}
NUMBERS = itertools.count()


def new_prompt():
    return f"{next(NUMBERS)} what one has computed the other reads " * 12


def comes_from_pool(port, prompt):
    answer = complete("127.0.0.1", port, model="refengine", prompt=prompt, max_tokens=2, timeout_seconds=90)
    time.sleep(0.3)  # for its save
    return answer.usage["kvtier"]["l3_tokens"] > 0


def share_a_prompt(writer_port, reader_port):
    prompt = new_prompt()
    comes_from_pool(writer_port, prompt)
    return comes_from_pool(reader_port, prompt)


def wait_until_well(node, ports):
    def is_well():
        return all(share_a_prompt(*ports) for _ in range(3)) and not node.status().problems

    wait_until(is_well, 90, node.describe)


def break_link(node, unit, request):
    """Takes the unit's link down for three requests, and returns the problem that follows once it is up again."""
    with link_down(node, node.pid(unit)):
        for _ in range(3):
            request()
    hits = []

    def find_problem():
        hits.append(request())
        return [text for text in node.status().problems if "keep failing" in text]

    (problem,) = wait_until(find_problem, 90, node.describe)
    assert sum(hits) < len(hits) / 2  # the harm outlasts the fault
    print(kvtierctl(node, "status", code=1))
    return problem


def restart_as_advised(node, problem):
    (advice,) = re.findall(r"run kvtierctl restart ([\w -]+)", problem)
    units, _, _ = advice.partition(" on ")
    kvtierctl(node, "restart", *units.split())


def advised_nodes(lab, problem):
    """Returns where the problem of node b advises a restart.

    Which providers stay out of reach depends on where the MetaService has put the blocks while the link was down.
    """
    if problem.endswith("likewise on the other hosts until they work"):
        return [lab["b"], lab["a"]]
    return [lab["a" if problem.endswith(" on a") else "b"]]


def test_a_dead_link_of_a_holder_is_a_problem_that_a_purge_does_not_mend():
    with RealNode(RDMA, TWO_ENGINES, {"pool": {"holders": 2}}) as node:
        ports = (node.port_of("ref"), node.port_of("two"))
        wait_until_well(node, ports)
        engines = [node.pid("engine-ref"), node.pid("engine-two")]
        problem = break_link(node, "pool-1", lambda: share_a_prompt(*ports))
        assert "the saves of kvtier-engine-" in problem
        assert "memory of kvtier-pool-0" not in problem

        kvtierctl(node, "purge", "--yes")
        assert sum(share_a_prompt(*ports) for _ in range(6)) < 6
        assert any("keep failing" in text for text in node.status().problems)

        restart_as_advised(node, problem)
        wait_until_well(node, ports)
        assert [node.pid("engine-ref"), node.pid("engine-two")] == engines


@pytest.mark.e2e
def test_a_dead_link_of_an_engine_with_memory_is_known_by_the_loads_of_another():
    with RealNode(RDMA, TWO_ENGINES, {"pool": {"placement": "engine"}}) as node:
        writer, reader = ports = (node.port_of("ref"), node.port_of("two"))
        wait_until_well(node, ports)
        saved = [new_prompt() for _ in range(8)]  # more than L1 holds
        for prompt in saved:
            comes_from_pool(writer, prompt)
        prompts = itertools.cycle(saved)
        engines = [node.pid("engine-ref"), node.pid("engine-two")]
        problem = break_link(node, "engine-ref", lambda: comes_from_pool(reader, next(prompts)))
        assert "keep failing: the loads of kvtier-engine-two;" in problem
        assert [node.pid("engine-ref"), node.pid("engine-two")] == engines

        restart_as_advised(node, problem)
        wait_until_well(node, ports)


def test_a_dead_link_of_a_followers_client_is_a_problem_there_without_the_gate():
    with Cluster(2, STATIC, RDMA, {"pool": {"dram": "1GiB", "reuse_gate": False}}) as lab:
        lab.wait_well()
        follower = lab["b"]
        ports = (follower.engine_port, lab["a"].engine_port)
        wait_until_well(follower, ports)
        problem = break_link(follower, "engine-ref", lambda: share_a_prompt(*ports))
        assert "keep failing: the saves of kvtier-engine-ref" in problem
        assert not lab["a"].status().problems

        for node in advised_nodes(lab, problem):
            restart_as_advised(node, problem)
        wait_until_well(follower, ports)


def test_a_full_pool_and_keys_that_exist_fail_no_copy():
    with RealNode({"engine": None, "pool": {"dram": "2MiB"}}) as node, client_of(node) as client:
        assert client.register_device_memory(address=DEVICE_MEMORY_START, size=1 << 22) == 0
        client.save_many(["a", "b"], size=4096)
        client.save_many(["a", "b", "c"], size=4096)
        assert any(client.save_many([f"large-{number}" for number in range(16)], size=1 << 18))
        totals = endpoint_status(node)["totals"]
        assert totals["ended_writes"] > 3
        assert totals["failed_writes"] == 0


def test_planned_restarts_raise_no_alarm():
    with RealNode(TWO_ENGINES, {"pool": {"holders": 2}}) as node:
        ports = (node.port_of("ref"), node.port_of("two"))
        for unit in ("pool-0", "meta", "pool-1", "endpoint"):
            kvtierctl(node, "restart", "--wait", "0", unit)
            for _ in range(10):
                share_a_prompt(*ports)
        wait_until_well(node, ports)
        assert "tier.copies-fail" not in {event.kind for event in node.client.events()}
