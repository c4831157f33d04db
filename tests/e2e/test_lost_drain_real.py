"""A daemon is killed while it drains the pool."""

import concurrent.futures
import signal

import pytest

from kvtierd.pool.drain import EXPIRY_SECONDS
from tests.support.demo_node import ask, endpoint_status
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real, pytest.mark.timeout(180)]


def test_the_drain_of_a_killed_daemon_is_shown_and_ends_soon():
    with RealNode() as node, concurrent.futures.ThreadPoolExecutor() as threads:
        ask(node)
        purge = threads.submit(node.kvtierctl, "purge", "--yes")
        wait_until(lambda: endpoint_status(node)["drains"], 30, node.describe)
        node.stop_daemon(signal.SIGKILL)
        assert purge.result().returncode != 0
        node.start_daemon()
        wait_until(lambda: "lookups miss" in str(node.notes()), 30, node.describe)

        wait_until(lambda: not node.notes(), what=node.describe, limit_seconds=EXPIRY_SECONDS + 5)
        hits = endpoint_status(node)["totals"]["lookup_hits"]
        ask(node, "another prompt, which is saved after the drain " * 20)
        node.restart_engine()
        ask(node, "another prompt, which is saved after the drain " * 20)
        assert endpoint_status(node)["totals"]["lookup_hits"] > hits
