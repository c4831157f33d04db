"""The endpoint's own check of its clients, which needs no packet filter."""

import os
import socket

import pytest

from tests.support.demo_node import ask, endpoint_status, kvtierctl
from tests.support.nodes import RealNode
from tests.support.strangers import NOBODY, as_account
from tests.support.waiting import PATIENCE_SECONDS, wait_until

pytestmark = pytest.mark.real


def is_admitted(node, uid=None):
    """Whether a connection of this process gets into the endpoint's table of clients, or is refused."""
    refused_before = endpoint_status(node)["refused"]
    connect = lambda: socket.create_connection(("127.0.0.1", node.port))  # noqa: E731

    def verdict():
        status = endpoint_status(node)
        if any(client["pid"] == os.getpid() and client["links"] for client in status["clients"]):
            return "admitted"
        return "refused" if status["refused"] > refused_before else None

    with connect() if uid is None else as_account(uid, connect):
        return wait_until(verdict, PATIENCE_SECONDS) == "admitted"


def test_only_units_and_named_users_may_use_the_pool():
    with RealNode() as node:
        assert ask(node).text
        # Neither the units nor the daemon's probes. The count of refusals also has those who gave up waiting.
        assert "no unit of this node" not in kvtierctl(node, "logs", "endpoint")
        assert not is_admitted(node)
        log = kvtierctl(node, "logs", "endpoint")
        assert f"(pid {os.getpid()}) is no unit of this node; to admit it" in log

        node.admit_own_programs()
        assert is_admitted(node)
        if os.geteuid() == 0:
            assert not is_admitted(node, NOBODY)
