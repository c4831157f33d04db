"""A node of a release and one of this checkout share a pool."""

import sys

import pytest

from kvtierd.base.releases import PREVIOUS_RELEASE
from tests.support.cluster_lab import Cluster
from tests.support.releases import CHECKOUT, install, unpack
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]


def start_with(node, python):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "executable", python)
        patch.chdir("/")
        node.start_daemon()


def ranks(lab, master):
    status = lab[master].status()
    return (
        status.tier_state == "joinable"
        and next(t.capacity_bytes for t in status.tiers if t.name == "L3") >> 26
    )


@pytest.mark.parametrize("master", ["a", pytest.param("b", marks=pytest.mark.release)])
def test_the_previous_release_shares_the_pool_and_its_upgrade_restarts_nothing(master, tmp_path):
    lab = Cluster(2, {"cluster": {"mode": "static", "master": master}})
    try:
        python = install(unpack(PREVIOUS_RELEASE, tmp_path / "release"), tmp_path / "a")
        start_with(lab["a"], python)
        wait_until(lambda: lab["a"].pid("endpoint-main"), 60, lab.told)
        lab["b"].start_daemon()
        wait_until(lambda: ranks(lab, master) == 2 and lab["a"].pid("engine-ref"), 120, lab.told)
        for node in lab.nodes.values():
            wait_until(lambda n=node: (unit := n.unit("engine-ref")) and unit.state == "ready", 60, lab.told)
        conf = (lab["b"].directory / "state/conf/mmc-local.conf").read_text()
        assert "max.dram.size = 1TB" in conf
        assert "full restart" not in str(lab["b"].status().notes)

        before = [unit.pid for node in lab.nodes.values() for unit in node.status().units]
        install(CHECKOUT, tmp_path / "a")
        lab["a"].stop_daemon()
        start_with(lab["a"], python)
        lab.wait_well()
        assert [unit.pid for node in lab.nodes.values() for unit in node.status().units] == before
        for node in lab.nodes.values():
            assert "full restart" not in str(node.status().notes)
        wait_until(lambda: "restart endpoint" in str(lab["a"].status().notes), 30, lab.told)
        assert ("restarts kvtier-pool-0" in str(lab["a"].status().notes)) == (master == "b")
        assert "restart endpoint" not in str(lab["b"].status().notes)
    finally:
        lab.close()
