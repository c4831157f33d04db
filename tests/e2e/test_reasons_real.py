"""Starts that cannot succeed, and units that run with older settings, under a real daemon."""

import json
import os
import signal
import socket
import time
import urllib.request

import pytest

from kvtierd.base.wording import with_unit_names
from kvtierd.emulator.launch import META_LOCK_NAME
from kvtierd.plan.units import FATAL_EXITS
from kvtierd.workload.demo import free_ports
from tests.support.interpreters import MEMCACHE_PYTHON
from tests.support.mentions import InOrder
from tests.support.nodes import RealNode
from tests.support.real_tier import SCRIPTS
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]
ME = f"(pid {os.getpid()})"
# As sitecustomize.py, it keeps each start of the engine loading until a file says how that start ends.
LONG_LOAD = """import os, pathlib, sys, time
directory = pathlib.Path(__file__).parent
while "kvtierd_refengine.server" in sys.orig_argv and not (directory / "serve").exists():
    if (directory / "fail").exists():
        (directory / "fail").unlink()
        print("RuntimeError: NPU out of memory", flush=True)
        os._exit(1)
    time.sleep(0.05)
"""


@pytest.fixture(scope="module")
def node():
    with RealNode() as made:
        yield made


def engine(node):
    return next(unit for unit in node.status().units if unit.name == "ref")


def run_verb(node, *words):
    """Returns the exit code, and all output on one line."""
    done = node.kvtierctl(*words)
    print(done.stdout, done.stderr)
    return done.returncode, " ".join((done.stdout + done.stderr).split())


def test_a_held_port_is_the_reason_and_the_unit_starts_when_it_is_free(node):
    restarts = node.client.control_unit("ref", "ACTION_STOP", 30).unit.restarts
    with socket.create_server(("127.0.0.1", node.engine_port)):
        code, text = run_verb(node, "start", "ref")
        assert code != 0
        assert ME in text
        for verb in (["status"], ["why", "ref"], ["events"]):
            assert ME in run_verb(node, *verb)[1]
        assert (engine(node).state, engine(node).restarts) == ("planned", restarts)
    node.wait_ready()
    assert engine(node).restarts == restarts + 1


def test_an_engine_is_asked_at_the_port_that_it_has_also_by_the_next_daemon(node):
    pid, port = engine(node).pid, free_ports(1)[0]
    node.configure({"engine": {"ref": {"port": port}}})
    node.engine_port = port
    node.client.reload(restart_changed=False)
    node.stop_daemon(signal.SIGKILL)
    killed_at = time.time()
    node.start_daemon()
    node.wait_ready()
    assert (engine(node).pid, engine(node).stale) == (pid, True)
    assert all(unit.since < killed_at for unit in node.status().units)
    wait_until(
        lambda: any(tier.name == "L1" and tier.HasField("age_seconds") for tier in node.status().tiers),
        30,
        "its metrics are read",
    )
    assert run_verb(node, "drain", "ref")[0] == 0
    assert [event.severity for event in node.client.events() if event.kind == "engine.drained"] == ["info"]
    node.restart_engine()
    assert not engine(node).stale


def test_a_program_that_is_gone_is_tried_once_and_the_advice_works(node):
    program = node.directory / "python"
    program.write_text(f'#!/bin/sh\nexec {MEMCACHE_PYTHON} "$@"\n')
    program.chmod(0o755)
    node.configure({"engine": {"ref": {"python": program}}})
    node.client.reload(restart_changed=False)
    moved, restarts = program.rename(node.directory / "moved"), engine(node).restarts
    assert f"cannot run '{program}': No such file" in run_verb(node, "restart", "ref")[1]
    failed = engine(node)
    assert (failed.state, failed.restarts) == ("failed", restarts + 1)
    assert str(program) in failed.reason
    moved.rename(program)
    assert run_verb(node, *failed.reason.rpartition("kvtierctl ")[2].split())[0] == 0


def problems_everywhere(node):
    """Returns the problems of ``status``, once the cluster's status, the page's data and the metric agree with them."""
    exporter = f"http://{node.read_settings()['observe']['exporter']}"

    def fetch(path):
        with urllib.request.urlopen(exporter + path, timeout=10) as response:
            return response.read().decode()

    status = node.kvtierctl("status", "--json")
    problems = json.loads(status.stdout)["problems"]
    assert status.returncode == run_verb(node, "status", "--cluster")[0] == (1 if problems else 0)
    shown = [with_unit_names(problem) for problem in problems]
    wait_until(lambda: json.loads(fetch("/status.json"))["problems"] == shown, what="the page agrees")
    wait_until(lambda: f"\nkvtierd_problems {len(problems)}" in fetch("/metrics"), what="the metric agrees")
    return problems


def test_a_failed_start_is_a_problem_during_the_next_start_and_a_first_start_is_none(node, tmp_path):
    def wait_for_start(after_failures):
        def is_starting():
            unit = engine(node)
            return unit.state == "starting" and unit.failed_starts.count == after_failures

        wait_until(is_starting, what=node.describe)

    failures = engine(node).failed_starts.count
    (tmp_path / "sitecustomize.py").write_text(LONG_LOAD)
    node.configure({"engine": {"ref": {"env": {"PYTHONPATH": str(tmp_path)}}}})
    node.client.reload(restart_changed=True)
    wait_for_start(failures)
    assert problems_everywhere(node) == []

    (tmp_path / "fail").touch()
    wait_for_start(failures + 1)
    assert problems_everywhere(node) == [
        InOrder("engine-ref", "not served", "out of memory", "kvtierctl rollback")
    ]
    assert run_verb(node, "status")[1].count("out of memory") == 1

    (tmp_path / "serve").touch()
    node.wait_ready()
    assert problems_everywhere(node) == []


def test_a_lock_that_is_a_directory_is_named_and_fatal(real_tier):
    lock = "/tmp/mmc_meta_service.lock"
    # The launcher makes the emulation's lock a file, so it is replaced after the launch.
    spoil = ["sh", "-c", 'rm "$0" && mkdir "$0" && exec "$@"', str(real_tier.root / META_LOCK_NAME)]
    unit = real_tier.spawn(
        "meta",
        [*spoil, MEMCACHE_PYTHON, str(SCRIPTS / "run_meta.py")],
        {"MMC_META_CONFIG_PATH": str(real_tier.write_meta_conf({}))},
    )
    assert unit.wait(60) in FATAL_EXITS, unit.output()
    assert "already running" in unit.output()
    assert f"{lock} (owner: uid {os.geteuid()}): Is a directory" in unit.output()
