"""What docs/gateway.md says of the real SMG: its attempts, and its patience with busy engines."""

import asyncio
import concurrent.futures
import contextlib
import os
import time

import pytest

from kvtierd.gateway import client
from tests.support.relay_lab import DRIVER, Gateway
from tests.support.waiting import wait_until


def with_engines(gateway, count, **settings):
    engines = [(gateway.engine, gateway.worker), *(gateway.add_engine(f"e{n}") for n in range(1, count))]
    gateway.write(DRIVER.render_workers([worker for _, worker in engines]))
    gateway.start(**settings)
    wait_until(lambda: len(gateway.workers()) == count, 30, "all are in")
    return [engine for engine, _ in engines]


def test_a_prompt_that_crashes_engines_reaches_two_at_most(gateway):
    engines = with_engines(gateway, 6, policy="round_robin")
    assert gateway.status("crash") >= 500
    assert sum(bool(engine.bodies) for engine in engines) == 2


def test_the_time_limit_holds_for_each_of_two_attempts(gateway):
    gateway.start(request_timeout="2s")
    assert gateway.send(model="m", prompt="slow") == 504
    assert len(gateway.engine.bodies) == 2


def test_an_engine_in_a_long_step_stays_in(gateway):
    gateway.start()
    gateway.engine.health_seconds = 8
    end = time.monotonic() + 35  # three checks that fail after SMG's own 5 s would have taken it out
    while time.monotonic() < end:
        assert gateway.status() == 200
        time.sleep(1)


def test_a_session_stays_on_a_busy_engine(gateway):
    engines = with_engines(gateway, 2, sticky_sessions=True)

    def ask():
        assert (
            gateway.send(headers={"X-SMG-Routing-Key": "session"}, model="m", prompt="hi", stream=True) == 200
        )

    ask()
    (busy,) = (engine for engine in engines if engine.bodies)
    gauges = {"num_requests_waiting": 20, "num_requests_running": 20, "kv_cache_usage_perc": 0.95}
    for engine in engines:
        engine.pages["/metrics"] = "".join(
            f"vllm:{name} {value * (engine is busy)}\n" for name, value in gauges.items()
        )
    end = time.monotonic() + 22  # loads are polled every 10 s
    while time.monotonic() < end:
        ask()
        time.sleep(1)
    assert [engine for engine in engines if engine.bodies] == [busy]


def test_a_request_that_waited_too_long_counts_as_rejected(gateway):
    gateway.start(max_requests=1, queue_timeout="1s")
    assert gateway.hold().status == 200
    assert gateway.status() == 503
    seen = asyncio.run(client.scrape_gateway(gateway.plan, DRIVER))
    assert (seen.rejected, seen.failed) == (1, 0)


def test_an_alias_reaches_the_engine_under_its_first_name(gateway):
    gateway.start(aliases={"gpt": "m"})
    assert gateway.send(model="gpt", prompt="hi", stream=True) == 200
    assert gateway.engine.bodies[0]["model"] == "m"


@pytest.mark.search
@pytest.mark.timeout(3600)
def test_it_always_starts(tmp_path):
    """STARTS=500 looks for a rare fault."""

    def start(number):
        with contextlib.ExitStack() as stack:
            (root := tmp_path / str(number)).mkdir()
            launched = Gateway(root, stack)
            launched.start()
            return launched.status()

    starts = int(os.environ.get("STARTS", "10"))
    with concurrent.futures.ThreadPoolExecutor(2) as threads:
        assert list(threads.map(start, range(starts))) == [200] * starts
