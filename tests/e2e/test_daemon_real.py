"""One host's main paths, end to end: the real daemon, MetaService, pool and reference engine."""

from __future__ import annotations

import json
import os
import signal
import threading
import time

import psutil
import pytest

from kvtierd.base.liveness import is_running
from kvtierd.errors import KvtierError
from kvtierd.workload.demo import PATIENT_ENGINE, DemoNode
from kvtierd.workload.demo_figures import wait_persisted
from tests.support.demo_node import TEXT, ask, kvtierctl, quiet, units, was_started_with
from tests.support.waiting import PATIENCE_SECONDS, wait_until

pytestmark = [pytest.mark.main_path, pytest.mark.real, pytest.mark.timeout(1200)]


@pytest.fixture
def node():
    with DemoNode(quiet, pool="64MiB", orderly=False, call_seconds=PATIENCE_SECONDS) as running:
        yield running


@pytest.fixture
def patient_node():
    """For tests that count hits: its engine waits for a slow pool."""
    with DemoNode(
        quiet, pool="64MiB", orderly=False, call_seconds=PATIENCE_SECONDS, engine=PATIENT_ENGINE
    ) as running:
        yield running


def test_kill_9_of_the_daemon_costs_nothing_and_the_next_one_adopts(node):
    first = ask(node)
    before = {name: u.pid for name, u in units(node).items()}
    node.stop_daemon(signal.SIGKILL)
    assert all(is_running(pid) for pid in before.values())
    assert ask(node).text == first.text, "the engine serves without the daemon"
    node.start_daemon()
    node.wait_ready()
    after = units(node)
    assert {name: u.pid for name, u in after.items()} == before
    assert all(u.restarts == 0 for u in after.values())
    metas = [p for p in psutil.process_iter() if "run_meta.py" in " ".join(_cmdline(p))]
    ours = [p for p in metas if was_started_with(p, str(node.directory))]
    assert len(ours) == 1, "the next daemon started no second one"


def _cmdline(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.Error:
        return []


def test_a_killed_meta_service_comes_back_purged_and_no_request_fails(node):
    cold = ask(node)
    wait_until(lambda: _l3_used(node) > 0)
    meta, engine, pool = (units(node)[n] for n in ("meta-main", "engine-ref", "pool-0"))
    failures: list[Exception] = []
    stop = threading.Event()

    def load():
        number = 0
        while not stop.is_set():
            number += 1
            try:
                ask(node, f"{number} " + TEXT, 2)
            except KvtierError as error:
                failures.append(error)

    client = threading.Thread(target=load)
    client.start()
    os.kill(meta.pid, signal.SIGKILL)
    try:
        wait_until(
            lambda: (
                units(node)["meta-main"].pid not in {0, meta.pid} and node.status().tier_state == "joinable"
            )
        )
    finally:
        stop.set()
        client.join()
    assert failures == []
    assert units(node)["engine-ref"].pid == engine.pid
    assert units(node)["pool-0"].pid == pool.pid
    kinds = [e.kind for e in node.client.events()]
    assert "tier.kept" in kinds
    assert ask(node).text == cold.text


def _l3_used(node: DemoNode) -> int:
    return next(t.used_bytes for t in node.status().tiers if t.name == "L3")


def test_an_engine_restart_finds_a_warm_pool(patient_node):
    node = patient_node
    cold = ask(node)
    wait_persisted(node)
    node.restart_engine()
    warm = ask(node)
    assert warm.text == cold.text
    assert warm.usage["kvtier"]["l3_tokens"] > 700


def test_killed_units_come_back(node):
    for name in ("engine-ref", "pool-0", "endpoint-main"):
        before = units(node)[name].pid
        os.kill(before, signal.SIGKILL)
        wait_until(
            lambda name=name, before=before: (
                (u := units(node)[name]).state == "ready" and u.pid not in {0, before}
            )
        )
        # Once in hundreds of such kills the MetaService itself hangs on what it was telling the one that died;
        # kvtierd then replaces it, which takes longer than waiting for the unit alone.
        wait_until(lambda: not node.status().problems, idle_seconds=75)
        assert units(node)[name].restarts >= 1
        ask(node)


def test_a_planned_restart_of_the_meta_service_needs_no_purge(patient_node):
    node = patient_node
    ask(node)
    wait_persisted(node)
    pid = units(node)["meta-main"].pid
    kvtierctl(node, "restart", "meta")
    wait_until(lambda: node.status().tier_state == "joinable")
    assert units(node)["meta-main"].pid != pid
    assert "tier.purged" not in [e.kind for e in node.client.events()]
    node.restart_engine()
    assert ask(node).usage["kvtier"]["l3_tokens"] > 700, "the keys survived"


def test_stopped_by_the_operator_stays_stopped_over_a_restart_of_the_daemon(node):
    kvtierctl(node, "stop", "ref")
    node.stop_daemon()
    node.start_daemon()
    wait_until(lambda: units(node)["pool-0"].state == "ready")
    time.sleep(1.5)
    assert units(node)["engine-ref"].state == "stopped"
    kvtierctl(node, "start", "ref")
    assert units(node)["engine-ref"].state == "ready"


def test_apply_twice_changes_nothing_and_a_changed_setting_restarts_what_it_touches(node):
    assert "nothing changed" in kvtierctl(node, "apply")
    pids = {n: u.pid for n, u in units(node).items()}
    text = node.settings.read_text()
    node.settings.write_text(text + "args = { max-queue = 3 }\n")
    assert "restart needed   engine-ref" in kvtierctl(node, "reload")
    wait_until(lambda: units(node)["engine-ref"].stale)
    assert units(node)["engine-ref"].pid == pids["engine-ref"]
    kvtierctl(node, "apply")
    wait_until(lambda: (u := units(node)["engine-ref"]).state == "ready" and u.pid != pids["engine-ref"])
    now = {n: u.pid for n, u in units(node).items()}
    assert {n for n in now if now[n] != pids[n]} == {"engine-ref"}


def test_verbs_and_their_json(node):
    ask(node)
    status = json.loads(kvtierctl(node, "status", "--json"))
    assert set(status) >= {"node", "epoch", "master", "tiers", "units", "emulated"}
    assert {"capacity_bytes", "used_bytes", "hit_rate", "hit_tokens", "query_tokens"} <= set(
        status["tiers"][0]
    )
    assert {"id", "kind", "state", "pid", "since", "restarts", "last_lines"} <= set(status["units"][0])
    assert status["emulated"] is True
    assert next(t for t in status["tiers"] if t["name"] == "L3")["capacity_bytes"] == 64 * 1024**2
    text = kvtierctl(node, "status")
    assert "EMULATED" in text
    assert "engine-ref" in text
    assert "kvtierd reference engine" in kvtierctl(node, "logs", "ref", "-n", "200")
    events = [json.loads(line) for line in kvtierctl(node, "events", "--json").splitlines()]
    assert "daemon.started" in [e["kind"] for e in events]
    wait_until(lambda: _l3_used(node) > 0)
    assert json.loads(kvtierctl(node, "purge", "--yes", "--json"))["seconds"] > 0
    wait_until(lambda: _l3_used(node) == 0)
    kvtierctl(node, "purge", code=2)
    kvtierctl(node, "restart", "nothing", code=2)
    assert json.loads(kvtierctl(node, "version", "--json"))["daemon"]
    kvtierctl(node, "stop", "--all")
    assert all(u.state == "stopped" for u in node.status().units)
    kvtierctl(node, "start", "--all")
    assert all(u.state == "ready" for u in node.status().units)
    ask(node)
