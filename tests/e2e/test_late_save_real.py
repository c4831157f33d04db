"""A save from before a crash of the MetaService outlasts the pause of saves, beside a real daemon."""

import os
import signal

import pytest

from kvtierd.node.planning.inputs import emulation_root
from kvtierd.settings import load_settings
from tests.support.delays import is_waiting, set_delays
from tests.support.demo_node import ask
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real, pytest.mark.timeout(180)]


def purges(node: RealNode) -> list[str]:
    return [event.message for event in node.client.events() if event.kind == "tier.purged"]


def test_the_pause_is_no_problem_and_a_later_end_of_the_save_purges_the_pool():
    with RealNode() as node:
        root = emulation_root(load_settings(node.settings))
        engine_pid = node.pid("engine-ref")
        set_delays(root, copy_seconds=600, pid=engine_pid)
        ask(node)
        wait_until(lambda: is_waiting(root, "copy", engine_pid), 30, node.describe)
        os.kill(node.pid("meta-main"), signal.SIGKILL)
        wait_until(lambda: (status := node.status()).saves_paused and not status.problems, 30, node.describe)
        wait_until(lambda: not node.status().saves_paused, 30, node.describe)
        assert purges(node) == []

        set_delays(root, copy_seconds=0, pid=engine_pid)
        (purge,) = wait_until(lambda: purges(node), 20, node.describe)
        assert "outlasted its lease" in purge
        node.wait_ready()
