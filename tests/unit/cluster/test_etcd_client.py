"""The reaction to each gRPC status code, with a gRPC server that answers with it."""

from __future__ import annotations

import grpc
import pytest

from kvtierd.cluster.etcd.client import EtcdClient, EtcdError
from kvtierd.cluster.etcd.v3 import rpc_pb2 as pb
from kvtierd.cluster.etcd.v3 import rpc_pb2_grpc as stubs

REACTIONS = [
    ("CANCELLED", "request canceled", "next"),
    ("UNKNOWN", "context deadline exceeded", "next"),
    ("INVALID_ARGUMENT", "user name is empty", "refused"),
    ("DEADLINE_EXCEEDED", "context deadline exceeded", "next"),
    ("NOT_FOUND", "requested lease not found", "refused"),
    ("ALREADY_EXISTS", "", "refused"),
    ("PERMISSION_DENIED", "permission denied", "refused"),
    ("RESOURCE_EXHAUSTED", "mvcc: database space exceeded", "refused"),
    ("RESOURCE_EXHAUSTED", "too many requests", "next"),
    ("FAILED_PRECONDITION", "rpc not supported for learner", "next"),
    ("ABORTED", "", "next"),
    ("OUT_OF_RANGE", "too large lease TTL", "refused"),
    ("UNIMPLEMENTED", "", "next"),
    ("INTERNAL", "", "next"),
    ("UNAVAILABLE", "no leader", "next"),
    ("DATA_LOSS", "corrupt cluster", "next"),
    ("UNAUTHENTICATED", "invalid auth token", "refused"),
]


class Member(stubs.KVServicer, stubs.LeaseServicer):
    def __init__(self, code=None, text=""):
        self.code, self.text = code, text
        self.server = grpc.aio.server()
        stubs.add_KVServicer_to_server(self, self.server)
        stubs.add_LeaseServicer_to_server(self, self.server)
        self.endpoint = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"

    async def Range(self, request, context):
        if self.code is not None:
            await context.abort(self.code, f"etcdserver: {self.text}")
        return pb.RangeResponse()

    async def LeaseKeepAlive(self, requests, context):
        await self.Range([request async for request in requests], context)
        yield pb.LeaseKeepAliveResponse(TTL=7)


def test_every_code_has_a_row():
    assert {code for code, _, _ in REACTIONS} == set(grpc.StatusCode.__members__) - {"OK"}


@pytest.mark.parametrize("call", ["read", "keep_alive"])
@pytest.mark.parametrize(("code", "text", "reaction"), REACTIONS)
async def test_reaction(code, text, reaction, call):
    failing, healthy = members = Member(grpc.StatusCode[code], text), Member()
    client = EtcdClient((failing.endpoint, healthy.endpoint), None, attempt_seconds=20)

    def ask():
        return client.read(pb.RangeRequest()) if call == "read" else client.keep_alive(1)

    try:
        for member in members:
            await member.server.start()
        with pytest.raises(EtcdError) as raised:
            await ask()
        assert raised.value.refused == (reaction == "refused")
        assert client.endpoint == (healthy if reaction == "next" else failing).endpoint
        if reaction == "next":
            await ask()
    finally:
        await client.close()
        for member in members:
            await member.server.stop(None)
