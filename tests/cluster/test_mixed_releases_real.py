"""A live upgrade spans one release: from the previous one it costs nothing, and the one before gets the refusal."""

import json
import os
import re

import psutil
import pytest

from kvtierd import __version__
from kvtierd.base.releases import PREVIOUS_RELEASE, TOO_OLD
from tests.cluster.mixed_cluster import MixedCluster
from tests.e2e.model_files import write_model
from tests.support.cluster_lab import LEASE, hits
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, errors, reference_texts
from tests.support.gateway_lab import wait_for_workers
from tests.support.releases import TOO_OLD_RELEASE
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]

ENGINE = "engine-ref"


def wait_for_hits(lab, writer, reader):
    wait_until(lambda: hits(lab, writer, reader), 60, lab.told)


@pytest.mark.parametrize("master", ["a", pytest.param("b", marks=pytest.mark.release)])
def test_the_previous_release_shares_the_pool_and_its_upgrade_restarts_nothing(master, tmp_path):
    with MixedCluster(tmp_path, {"cluster": {"master": master}}) as lab:
        lab.run_release("a", PREVIOUS_RELEASE)
        lab.run_release("b", "checkout")
        lab.wait_well()
        wait_for_hits(lab, "a", "b")
        assert "max.dram.size = 1TB" in (lab["b"].directory / "state/conf/mmc-local.conf").read_text()

        before = lab.unit_pids()
        lab.run_release("a", "checkout")
        lab.wait_well()
        assert lab.unit_pids() == before
        wait_until(lambda: "restart endpoint" in str(lab["a"].status().notes), 30, lab.told)
        assert ("restarts kvtier-pool-0" in str(lab["a"].status().notes)) == (master == "b")
        assert "restart endpoint" not in str(lab["b"].status().notes)
        assert "full restart" not in str([node.status().notes for node in lab.nodes.values()])


def test_only_an_upgraded_node_shows_the_cluster_in_the_cas_directory(tmp_path):
    def ask(*command):
        return json.loads(lab.run_in_ca_directory(*command, "--json").stdout)

    with MixedCluster(tmp_path, tls=True) as lab:
        lab.run_release("a", PREVIOUS_RELEASE)
        error = ask("engines")["error"]
        assert (error["code"], error["why"]) == ("control.unsupported", "its kvtierd is older than 0.8.0")

        lab.run_release("b", "checkout")
        lab.wait_well()
        nodes = ask("status", "--cluster")["nodes"]
        assert [(node["this_node"], node["engines_ready"]) for node in nodes] == [(False, 1), (True, 1)]


def test_three_nodes_are_upgraded_under_traffic_with_no_failed_request_and_no_restart(tmp_path):
    with MixedCluster(tmp_path, {"gateway": {"nodes": ["a"]}}, count=3, mode=LEASE) as lab:
        for name, node in lab.nodes.items():
            node.configure({"engine": {"ref": {"host": lab.addresses[name]}}})
            lab.start_release(name, PREVIOUS_RELEASE)
        wait_until(lambda: all(node.pid(ENGINE) for node in lab.nodes.values()), 120, lab.told)
        lab.wait_well()
        wait_for_workers(lab["a"], 3)
        url = f"http://127.0.0.1:{lab['a'].read_settings()['gateway']['port']}"
        before = lab.unit_pids()

        with Load(url, reference_texts(url), clients=2, pause_seconds=0.1) as load:
            for name, node in lab.nodes.items():
                load.wait_for_more(20)
                assert node.status().version == PREVIOUS_RELEASE
                lab.run_release(name, "checkout")
                lab.wait_well()
                wait_for_workers(lab["a"], 3)
                assert node.status().version == __version__
            for node in lab.nodes.values():
                kvtierctl(node, "apply")
            load.wait_for_more(50)
            # The way back, on the node that has stored the most.
            lab.run_release("a", PREVIOUS_RELEASE)
            lab.wait_well()
            wait_for_workers(lab["a"], 3)
            load.wait_for_more(20)
        assert "state.damaged" not in {event.kind for event in lab["a"].client.events()}
        assert errors(load.answers) == []
        assert lab.unit_pids() == before


def refused_peers(node):
    records = json.loads(node.kvtierctl("status", "--json").stdout)["problem_records"]
    return [record["subject"] for record in records if record["code"] == TOO_OLD.code]


