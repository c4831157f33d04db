"""The placeholders' servers, which any local user can reach."""

import asyncio
import contextlib

import pytest

from kvtierd.gateway import placeholder_servers
from kvtierd.gateway.placeholder_servers import MAX_HEAD_BYTES, PlaceholderServers


@pytest.fixture
async def servers():
    with contextlib.closing(PlaceholderServers()) as made:
        yield made


@pytest.fixture
async def send(servers):
    ports = await servers.open(["m"])
    with contextlib.ExitStack() as stack:

        async def send(data):
            reader, writer = await asyncio.open_connection("127.0.0.1", ports["m"])
            stack.callback(writer.close)
            writer.write(data)
            return reader

        yield send


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"GET /health HTTP/1.1\r\n\r\n", b"200"),
        (b"GET /v1/models HTTP/1.1\r\n\r\n", b"200"),
        (b"GET /metrics HTTP/1.1\r\n\r\n", b"404"),
        (b"POST /v1/completions HTTP/1.1\r\n\r\n{}", b"503"),
        pytest.param(b"\xff" * MAX_HEAD_BYTES, b"503", id="no HTTP"),
    ],
)
async def test_it_is_healthy_and_refuses_requests(send, data, status):
    reader = await send(data)
    assert (await reader.readline()).split()[1] == status


async def test_a_name_keeps_its_port_and_names_are_limited(servers, monkeypatch):
    monkeypatch.setattr(placeholder_servers, "MAX_MODELS", 2)
    ports = await servers.open(["b", "c"])
    assert await servers.open(["a", "c"]) == {"c": ports["c"]}


async def test_idle_connections_make_room_for_new_ones(send, monkeypatch):
    monkeypatch.setattr(placeholder_servers, "MAX_CONNECTIONS", 1)
    monkeypatch.setattr(placeholder_servers, "CONNECTION_SECONDS", 3600)
    idle = await send(b"")
    asking = await send(b"GET /health HTTP/1.1\r\n\r\n")
    assert await idle.read() == b""
    assert b"200" in await asking.readline()
