"""Two hosts with a named master, and an observer of an election: the ways that need an operator, or no vote."""

import pytest

from tests.cluster.faults import FaultRun, lose_the_masters_host
from tests.support.cluster_lab import STATIC, Cluster

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


def test_two_hosts_and_an_operator() -> None:
    with Cluster(2, STATIC, {"cluster": {"relay_processes": 1}}) as lab:
        assert lab.wait_well(120) == "a"
        # Not the first one, which a new line would push out.
        last_line = lab["b"].kvtierctl("logs", "ref").stdout.splitlines()[-1]
        assert last_line in lab["a"].kvtierctl("logs", "ref", "--node", "b").stdout.splitlines()
        assert "standby" in lab["b"].kvtierctl("restart", "meta", "--wait").stdout
        assert not lab["b"].status().pending_restarts
        assert lab["b"].kvtierctl("promote").returncode != 0, "not without --force"
        with FaultRun(lab, "static: switchover") as run:
            done = lab["a"].kvtierctl("switchover", "b")
            assert done.returncode == 0, (done.stdout, done.stderr)
            run.settle(moved=True, planned=True)
        assert lab.master() == "b"
        with FaultRun(lab, "static: host lost, the other promoted", victim="b") as run:
            lab["b"].kill_host()
            assert lab["a"].alive
            run.now()
            done = lab["a"].kvtierctl("promote", "--force")
            assert done.returncode == 0, (done.stdout, done.stderr)
            run.settle(moved=True, gone={"b"})
        lab["b"].start_daemon()
        assert lab.wait_well(90) == "a", "who was replaced follows"


@pytest.mark.release
def test_an_observer_follows_and_is_never_the_master() -> None:
    with Cluster(3, observers=1) as lab:
        master = lab.wait_well(150)
        assert master != "d"
        lose_the_masters_host(lab, "three voters and an observer: the master's host lost")
        assert lab.master(but={master}) != "d"