def test_the_release_before_is_refused_as_peer_and_as_endpoint_until_the_step_is_taken(tmp_path):
    with MixedCluster(tmp_path) as lab:
        old, new = lab["a"], lab["b"]
        lab.run_release("a", TOO_OLD_RELEASE)
        lab.run_release("b", PREVIOUS_RELEASE)
        lab.wait_well()
        engines = [old.pid(ENGINE), new.pid(ENGINE)]

        lab.run_release("b", "checkout")
        wait_until(lambda: refused_peers(new) == ["a"], 30, lab.told)
        assert f"a runs {TOO_OLD_RELEASE}" in kvtierctl(new, "peers", code=1)
        assert json.loads(kvtierctl(old, "status", "--json", code=1))["error"]["code"] == TOO_OLD.code
        assert lab.master() == "a"
        deferred = new.kvtierctl("restart", ENGINE, "--wait", "3")
        assert (deferred.returncode, new.pid(ENGINE)) == (1, engines[1])
        assert f"a runs {TOO_OLD_RELEASE}" in deferred.stderr

        units = [unit.pid for unit in old.status().units]
        lab.start_release("a", "checkout")
        wait_until(lambda: not old.alive, 60, lab.told)
        assert old.stop_daemon() == os.EX_CONFIG
        assert f"kvtier-endpoint-main runs {TOO_OLD_RELEASE}" in old.log()
        assert all(map(psutil.pid_exists, units))

        lab.run_release("a", PREVIOUS_RELEASE)
        wait_until(lambda: refused_peers(new) == [], 30, lab.told)
        wait_until(lambda: new.pid(ENGINE) not in {0, engines[1]}, 60, lab.told)  # the deferred restart
        engines[1] = new.pid(ENGINE)
        lab.wait_well()
        kvtierctl(old, "restart", "endpoint")
        lab.wait_well()
        lab.run_release("a", "checkout")
        lab.wait_well()
        wait_for_hits(lab, "a", "b")
        assert [old.pid(ENGINE), new.pid(ENGINE)] == engines


def test_the_units_of_the_release_before_are_refused_until_they_restart_under_the_previous_one(tmp_path):
    write_model(model := tmp_path / "model")
    settings = {"gateway": {"nodes": ["a"]}, "engine": {"ref": {"model": str(model)}}}
    with MixedCluster(tmp_path, settings, count=1) as lab:
        node = lab["a"]

        def try_upgrade():
            """Returns the units that the daemon refuses, and goes back to the previous release."""
            lab.start_release("a", "checkout")
            wait_until(lambda: not node.alive, 60, lab.told)
            assert node.stop_daemon() == os.EX_CONFIG
            refusal = node.log().rpartition("a live upgrade needs")[2]
            lab.run_release("a", PREVIOUS_RELEASE)
            lab.wait_well()
            return set(re.findall(rf"kvtier-(\w+)-\w+ runs {TOO_OLD_RELEASE}", refusal))

        for release in (TOO_OLD_RELEASE, PREVIOUS_RELEASE):
            lab.run_release("a", release)
            lab.wait_well()
        kvtierctl(node, "restart", "gateway")  # in place, which keeps the launcher
        assert try_upgrade() == {"endpoint", "engine", "gateway"}

        for step in ("restart endpoint", f"restart {ENGINE}", "stop gateway", "start gateway"):
            kvtierctl(node, *step.split())
            lab.wait_well()
        before = lab.unit_pids()
        lab.run_release("a", "checkout")
        lab.wait_well()
        assert (node.status().version, lab.unit_pids()) == (__version__, before)


def test_a_refused_master_still_yields_to_a_promoted_one(tmp_path):
    with MixedCluster(tmp_path) as lab:
        lab.run_release("a", TOO_OLD_RELEASE)
        wait_until(lambda: lab["a"].pid("meta-main"), 60, lab.told)
        lab.run_release("b", "checkout")
        wait_until(lambda: refused_peers(lab["b"]) == ["a"], 30, lab.told)
        kvtierctl(lab["b"], "promote", "--force")
        assert lab.master() == "b"
        wait_until(lambda: lab["b"].pid("meta-main"), 60, lab.told)
        assert lab["a"].unit("meta-main").pid == 0


def test_with_all_units_stopped_the_release_before_is_upgraded_directly(tmp_path):
    with MixedCluster(tmp_path, count=1) as lab:
        node = lab["a"]
        lab.run_release("a", TOO_OLD_RELEASE)
        lab.wait_well()
        kvtierctl(node, "stop", "--all")
        lab.start_release("a", "checkout")
        wait_until(lambda: node.unit(ENGINE), 60, lab.told)
        kvtierctl(node, "start", "--all")
        lab.wait_well()
        assert (node.status().version, node.pid(ENGINE) > 0) == (__version__, True)
