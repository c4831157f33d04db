"""The live hit-rate curve with the real daemon, endpoint, MemCache and the reference engine."""

import json
import re
import urllib.request

import pytest

from tests.support.demo_node import ask, kvtierctl
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real, pytest.mark.timeout(240)]

SETTINGS = {"pool": {"dram": "8MiB"}, "engine": {"ref": {"args": {"preset": "tiny", "l1": "640KiB"}}}}
PROMPTS = [f"{n} " + "alpha beta " * 80 for n in range(10)]
NO_HITS_AT_HALF = re.compile(r"0\.5x [0-2]%")  # the proof's short prompts fit, and may be in the sample


def test_status_page_and_metrics_show_that_half_the_pool_would_lose_the_hits():
    with RealNode(SETTINGS) as node:
        assert node.status().curve.reason == "little-traffic"

        def predicted():
            for prompt in PROMPTS:
                ask(node, prompt, 1)
            return (points := node.status().curve.points) and not points[-1].lower_bound

        wait_until(predicted, 150, max_poll_seconds=0)
        curve = json.loads(kvtierctl(node, "status", "--json"))["curve"]
        rates = {point["factor"]: point["hit_rate"] for point in curve["points"]}
        assert [rates[factor] for factor in (0.5, 1, 2, 4)] == pytest.approx([0, 1, 1, 1], abs=0.025)
        assert "predicted change of the L3 hit rate" in kvtierctl(node, "status")
        print(shown := kvtierctl(node, "status", "--all"))
        assert NO_HITS_AT_HALF.search(shown)
        address = node.read_settings()["observe"]["exporter"]

        def fetch(path):
            with urllib.request.urlopen(f"http://{address}/{path}", timeout=10) as answer:
                return answer.read().decode()

        # The exporter shows the last policy step, which may be older than the status.
        wait_until(lambda: 'predicted_hit_ratio{size="4x"}' in fetch("metrics"))
        wait_until(lambda: NO_HITS_AT_HALF.search(fetch("status.json")))

        # A new endpoint is sampled too, and after a purge a pool of any size misses.
        kvtierctl(node, "restart", "endpoint")
        node.wait_ready()
        wait_until(lambda: any(ask(node, p, 1).usage["kvtier"]["l3_tokens"] for p in PROMPTS), 60)

        def purged():  # how much one purge weighs depends on how many requests came before
            kvtierctl(node, "purge", "--yes")
            predicted()
            print((curve := node.status().curve).summary)
            return curve.points and curve.points[-1].hit_rate < 0.9

        wait_until(purged, 90)
