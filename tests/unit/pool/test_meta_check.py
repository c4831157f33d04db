"""Whose sockets count when the MetaService is in a container."""

import asyncio
import os
import socket

import pytest

from kvtierd.pool.meta_check import check_meta
from tests.support.stand_in_docker import StandInDocker


@pytest.fixture
def docker(tmp_path):
    return StandInDocker(tmp_path)


def check(address, pid, container):
    return asyncio.run(check_meta("http://127.0.0.1:9", {address}, pid, container=container))


def test_the_container_s_process_is_looked_at_not_docker_s_client(docker):
    with socket.create_server(("127.0.0.1", 0)) as listening:
        docker.container("kvtier-meta-main", os.getpid())
        problem = check(listening.getsockname(), 1, ("kvtier-meta-main", str(docker.path)))
    assert "does not listen" not in problem
    assert "/health" in problem


def test_a_container_that_docker_does_not_know_is_said(docker):
    problem = check(("127.0.0.1", 1), os.getpid(), ("kvtier-meta-main", str(docker.path)))
    assert "the container kvtier-meta-main" in problem
