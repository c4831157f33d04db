"""What kvtierctl says about a real node, healthy and in trouble. The manual's samples come from here."""

import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
from urllib.request import urlopen

import pytest

from kvtierd.settings import load_settings
from tests.support.demo_node import kvtierctl
from tests.support.fake_openai import FakeOpenAi, serving
from tests.support.gateway_clients import Load, ask, reference_texts
from tests.support.gateway_lab import GatewayNode, wait_for_workers
from tests.support.interpreters import MEMCACHE_PYTHON
from tests.support.samples import check_sample
from tests.support.waiting import wait_until

FIRST, SECOND = "kvtier-engine-ref", "kvtier-engine-ref2"


def sample(node, name, command, code=0, **how):
    """Runs the command in a terminal of 120 columns; a name of equal length replaces the temporary directory."""
    argv = [sys.executable, "-m", "kvtierd.cli", "--settings", str(node.settings), *command.split()]
    env = os.environ | {"COLUMNS": "120"}
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False, env=env)
    assert done.returncode == code, done.stdout + done.stderr
    lines = done.stdout.replace(str(node.directory), "/opt/engines/refengine/bin").splitlines()
    check_sample(name, command, "\n".join(line.rstrip() for line in lines), **how)


def test_the_samples_of_the_manual():
    node = GatewayNode()
    (python := node.directory / "python").write_text(f'#!/bin/sh\nexec {MEMCACHE_PYTHON} "$@"\n')
    python.chmod(0o755)
    node.configure({"node": {"name": "host-a"}, "engine": {"ref2": {"python": python}}})
    with node:
        topics = itertools.count()

        def counted():
            prompt = f"topic {next(topics)} " * 50
            urls = [*node.engines.values(), *node.engines.values(), node.url]
            assert not any(ask(url, prompt).error for url in urls)
            status = node.status()
            if not any(row.requests for row in status.models):
                return False
            return len(status.benefits) == 2 and all(tier.hit_tokens for tier in status.tiers)

        wait_until(counted, 90, "the hits are counted")
        sample(node, "status", "status")
        node.configure({"pool": {"dram": "128MiB"}})
        sample(node, "apply", "apply --dry-run")

        python.unlink()
        os.kill(node.pid(SECOND), signal.SIGKILL)
        wait_until(lambda: node.unit(SECOND).state == "failed", 60, "the engine has failed")
        sample(node, "status-trouble", "status", code=1)
        sample(node, "events", "events -u engine-ref2 -n 1")
        sample(node, "why", "why engine-ref2", may_be_longer=True)  # a busy host adds events


def test_whatever_shows_a_figure_of_an_emulated_node_says_so(tmp_path):
    dataset = tmp_path / "qa.jsonl"
    dataset.write_text('{"question": "Why?", "answer": ""}\n')
    outputs = (str(tmp_path / str(number)) for number in itertools.count())
    with GatewayNode(count=1) as node, serving(FakeOpenAi()) as foreign_url:

        def bench(*target):
            load = ("--dataset", str(dataset), "--max-tokens", "2", "--output", next(outputs), "--json")
            return json.loads(kvtierctl(node, "bench", "run", *target, *load))["emulated"]

        exporter = f"http://{load_settings(node.settings).observe.exporter}"
        with urlopen(f"{exporter}/status.json", timeout=30) as answer:
            first_load = json.load(answer)
        assert first_load["emulated"] is True
        with urlopen(f"{exporter}/metrics", timeout=30) as answer:
            assert b"\nkvtierd_emulated 1.0\n" in answer.read()
        assert "EMULATED" in kvtierctl(node, "status", "--cluster")
        assert "EMULATED" in kvtierctl(node, "verify", "ref", "--yes", "--length", "400")
        assert bench("--engine", "ref") is True
        assert bench("--url", node.url) is True
        assert bench("--url", f"http://localhost:{node.engine_port}/v1") is True
        assert bench("--url", foreign_url) is None


def test_an_apply_is_a_note_until_it_is_done_also_when_the_daemon_is_killed():
    with GatewayNode() as node, Load(node.url, reference_texts(node.engines["ref"]), clients=2) as load:
        old = {node.pid(FIRST), node.pid(SECOND)}
        node.configure({"engine": {name: {"env": {"CHANGED": "1"}} for name in node.engines}})
        said = kvtierctl(node, "apply")
        assert "failed requests   none" in said
        assert "still under way" in said
        assert "note: restarts are under way: engine-ref and engine-ref2" in kvtierctl(node, "status")
        node.stop_daemon(signal.SIGKILL)
        node.start_daemon()
        wait_for_workers(node, 1)
        assert any("under way" in note for note in node.notes())
        wait_until(lambda: not node.notes(), 180, "the restarts are done")
        wait_for_workers(node, 2)
        change = 'engine.ref.env.CHANGED: (not set) -> "1"'
        assert change in said
        assert change in kvtierctl(node, "why", "engine-ref")
        assert not old & {node.pid(FIRST), node.pid(SECOND)}
        load.wait_for_more(10)
    assert [answer.error for answer in load.answers if answer.error] == []


@pytest.mark.root
def test_with_a_full_state_directory_a_dead_engine_leaves_the_gateway(record_property):
    node = GatewayNode()
    (directory := node.directory / "state").mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m,mode=755", "tmpfs", directory], check=True)
    with contextlib.ExitStack() as stack:
        stack.callback(subprocess.run, ["umount", "--lazy", directory], check=False)
        stack.enter_context(node)
        stack.callback(subprocess.run, ["umount", "--lazy", directory], check=True)
        with contextlib.suppress(OSError):
            (directory / "filler").write_bytes(bytes(16 << 20))
        wait_until(lambda: any("is full" in p for p in node.status().problems), 30, "the status says it")
        kvtierctl(node, "pause")
        with Load(node.url, reference_texts(node.engines["ref"]), clients=2) as load:
            os.kill(node.pid(SECOND), signal.SIGKILL)
            workers = directory / "gateway/workers.json"
            wait_until(lambda: "ref2" not in workers.read_text(), what="the engine has left the list")
            wait_until(lambda: node.unit(SECOND).state == "ready", 120, "it is back")
            wait_for_workers(node, 2)
            load.wait_for_more(20)
        failed = [answer.error for answer in load.answers if answer.error]
        record_property(
            "state directory full, an engine killed", f"{len(failed)} of {len(load.answers)} failed"
        )
        assert len(failed) <= 2, "only the streams that the killed engine had"
        (directory / "filler").unlink()
        kvtierctl(node, "resume")
        wait_until(lambda: not node.status().problems, 30, "the problems are over")
        events = map(json.loads, (directory / "events.jsonl").read_text().splitlines())
        assert [event["id"] for event in events] == [event.id for event in node.client.events()]
