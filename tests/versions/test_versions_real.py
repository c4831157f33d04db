"""The real daemon, endpoint and reference engine on the real wheels of each MemCache release."""

import asyncio
import contextlib
import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from kvtierd.base.http import http_request
from kvtierd.pool.state_machine import LOST_MEMBER_REMEDY
from tests.support.demo_node import TEXT, ask, endpoint_status, kvtierctl, units
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until
from tests.versions.interpreters import interpreter
from tests.versions.wheels import RELEASES, STALLS_IN_JOINS

pytestmark = [pytest.mark.real]
FIXTURES = Path(__file__).parents[1] / "fixtures" / "memcache"
ROUTES = (
    "/health",
    "/metrics",
    "/get_all_segments",
    "/api/v1/capacity/usage",
    "/api/v1/capacity/segment_remaining",
    "/api/v1/mf/cluster_status",
)
CASES = [
    (version, placement)
    for version in RELEASES
    for placement in ("engine", "standalone")
    if placement == "engine" or version >= "1.2"  # before, host_shm wants memory from every rank
]


def settings_for(version, placement, directory):
    python = interpreter(version, directory / "venv")
    settings = [{"pool": {"placement": placement}, "meta": {"python": python}}]
    if version == "1.0.0":  # it has no host_shm; a single rank needs no transport
        library = directory / "ordinary_pages.so"
        source = Path(__file__).with_name("ordinary_pages.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
        settings.append({"pool": {"dram": "1GiB", "protocol": "device_rdma"}})
        settings.append({"engine": {"ref": {"env": {"LD_PRELOAD": library}}}})
    if (version, placement) == ("1.2.0", "standalone"):  # as on A3: its host_shm wants memory from every rank
        settings.append({"pool": {"dram": "1GiB", "protocol": "device_sdma"}})
    return settings


@contextlib.contextmanager
def running(version, placement, directory):
    with RealNode(*settings_for(version, placement, directory), ready_seconds=90) as node:
        assert node.status().memcache_version == version
        wait_joined(node)
        yield node


def wait_joined(node):
    """Waits for an engine that has just started. Where its join can stall, it follows the manual's advice."""
    node.wait_ready()
    if node.status().memcache_version not in STALLS_IN_JOINS:
        return

    def has_joined():
        if "it has not joined yet" in units(node)["engine-ref"].reason:
            node.restart_engine()
        url = f"http://127.0.0.1:{node.engine_port}/metrics"
        metrics = asyncio.run(http_request(url, timeout_seconds=30)).body.decode()
        return re.search(r"^refengine:l3_attached\S* 1", metrics, re.MULTILINE)

    wait_until(has_joined, 120, "the engine joins the pool", max_poll_seconds=1)


def events(node, kind):
    return [event for event in node.client.events() if event.kind == kind]


def record_answers(node, version):
    """Renews what ``make test`` replays."""
    answers = {}
    for route in ROUTES:
        answer = asyncio.run(http_request(f"http://127.0.0.1:{node.metrics_port}{route}", timeout_seconds=5))
        answers[route] = {"status": answer.status, "body": answer.body.decode()}
    (FIXTURES / f"answers-{version}.json").write_text(json.dumps(answers, indent=1) + "\n")


def check_hit(node):
    assert "emptied: from L3" in kvtierctl(
        node, "verify", "ref", "--yes", "--length", "400", "--max-tokens", "2"
    )


@pytest.mark.parametrize(("version", "placement"), CASES)
def test_start_hit_killed_metaservice_and_hit_again(version, placement, tmp_path, record_property):
    record_property("memcache", (version, placement, "start, hit, killed MetaService, hit, restart, hit"))
    with running(version, placement, tmp_path) as node:
        first, before = ask(node), units(node)
        check_hit(node)
        if os.environ.get("RECORD") and placement == "engine":
            record_answers(node, version)
        assert ("has limits" in kvtierctl(node, "plan")) == (version != "1.3.0")

        os.kill(before["meta-main"].pid, signal.SIGKILL)
        assert ask(node, "Meanwhile: " + TEXT).text
        wait_until(lambda: events(node, "tier.kept" if version == "1.3.0" else "tier.purged"), 60)
        node.wait_ready()
        check_hit(node)
        assert ask(node).text == first.text
        assert {name for name, unit in units(node).items() if unit.pid != before[name].pid} == {"meta-main"}

        node.restart_engine()  # a newcomer to the new MetaService
        wait_joined(node)
        check_hit(node)
        assert ask(node).text == first.text
        kvtierctl(node, "purge", "--yes")


@pytest.mark.parametrize("version", [version for version in RELEASES if version not in STALLS_IN_JOINS])
def test_the_trial_passes(version, tmp_path, record_property):
    record_property("memcache", (version, "engine", "trial"))
    with contextlib.closing(RealNode(*settings_for(version, "engine", tmp_path))) as node:
        output = kvtierctl(node, "trial")
    assert f"MemCache {version}" in output
    assert output.count("1 block written and read back") == 2


def test_other_frames_of_an_admitted_release_turn_the_gate_off(tmp_path, record_property):
    record_property("memcache", ("1.2.1", "standalone", "admitted: the gate turns itself off"))
    python = interpreter("1.2.1", tmp_path / "venv")
    # The proof of hits would save blocks, and so cause the problem before the node has been seen well.
    settings = {
        "meta": {"python": python},
        "pool": {"admitted_memcache": ["1.2.1"]},
        "policy": {"prove_hits": False},
    }
    with RealNode(settings, ready_seconds=90) as node:
        check_hit(node)
        assert "cannot read" in endpoint_status(node)["gate"]["off_reason"]
        wait_until(lambda: any("reuse gate" in problem for problem in node.status().problems))

        os.kill(units(node)["meta-main"].pid, signal.SIGKILL)

        wait_until(lambda: events(node, "tier.purged"), 60)
        assert not events(node, "tier.kept")


@pytest.mark.parametrize("version", RELEASES)
def test_the_pool_is_drained_for_an_engine_that_holds_memory(version, tmp_path, record_property):
    record_property("memcache", (version, "engine", "hit, drain, stop"))
    with running(version, "engine", tmp_path) as node:
        check_hit(node)
        kvtierctl(node, "stop", "ref")
        assert "mode drain" in kvtierctl(node, "logs", "endpoint")
        status = endpoint_status(node)
        assert [row["rank"] for row in status["clients"] if row["provider"]] == [0]
        assert status["totals"]["lookup_hits"]
        assert status["totals"]["read_hits"]
        assert (status["drains"], status["overdue_drains"]) == (0, 0)
        assert not events(node, "tier.drain-overdue")


@pytest.mark.parametrize("version", RELEASES)
def test_a_planned_restart_of_the_metaservice_says_whether_blocks_are_kept(
    version, tmp_path, record_property
):
    record_property(
        "memcache", (version, "engine", "planned restart of the MetaService, blocks as announced")
    )
    with running(version, "engine", tmp_path) as node:

        def hits(prompt):
            flush = f"http://127.0.0.1:{node.engine_port}/reset_prefix_cache"
            asyncio.run(http_request(flush, method="POST", timeout_seconds=30))
            return ask(node, prompt).usage["kvtier"]["l3_tokens"] > 0

        wait_until(lambda: hits(TEXT[:200]), 30)
        note = node.client.control_unit("meta-main", "ACTION_RESTART", 60).note
        node.wait_ready()
        wait_until(lambda: hits("Afterwards: " + TEXT[:200]), 30)  # the engine uses the pool again
        assert hits(TEXT[:200]) == ("blocks are lost" not in note)


def test_a_holder_that_dies_with_an_old_metaservice_gets_a_remedy_that_works(tmp_path, record_property):
    record_property(
        "memcache", ("1.2.1", "standalone", "holder and MetaService killed together, remedy, hit")
    )
    with running("1.2.1", "standalone", tmp_path) as node:
        first, before = ask(node), units(node)
        for name in ("meta-main", "pool-0"):
            os.kill(before[name].pid, signal.SIGKILL)
        wait_until(lambda: LOST_MEMBER_REMEDY in node.status().tier_reasons, 60)
        assert ask(node).text == first.text
        kvtierctl(node, "stop", "--all")
        kvtierctl(node, "start", "--all")
        wait_joined(node)
        check_hit(node)
