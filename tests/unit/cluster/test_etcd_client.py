"""The reaction to each gRPC status code and to cluster ids, with gRPC servers that answer with them."""

import contextlib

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
    def __init__(self, code=None, text="", cluster_id=1):
        self.code, self.text, self.cluster_id = code, text, cluster_id
        self.server = grpc.aio.server()
        stubs.add_KVServicer_to_server(self, self.server)
        stubs.add_LeaseServicer_to_server(self, self.server)
        self.endpoint = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"

    async def Range(self, request, context):
        if self.code is not None:
            await context.abort(self.code, f"etcdserver: {self.text}")
        if self.cluster_id is None:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
        return pb.RangeResponse(header=pb.ResponseHeader(cluster_id=self.cluster_id))

    async def LeaseKeepAlive(self, requests, context):
        found = await self.Range([request async for request in requests], context)
        yield pb.LeaseKeepAliveResponse(header=found.header, TTL=7)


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


@contextlib.asynccontextmanager
async def etcd_of(*cluster_ids):
    """A client and members with these ids. One with ``None`` gives no answer."""
    members = [Member(cluster_id=cluster_id) for cluster_id in cluster_ids]
    client = EtcdClient(tuple(member.endpoint for member in members), None, attempt_seconds=20)
    try:
        for member in members:
            await member.server.start()
        yield client, members
    finally:
        await client.close()
        for member in members:
            await member.server.stop(None)


async def believed(client):
    """The cluster id of the first answer that the client passes on, within two rounds of all members."""
    for _ in range(2 * len(client.contacts)):
        with contextlib.suppress(EtcdError):
            return (await client.read(pb.RangeRequest())).header.cluster_id
    return None


def strangers(client):
    return [i for i, contact in enumerate(client.contacts.values()) if "another etcd" in contact.problem]


@pytest.mark.parametrize(
    ("cluster_ids", "accepted", "refused"),
    [
        ((1,), 1, []),
        ((2, 1, 1), 1, [0]),
        ((1, 2, 1), 1, [1]),
        ((1, None, 1), 1, []),
        ((2, None, None), None, []),
        ((2, 1, None), None, []),
        ((2, 1), None, []),
        ((1, None), 1, []),
        ((2, 2, 1, 1, 1), 1, [0, 1]),
    ],
)
async def test_the_first_cluster_id_is_that_of_most_endpoints(cluster_ids, accepted, refused):
    async with etcd_of(*cluster_ids) as (client, _):
        assert (await believed(client), strangers(client)) == (accepted, refused)


async def test_a_sound_etcd_is_read_at_the_first_call_and_has_no_problem():
    async with etcd_of(1, 1, 1) as (client, _):
        await client.read(pb.RangeRequest())
        assert [contact.problem for contact in client.contacts.values()] == ["", "", ""]


@pytest.mark.parametrize(
    ("cluster_ids", "accepted", "refused"),
    [
        ((1, 2, 1), 1, [1]),
        ((None, 2, None), None, [1]),
        ((None, None, 1), 1, []),
        ((2, 2, 2), 2, []),
        ((None, 2), None, [1]),
    ],
)
async def test_the_cluster_id_changes_only_with_most_endpoints(cluster_ids, accepted, refused):
    async with etcd_of(*(1 for _ in cluster_ids)) as (client, members):
        assert await believed(client) == 1
        for member, cluster_id in zip(members, cluster_ids, strict=True):
            member.cluster_id = cluster_id
        assert (await believed(client), strangers(client)) == (accepted, refused)


async def test_a_renewal_by_another_etcd_does_not_count():
    async with etcd_of(1, 1, 1) as (client, members):
        await believed(client)
        next(member for member in members if member.endpoint == client.endpoint).cluster_id = 0xAB
        with pytest.raises(EtcdError, match="cluster id ab, not 1") as raised:
            await client.keep_alive(1)
        assert not raised.value.refused
        assert (await client.keep_alive(1)).header.cluster_id == 1
