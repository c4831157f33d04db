import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtierd.base.sockets import parse_listeners
from kvtierd.host.network import read_nics, read_ports
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import Nic, PortOwner
from tests.unit.host.tree import plant

TCP = """  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:1388 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 31 1 0 100 0 0 10 0
   1: 00000000:1F40 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 32 1 0 100 0 0 10 0
   2: 0100007F:D431 0100007F:1388 01 00000000:00000000 00:00000000 00000000     0        0 33 1 0 20 4 30 10 -1
garbage
"""
TCP6 = """  sl  local_address                         remote_address                        st
   0: 00000000000000000000000001000000:1770 00000000000000000000000000000000:0000 0A 00000000:00000000
"""


@pytest.fixture
def taken() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def test_listeners_of_another_root(tmp_path: Path) -> None:
    view = HostView(plant(tmp_path, {"/proc/net/tcp": TCP, "/proc/net/tcp6": TCP6}))
    assert read_ports(view) == (
        PortOwner(address="127.0.0.1", port=5000),
        PortOwner(address="::1", port=6000),
        PortOwner(address="0.0.0.0", port=8000),
    )
    assert parse_listeners("") == []


def test_interfaces_of_another_root(tmp_path: Path) -> None:
    files = {
        "/sys/class/net/enp1s0/operstate": "up\n",
        "/sys/class/net/enp1s0/speed": "25000\n",
        "/sys/class/net/enp2s0/operstate": "down\n",
        "/sys/class/net/enp2s0/speed": "-1\n",
    }
    assert read_nics(HostView(plant(tmp_path, files))) == (
        Nic(name="enp1s0", speed_mbit=25000),
        Nic(name="enp2s0", up=False),
    )


def test_this_host(taken: int) -> None:
    nics = {nic.name: nic for nic in read_nics(HostView())}
    assert "127.0.0.1" in nics["lo"].addresses
    mine = [owner for owner in read_ports(HostView()) if owner.port == taken]
    assert [(owner.pid, bool(owner.process)) for owner in mine] == [(os.getpid(), True)]
