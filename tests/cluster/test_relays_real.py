"""Faults of the master's endpoint and its relay processes."""

import os
import signal
import time
from pathlib import Path

import pytest

from tests.cluster.faults import FaultRun, switch_over
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.waiting import wait_until
from tests.support.watch import TEXT

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]


def test_a_relay_process_is_killed_and_one_is_frozen() -> None:
    with Cluster(2, STATIC) as lab:
        master = lab[lab.wait_well(150)]
        endpoint = master.pid("endpoint-main")
        for count, (what, number) in enumerate((("killed", signal.SIGKILL), ("frozen", signal.SIGSTOP)), 1):
            with FaultRun(lab, f"a relay process {what}") as run:
                oldest, _ = Path(f"/proc/{endpoint}/task/{endpoint}/children").read_text().split()
                os.kill(int(oldest), number)
                wait_until(
                    lambda count=count: master.status().relay_failures == count,
                    what=lab.told,
                    limit_seconds=15,  # the manual says about 3 s for a frozen one
                )
                run.watch.wait_hits(time.monotonic(), set(lab.nodes), 60)
                run.settle(moved=False, serves_on=True)
            wait_until(lambda: master.status().relay_processes == 2, what=lab.told)
        assert master.pid("endpoint-main") == endpoint
        assert "relay processes: 2 running, 2 failed" in master.kvtierctl("status").stdout
        assert master.kvtierctl("logs", "endpoint").stdout.count("links are cut") == 2
        switch_over(lab, "switchover after the faults of relay processes")


@pytest.mark.release
def test_a_metaservice_that_hangs_over_its_killed_endpoint_is_restarted() -> None:
    with Cluster(2, STATIC) as lab:
        master = lab[lab.wait_well(150)]
        endpoint, holders = master.pid("endpoint-main"), [node.pid("pool-0") for node in lab.nodes.values()]
        with FaultRun(lab, "the master's endpoint killed during a replication") as run:
            try:
                for holder in holders:
                    os.kill(holder, signal.SIGSTOP)
                master.ask("new blocks, whose replication gets no reply " + TEXT)
                run.last(0.6)  # the MetaService replicates every 0.2 s
                run.now()
                os.kill(endpoint, signal.SIGKILL)
            finally:
                for holder in holders:
                    os.kill(holder, signal.SIGCONT)
            wait_until(lambda: master.pid("meta-main") not in (0, run.meta_pid), 40, lab.told)
            run.settle(moved=False)
