"""A real standalone daemon joins a cluster when its settings are applied."""

import psutil
import pytest

from kvtierd.workload.demo import DemoNode, free_ports
from tests.support.demo_node import ask, kvtierctl, quiet
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


def add_cluster(node: DemoNode, text: str) -> int:
    """Appends ``[cluster]`` to the settings and returns the peer port."""
    port, endpoint_port = free_ports(2)
    with node.settings.open("a") as file:
        file.write(f"\n[cluster]\ninsecure = true\nport = {port}\nendpoint_port = {endpoint_port}\n{text}\n")
    return port


def listening(node: DemoNode) -> set[int]:
    return {c.laddr.port for c in psutil.Process(node.daemon_pid).net_connections() if c.status == "LISTEN"}


def test_a_standalone_node_becomes_a_cluster_without_a_restart_of_the_daemon():
    with DemoNode(quiet, pool="64MiB", orderly=False) as node:
        name = node.status().node
        assert not node.status().role
        assert 5500 not in listening(node)
        port = add_cluster(
            node, f'mode = "static"\nmaster = "{name}"\npeers = [{{name = "{name}", address = "127.0.0.1"}}]'
        )
        kvtierctl(node, "apply")
        wait_until(lambda: node.status().role == "master" and not node.status().problems, 90)
        assert port in listening(node)
        ask(node)
        assert node.stop_daemon() == 0
