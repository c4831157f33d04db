"""A peer hangs up just when the relay hands its TLS connection to the next protocol.

The race lasts for one turn of the event loop, so the test tries all turns around it.
"""

import asyncio
import socket

import pytest
import uvloop

from kvtierd.endpoint.inbound.peer_relay import PeerRelay, RelayTimes
from kvtierd.endpoint.peers.certificates import HopTlsContexts
from kvtierd.endpoint.peers.hop import Hello, HopReply, HopVerdict, Port
from kvtierd.endpoint.targets import HopTlsFiles
from tests.support.endpoint_lab import CLUSTER, NEVER_SECONDS, Authority
from tests.support.waiting import until

ACCEPTED = HopReply(HopVerdict.ACCEPTED, 1).encode()


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    authority = Authority(tmp_path_factory.mktemp("certificates"))
    return HopTlsContexts(HopTlsFiles(**authority.issue("node-b", "127.0.0.1")))


def after_turns(turns, action):
    if turns <= 0:
        action()
    else:
        asyncio.get_running_loop().call_soon(after_turns, turns - 1, action)


@pytest.mark.parametrize("port", Port)
@pytest.mark.parametrize("lead_turns", range(-4, 6))
def test_a_peer_that_hangs_up_at_its_admission_leaves_no_connection(certificates, port, lead_turns):
    """The MetaService accepts nobody else while one connection owes it a handshake."""

    async def hang_up_and_admit(backend):
        messages = []
        relay = PeerRelay(RelayTimes(*[NEVER_SECONDS] * 3), certificates, messages.append, gate=None)
        accepted, dialed = socket.socketpair()
        relay.receive(["accept", 1, accepted])
        _, peer = await asyncio.open_connection(
            sock=dialed, ssl=certificates.client_context(), server_hostname="any"
        )
        peer.write(Hello(port, 1, CLUSTER, "node-b").encode())
        await until(lambda: messages)

        admitted = asyncio.Event()
        after_turns(-lead_turns, peer.transport.abort)
        after_turns(lead_turns, lambda: relay.receive(["admit", 1, ACCEPTED.hex(), backend]))
        after_turns(lead_turns, admitted.set)
        await admitted.wait()
        await until(lambda: messages[-1][0] == "closed", 5)

    backend, meta_service = socket.socketpair()
    with meta_service:
        uvloop.run(hang_up_and_admit(backend))
        assert meta_service.recv(1, socket.MSG_DONTWAIT) == b""
