"""A real daemon judges the real pool: one that pays, and one whose slow MetaService harms."""

import json
import os
import random
import signal
import threading
import time
import urllib.request

import pytest

from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.workload, pytest.mark.real, pytest.mark.timeout(900)]
STALL_SECONDS = 0.4


def node_with(preset):
    args = {"preset": preset, "prefix-cache": "off", "l3-call-limit": "30s"}
    return RealNode({"pool": {"dram": "512MiB"}, "engine": {"ref": {"l3_switch": True, "args": args}}})


def ask(node, number):
    """The TTFT of one request, which gets a scrape of its own."""
    body = {"model": "refengine", "prompt": random.Random(number).randbytes(130).hex(), "max_tokens": 1}
    url = f"http://127.0.0.1:{node.engine_port}/v1/completions"
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    started = time.monotonic()
    with urllib.request.urlopen(request, timeout=60) as answer:
        answer.read()
    seconds = time.monotonic() - started
    time.sleep(1.5)
    return seconds


def shown(node):
    text = node.kvtierctl("status").stdout
    print(text)
    return text


def test_a_pool_that_pays():
    with node_with("base") as node:
        savings = []
        for number in range(80):
            savings.append(ask(node, number) - ask(node, number))
            if any(each.verdict != "unknown" for each in node.status().benefits):
                break
        (benefit,) = node.status().benefits
        assert "the pool pays" in shown(node)
    measured = sum(savings) / len(savings)
    print(f"the client measured a saving of {measured:.3f} s")
    assert benefit.verdict == "pays"
    assert benefit.hit_saving_seconds == pytest.approx(measured, rel=0.5)
    assert benefit.hit_share == pytest.approx(0.5, abs=0.1)


def test_slow_lookups_outweigh_the_hits_without_a_trial():
    with node_with("tiny") as node:
        (meta,) = (unit.pid for unit in node.status().units if unit.kind == "meta")
        assert meta
        for number in range(160):
            os.kill(meta, signal.SIGSTOP)
            threading.Timer(STALL_SECONDS, os.kill, (meta, signal.SIGCONT)).start()
            ask(node, number // 2)
            if any(each.verdict != "unknown" for each in node.status().benefits):
                break
        (benefit,) = node.status().benefits
        assert "the pool harms" in shown(node)
    assert benefit.miss_cost_seconds == pytest.approx(STALL_SECONDS, rel=0.6)


def test_a_pool_that_harms():
    with node_with("tiny") as node:
        (meta,) = (unit.pid for unit in node.status().units if unit.kind == "meta")
        assert meta
        for batch in range(5):
            for number in range(15):
                os.kill(meta, signal.SIGSTOP)
                threading.Timer(STALL_SECONDS, os.kill, (meta, signal.SIGCONT)).start()
                ask(node, 100 * batch + number)
            node.client.switch_l3("ref", on=False, wait_seconds=30)
            for number in range(15, 29):
                ask(node, 100 * batch + number)
            node.client.switch_l3("ref", on=True, wait_seconds=30)
            (benefit,) = node.status().benefits
            if benefit.verdict != "unknown":
                break
        assert "the pool harms" in shown(node)
        assert benefit.miss_cost_seconds > STALL_SECONDS / 2
        assert "kvtierctl l3 detach engine-ref" in benefit.advice
        wait_until(
            lambda: any(benefit.advice in event.message for event in node.client.events()), what="a warning"
        )
