"""``[meta] kill_silent_after`` on a real node whose MetaService is frozen."""

import os
import signal

import pytest

from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real]
BEYOND_THE_DEFAULT_SECONDS = 13


def test_a_frozen_metaservice_is_left_alone_until_a_time_is_written():
    with RealNode({"meta": {"kill_silent_after": "never"}}) as node:
        pid = node.pid("meta-main")
        os.kill(pid, signal.SIGSTOP)

        def degraded_at():
            events = node.client.events()
            return next((e.at for e in events if e.kind == "degraded" and "meta" in e.unit), None)

        since = wait_until(degraded_at, 60)
        wait_until(lambda: node.status().at > since + BEYOND_THE_DEFAULT_SECONDS, 60, max_poll_seconds=1)
        assert node.pid("meta-main") == pid

        node.configure({"meta": {"kill_silent_after": "5s"}})
        kvtierctl(node, "reload")
        wait_until(lambda: node.pid("meta-main") not in {0, pid}, 60)
