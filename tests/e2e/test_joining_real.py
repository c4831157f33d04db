"""A real standalone daemon joins a cluster when its settings are applied."""

import psutil
import pytest

from kvtierd.workload.demo import free_ports
from tests.support.demo_node import ask, kvtierctl
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


def listening(node: RealNode) -> set[int]:
    return {c.laddr.port for c in psutil.Process(node.daemon_pid).net_connections() if c.status == "LISTEN"}


def test_a_standalone_node_becomes_a_cluster_without_a_restart_of_the_daemon():
    with RealNode() as node:
        name = node.status().node
        assert not node.status().role
        assert 5500 not in listening(node)
        port, endpoint_port = free_ports(2)
        cluster = {
            "insecure": True,
            "port": port,
            "endpoint_port": endpoint_port,
            "mode": "static",
            "master": name,
            "peers": [{"name": name, "address": "127.0.0.1"}],
        }
        node.configure({"cluster": cluster})
        kvtierctl(node, "apply")
        wait_until(lambda: node.status().role == "master" and not node.status().problems, 90)
        assert port in listening(node)
        ask(node)
        assert node.stop_daemon() == 0
