"""Endpoints return the memory of connections that have ended."""

import contextlib
import socket

import psutil
import pytest

from kvtierd.memcache.framing import ANONYMOUS_HANDSHAKE, HANDSHAKE_ACCEPTED
from tests.e2e.hop_lab import HopCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real]


def test_memory_returns_to_its_level_after_many_tls_connections(tmp_path, driver):
    with contextlib.closing(HopCluster(tmp_path, driver, 2, None)) as cluster:
        cluster.start()

        def memory_bytes():
            readings = [psutil.Process(node.process.pid).memory_info() for node in cluster.nodes]
            return sum(reading.rss - reading.shared for reading in readings)

        limit_bytes = memory_bytes() + 5 * 1024**2
        with contextlib.ExitStack() as links:
            for _ in range(80):
                link = links.enter_context(socket.create_connection((cluster.b.host, cluster.b.ports[0]), 30))
                link.sendall(ANONYMOUS_HANDSHAKE)
                assert link.recv(2) == HANDSHAKE_ACCEPTED
            assert memory_bytes() > limit_bytes
        wait_until(lambda: memory_bytes() < limit_bytes, 120, "the memory is returned")
