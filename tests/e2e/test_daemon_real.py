"""One host's main paths, end to end: the real daemon, MetaService, pool and reference engine."""

import json
import os
import signal
import threading
import time
import tomllib

import psutil
import pytest

from kvtierd.base.liveness import is_running
from kvtierd.errors import KvtierError
from kvtierd.workload.demo import LONG_TIMEOUT_ENGINE, wait_persisted
from tests.support.demo_node import TEXT, ask, kvtierctl, units, was_started_with
from tests.support.nodes import RealNode
from tests.support.waiting import PATIENCE_SECONDS, wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def shared_node():
    """Its engine waits for a slow pool, since tests count hits."""
    engine = tomllib.loads(LONG_TIMEOUT_ENGINE)
    with RealNode({"engine": {"ref": engine}}, call_seconds=PATIENCE_SECONDS) as running:
        yield running


@pytest.fixture
def node(shared_node):
    """The shared node, ready and with an empty pool: tests tell from its use that their blocks have arrived."""
    shared_node.wait_ready()
    if _l3_used(shared_node):
        shared_node.client.purge()
        wait_until(lambda: _l3_used(shared_node) == 0)
    return shared_node


@pytest.fixture
def prompt(request):
    """A prompt of over 800 tokens, of which no other test has left a block in a cache."""
    return f"{request.node.name} {TEXT}"


def last_event_id(node):
    return max(event.id for event in node.client.events(last=1))


def event_kinds_after(node, event_id):
    return [event.kind for event in node.client.events(last=1000) if event.id > event_id]


@pytest.mark.main_path
def test_kill_9_of_the_daemon_costs_nothing_and_the_next_one_adopts(node, prompt):
    first = ask(node, prompt)
    before = {name: u.pid for name, u in units(node).items()}
    restarts = {name: u.restarts for name, u in units(node).items()}
    node.stop_daemon(signal.SIGKILL)
    assert all(is_running(pid) for pid in before.values())
    assert ask(node, prompt).text == first.text, "the engine serves without the daemon"
    node.start_daemon()
    node.wait_ready()
    after = units(node)
    assert {name: u.pid for name, u in after.items()} == before
    assert {name: u.restarts for name, u in after.items()} == restarts
    metas = [p for p in psutil.process_iter() if "run_meta.py" in " ".join(_cmdline(p))]
    ours = [p for p in metas if was_started_with(p, str(node.directory))]
    assert len(ours) == 1, "the next daemon started no second one"


def _cmdline(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.Error:
        return []


@pytest.mark.main_path
def test_a_killed_meta_service_comes_back_with_the_pool_kept_and_no_request_fails(node, prompt):
    event_id = last_event_id(node)
    cold = ask(node, prompt)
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
    assert "tier.kept" in event_kinds_after(node, event_id)
    assert ask(node, prompt).text == cold.text


def _l3_used(node: RealNode) -> int:
    return next(t.used_bytes for t in node.status().tiers if t.name == "L3")


@pytest.mark.main_path
def test_an_engine_restart_finds_a_warm_pool(node, prompt):
    cold = ask(node, prompt)
    wait_persisted(node)
    node.restart_engine()
    warm = ask(node, prompt)
    assert warm.text == cold.text
    assert warm.usage["kvtier"]["l3_tokens"] > 700


def test_killed_units_come_back(node):
    for name in ("engine-ref", "pool-0", "endpoint-main"):
        before = units(node)[name].pid
        restarts = units(node)[name].restarts
        os.kill(before, signal.SIGKILL)
        wait_until(
            lambda name=name, before=before: (
                (u := units(node)[name]).state == "ready" and u.pid not in {0, before}
            )
        )
        # Once in hundreds of such kills the MetaService itself hangs on what it was telling the one that died;
        # kvtierd then replaces it, which takes longer than waiting for the unit alone.
        wait_until(lambda: not node.status().problems, idle_seconds=75)
        assert units(node)[name].restarts > restarts
        ask(node)


def test_a_planned_restart_of_the_meta_service_needs_no_purge(node, prompt):
    event_id = last_event_id(node)
    ask(node, prompt)
    wait_persisted(node)
    pid = units(node)["meta-main"].pid
    kvtierctl(node, "restart", "meta")
    wait_until(lambda: node.status().tier_state == "joinable")
    assert units(node)["meta-main"].pid != pid
    assert "tier.purged" not in event_kinds_after(node, event_id)
    node.restart_engine()
    assert ask(node, prompt).usage["kvtier"]["l3_tokens"] > 700, "the keys survived"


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
    node.configure({"engine": {"ref": {"args": {"max-queue": 3}}}})
    assert "restart needed   engine-ref" in kvtierctl(node, "reload")
    wait_until(lambda: units(node)["engine-ref"].stale)
    assert units(node)["engine-ref"].pid == pids["engine-ref"]
    kvtierctl(node, "apply")
    wait_until(lambda: (u := units(node)["engine-ref"]).state == "ready" and u.pid != pids["engine-ref"])
    now = {n: u.pid for n, u in units(node).items()}
    assert {n for n in now if now[n] != pids[n]} == {"engine-ref"}


def test_verbs_and_their_json(node, prompt):
    ask(node, prompt)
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
    events = [json.loads(line) for line in kvtierctl(node, "events", "--last", "0", "--json").splitlines()]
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
