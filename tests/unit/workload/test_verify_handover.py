"""What verify --handover advises when its request is refused. The hand-over itself is proved in tests/gateway."""

import asyncio
from types import SimpleNamespace

import pytest

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.verify.steps import ProofOptions
from kvtierd.gateway.client import GatewayError
from kvtierd.workload.verify_handover import prove_handover
from tests.support.mentions import raises_code


@pytest.mark.parametrize(("status", "advice"), [(400, "lower --length"), (401, "--api-key-file")])
async def test_a_refused_request_says_what_to_change(status, advice):
    async def refuse(reader, writer):
        await reader.readuntil(b"}")
        writer.write(b"HTTP/1.1 %d No\r\nContent-Length: 0\r\n\r\n" % status)
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        gateway = SimpleNamespace(url=f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        decoder = pb.GatewayWorker(model="m", role="decode", state="in", handover="bootstrap")
        with raises_code(GatewayError, "gateway.refused", str(status)) as raised:
            await prove_handover(gateway, [decoder], None, ProofOptions(seed=1), None)
    assert advice in raised.value.hint


async def test_an_unreadable_key_file_says_how_to_give_another(tmp_path):
    gateway = SimpleNamespace(url="http://127.0.0.1:1")
    decoder = pb.GatewayWorker(model="m", role="decode", state="in", handover="bootstrap")
    with raises_code(GatewayError, "gateway.no-key", "missing.key") as raised:
        await prove_handover(gateway, [decoder], None, ProofOptions(seed=1), str(tmp_path / "missing.key"))
    assert "--api-key-file" in raised.value.hint
