import pytest

from kvtierd.errors import KvtierError
from kvtierd.workload.demo import free_ports
from kvtierd.workload.port_claims import BLOCK_PORTS, PortClaims


def test_nodes_that_have_not_started_yet_get_different_ports():
    ports = [port for _ in range(100) for port in free_ports(8)]
    assert len(set(ports)) == 800


def test_a_port_that_one_demo_has_chosen_and_not_bound_is_not_given_to_another():
    (chosen,) = free_ports(1)
    first_port = chosen - chosen % BLOCK_PORTS
    other_demo = PortClaims(range(first_port, first_port + BLOCK_PORTS))
    with pytest.raises(KvtierError, match="no free ports"):
        other_demo.take()
