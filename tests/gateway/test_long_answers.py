"""Answers that outlast the short drain: a planned restart waits for them while another engine serves."""

import asyncio
import contextlib
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.gateway.faulty_plugin import PLUGIN, ModelsNode
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import session, stream
from tests.support.gateway_lab import wait_for_workers
from tests.support.mutated_nodes import mutate_nodes
from tests.support.real_tier import install_plugin
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

SHORT_SECONDS = 2.0
MODEL = "chat"


@pytest.fixture
def node(tmp_path, monkeypatch):
    install_plugin(tmp_path, "faulty", PLUGIN)
    shorten = f"from kvtierd.node import restart_queue; restart_queue.DRAIN_SECONDS = {SHORT_SECONDS}"
    mutate_nodes(monkeypatch, tmp_path, in_daemon=shorten)
    with ModelsNode([MODEL], replicas=2) as running:
        yield running


def call(url, method="GET"):
    with urllib.request.urlopen(urllib.request.Request(url, method=method), timeout=5) as response:
        return response.read()


def set_mode(node, mode):
    for url in node.engines.values():
        with contextlib.suppress(OSError):  # it may be restarting
            call(f"{url}/mode/{mode}", "PUT")


@contextlib.contextmanager
def held_streams(node):
    """Keeps a stream open on each engine during the block. The list has their errors afterwards."""

    async def ask(prompt):
        async with session() as client:
            return await stream(client, node.url, prompt, model=MODEL)

    def count_running():
        metrics = [call(f"{url}/metrics").split() for url in node.engines.values()]
        return [int(words[words.index(b"vllm:num_requests_running") + 1]) for words in metrics]

    errors = []
    answers = []
    set_mode(node, "hold")
    with ThreadPoolExecutor(16) as threads:
        try:
            while not all(count_running()):
                answers.append(threads.submit(asyncio.run, ask(f"{len(answers)} is another prompt")))
                wait_until(lambda: sum(count_running()) == len(answers), 20, "the stream has begun")
            yield errors
        finally:
            set_mode(node, "ok")
    errors += [answer.result().error for answer in answers if answer.result().error]


def wait_past_the_short_drain(node):
    """Returns the engine whose restart still waits after twice the short drain."""
    wait_until(lambda: node.status().draining_restarts, 30, "a restart drains its engine")
    (draining,) = node.status().draining_restarts
    time.sleep(2 * SHORT_SECONDS)
    assert f"the restart of {draining.unit.removeprefix('kvtier-')} waits: " in kvtierctl(node, "status")
    return draining.unit


def test_a_planned_restart_waits_for_long_answers_and_an_urgent_one_does_not(node):
    with held_streams(node) as errors:
        node.write_env({"CHANGE": "1"})
        said = kvtierctl(node, "apply")
        wait_past_the_short_drain(node)
    assert errors == []
    assert "failed requests   none" in said
    assert "running requests  may finish while their engine makes progress, for up to 30m00s" in said
    wait_until(lambda: not node.status().pending_restarts, 60, node.describe)
    wait_for_workers(node, 2)

    with held_streams(node) as errors:
        said = kvtierctl(node, "rollback", "--yes", "--wait")
    assert errors != []
    assert "a rollback waits no longer" in said
    wait_for_workers(node, 2)

    # A change that is taken back during the wait restarts nothing.
    with held_streams(node) as errors:
        node.write_env({"CHANGE": "2"})
        kvtierctl(node, "apply")
        unit = wait_past_the_short_drain(node)
        pid = node.pid(unit)
        kvtierctl(node, "rollback", "--yes", "--wait")
        wait_for_workers(node, 2)
    assert (errors, node.pid(unit)) == ([], pid)

    # The control: with the short drain, the same streams break.
    with held_streams(node) as errors:
        kvtierctl(node, "restart", "ref", "--now")
    assert errors != []
