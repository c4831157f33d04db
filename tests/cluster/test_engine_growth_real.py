"""A pool that the engines hold grows under eviction pressure, behind the real gateway."""

import itertools
import random
import time

import pytest

from tests.support.cluster_lab import ENGINE
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import ask
from tests.support.gateway_lab import GatewayNode, wait_for_workers

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(900)]

POOL_MIB = 24
POLICY = {
    "policy": {
        "window": "1m",
        "grow_hold": "10s",
        "cooldown": "20s",
        "settle": "20s",
        "reversal": "20s",
        "short_hold": "5s",
        "min_queries": 50,
    }
}
MAY_GROW = {"pool": {"dram_max": f"{4 * POOL_MIB}MiB"}}
MEASURED_REQUESTS = 300


def node_with(pool_mib, *settings):
    pool = {"pool": {"dram": f"{pool_mib}MiB", "placement": "engine"}}
    return GatewayNode(pool, POLICY, *settings, engine=ENGINE)


def l3(node):
    return next(tier for tier in node.status().tiers if tier.name == "L3")


def events(node, kind):
    return [event.message for event in node.client.events() if event.kind == f"policy.{kind}"]


class Client:
    """Asks through the gateway and never retries. A failed request or another text fails the test."""

    def __init__(self):
        self._texts = {}
        self.count = 0

    def hit_rate(self, node, numbers):
        """The share of prompt tokens that came from a cache."""
        cached = total = 0
        for number in numbers:
            prompt = f"{number:06} " + "one of many documents that are read again and again " * 10
            answer = ask(node.url, prompt)
            assert (answer.error, answer.text) == ("", self._texts.setdefault(prompt, answer.text))
            cached += sum(answer.usage["kvtier"][f"{tier}_tokens"] for tier in ("l1", "l3"))
            total += answer.usage["prompt_tokens"]
            self.count += 1
        return cached / total

    def ask_until(self, node, numbers, condition, seconds):
        deadline = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < deadline, kvtierctl(node, "why")
            self.hit_rate(node, itertools.islice(numbers, 10))


def at_random(documents):
    rng = random.Random(1)
    return (rng.randrange(documents) for _ in itertools.count())


def test_it_grows_until_it_hits_as_a_large_pool_does_and_gives_memory_back(record_property):
    client = Client()
    with node_with(4 * POOL_MIB) as large:
        documents = 0
        while l3(large).used_bytes < 2 * POOL_MIB << 20:
            client.hit_rate(large, range(documents, documents := documents + 5))
            time.sleep(1.5)  # the pool's use is sampled
        wanted = client.hit_rate(large, itertools.islice(at_random(documents), MEASURED_REQUESTS))

    numbers = at_random(documents)
    with node_with(POOL_MIB) as node:
        client.ask_until(node, numbers, lambda: "dram_max" in str(events(node, "advice")), 240)
        record_property("advice", events(node, "advice")[-1])
        before = client.hit_rate(node, itertools.islice(numbers, MEASURED_REQUESTS))
        assert not events(node, "acts")

        node.configure(MAY_GROW)
        kvtierctl(node, "reload")
        client.ask_until(node, numbers, lambda: l3(node).capacity_bytes > 2.2 * (POOL_MIB << 20), 400)
        client.ask_until(node, numbers, lambda: len(events(node, "done")) == len(events(node, "acts")), 60)
        client.hit_rate(node, range(documents))
        after = client.hit_rate(node, itertools.islice(numbers, MEASURED_REQUESTS))
        record_property("actions", events(node, "acts"))
        record_property(
            "hit rates", f"{before:.1%} to {after:.1%}; large: {wanted:.1%}; {client.count} requests"
        )
        assert before < wanted - 0.3
        assert after > wanted - 0.05

        grown_bytes = l3(node).capacity_bytes
        node.configure({"pool": {"host_free": "4096GiB"}})
        kvtierctl(node, "reload")
        client.ask_until(node, numbers, lambda: "host-short" in str(events(node, "acts")), 60)
        client.ask_until(node, numbers, lambda: len(events(node, "done")) == len(events(node, "acts")), 60)
        assert l3(node).capacity_bytes < grown_bytes

        kvtierctl(node, "policy", "reset")
        client.ask_until(node, numbers, lambda: l3(node).capacity_bytes == POOL_MIB << 20, 90)
        wait_for_workers(node, 2)


def test_a_scan_without_repeats_restarts_nothing():
    with node_with(POOL_MIB, MAY_GROW) as node:
        engines = {unit.id: unit.pid for unit in node.status().units}
        Client().ask_until(node, itertools.count(), lambda: "too rarely" in str(events(node, "advice")), 300)
        assert {unit.id: unit.pid for unit in node.status().units} == engines
        assert not events(node, "acts")
