"""Calls that are under way when their link is closed."""

import asyncio
import socket
from types import SimpleNamespace

import grpc
import pytest

from kvtierd.cluster.peers.link import PeerLink
from kvtierd.cluster.peers.refusals import RefusalCounter
from kvtierd.errors import ClusterError
from tests.support.waiting import PATIENCE_SECONDS, until

CALLS = {
    "unary": lambda link: link.fetch_events(1, 0, PATIENCE_SECONDS),
    "view": lambda link: anext(link.watch(PATIENCE_SECONDS)),
    "logs": lambda link: anext(link.stream_logs("unit", 1, PATIENCE_SECONDS, follow=False)),
}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_closed_link_is_an_error_unless_the_caller_is_cancelled(call, is_cancelled):
    with socket.create_server(("127.0.0.1", 0)) as silent_peer:
        address = f"127.0.0.1:{silent_peer.getsockname()[1]}"
        security = SimpleNamespace(
            generation=0, channel=lambda _, options: grpc.aio.insecure_channel(address, options)
        )
        link = PeerLink("a", "x", "b", security, RefusalCounter())
        task = asyncio.ensure_future(CALLS[call](link))
        await until(lambda: link._methods)
        if is_cancelled:
            task.cancel()
        await link.close()
        await asyncio.wait([task])
    assert task.cancelled() == is_cancelled
    assert is_cancelled or isinstance(task.exception(), ClusterError)
