"""A master with two relay processes. The test plays node-b's endpoint."""

import asyncio
import dataclasses
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest

from kvtierd.base import tasks
from kvtierd.endpoint.commands.handlers import CommandHandlers
from kvtierd.endpoint.config import parse_config
from kvtierd.endpoint.connect.dial import Dialer
from kvtierd.endpoint.gate.reuse import ReuseGate
from kvtierd.endpoint.gate.wiring import LocalGate
from kvtierd.endpoint.inbound import listener as inbound
from kvtierd.endpoint.inbound import relay_pool
from kvtierd.endpoint.inbound.relay_pool import RelayPool, automatic_process_count
from kvtierd.endpoint.peers.certificates import HopTlsContexts
from kvtierd.endpoint.peers.channel import RelayChannel
from kvtierd.endpoint.peers.hop import ANSWER_BYTES, HELLO_BYTES, Hello, HopReply, HopVerdict, Port
from kvtierd.endpoint.service import EndpointService
from kvtierd.endpoint.state.machine import EndpointState
from kvtierd.endpoint.targets import Address, DirectTarget, HopTlsFiles, PeerTarget
from kvtierd.errors import EndpointError
from kvtierd.memcache import framing
from kvtierd.memcache.framing import Opcode
from tests.support import list_frames
from tests.support.endpoint_lab import (
    CLUSTER,
    NEVER_SECONDS,
    RANKED,
    Client,
    EndpointCluster,
    answer_of,
    exist,
)
from tests.support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow


MISS = framing.RESULT_NOT_FOUND


class Master:
    def __init__(self, cluster: EndpointCluster) -> None:
        self.node, self.fake, self.control = cluster["a"], cluster.fake, cluster["a"].control
        self.tls = HopTlsContexts(HopTlsFiles(**cluster["b"].config["tls"])).client_context()
        self.opened: list[Client] = []

    async def hello(self, port: Port, *, epoch: int = 1, generation: int = 0) -> tuple[Client, HopReply]:
        client = Client(*await asyncio.open_connection(self.node.ip, self.node.peer_port, ssl=self.tls))
        self.opened.append(client)
        client.writer.write(Hello(port, epoch, CLUSTER, "node-b", generation, joined=True).encode())
        return client, HopReply.decode(await client.reader.readexactly(ANSWER_BYTES))

    async def link(self) -> Client:
        client, _ = await self.hello(Port.META)
        client.writer.write(RANKED)
        await client.greeted()
        return client

    async def relays(self, field: str) -> list[int]:
        return [p[field] for p in (await self.control.status())["inbound"]["relay_processes"]]


@pytest.fixture
async def master(tmp_path: Path) -> AsyncIterator[Master]:
    cluster = EndpointCluster(tmp_path, "ab")
    master = Master(cluster)
    del cluster.nodes["b"]
    master.node.config |= {"relay_processes": 2, "handshake_seconds": NEVER_SECONDS}
    try:
        await cluster.start()
        yield master
        assert "Traceback" not in master.node.log
    finally:
        for client in master.opened:
            client.writer.transport.abort()
        await cluster.close()


def running(pid: int) -> bool:
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    except OSError:
        return False


def descriptors(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


async def test_meta_links_are_spread_and_a_cut_leaves_nothing_behind(master: Master) -> None:
    await master.node.until(lambda s: len(s["inbound"]["relay_processes"]) == 2)
    before = {pid: descriptors(pid) for pid in (master.node.process.pid, *await master.relays("pid"))}
    for _ in range(8):
        store, _ = await master.hello(Port.CONFIG_STORE)
        store.writer.write(b"hello")
        assert await store.reader.readexactly(5) == b"HELLO"
        assert answer_of(await (await master.link()).ask(exist(1))) == 0
    assert await master.relays("requests") == await master.relays("meta_links") == [4, 4]
    assert await master.control.cut() == 16
    for client in master.opened:
        await client.ended()
    await until(lambda: all(descriptors(pid) <= count + 1 for pid, count in before.items()))  # libuv's spare


async def test_modes_and_epochs_apply_in_every_process(master: Master) -> None:
    clients = [await master.link(), await master.link()]

    async def answers() -> list[int]:
        return [answer_of(await client.ask(exist(1))) for client in clients]

    await master.control.recover()
    assert await answers() == [MISS, MISS]
    await master.control.serve()
    for client in clients:
        await master.fake.freeze_in_call(client, exist(2))
        with pytest.raises(EndpointError, match="1 request in flight"):
            await master.control.quiesce(0.3, quiet_seconds=0)
        master.fake.frozen = False
        await client.frame()
    await master.control.quiesce(10, quiet_seconds=0)
    assert await answers() == [MISS, MISS]
    await master.control.serve()
    assert await answers() == [0, 0]
    assert (await master.hello(Port.META, epoch=2))[1].verdict == HopVerdict.DEPOSED
    assert await answers() == [MISS, MISS]


@pytest.mark.parametrize("ssds", [True, False])
async def test_a_peers_clearing_of_ssds_closes_the_pool_and_does_not_reach_the_metaservice(master, ssds):
    await master.node.until(lambda s: len(s["inbound"]["relay_processes"]) == 2)
    provider = await master.link()
    client = await master.link()
    provider.writer.write(list_frames.register(1, ssds=ssds))
    await master.node.until(lambda s: s["gate"]["ranks"])

    answer = await client.ask(list_frames.remove_all(1))

    assert answer.opcode == framing.Opcode.REMOVE_ALL
    assert answer_of(await client.ask(exist(2))) == (MISS if ssds else 0)
    assert (await master.control.status())["gate"]["in_doubt"] == ssds
    assert master.fake.seen.count(framing.Opcode.REMOVE_ALL) == (0 if ssds else 1)


async def test_a_killed_process_breaks_all_links_and_fences_nobody(master: Master) -> None:
    store, reply = await master.hello(Port.CONFIG_STORE)
    clients = [await master.link(), await master.link(), await master.node.client()]
    os.kill((await master.relays("pid"))[0], signal.SIGKILL)
    for client in (store, *clients):
        await client.ended()
    _, again = await master.hello(Port.META, generation=reply.connection_generation)
    assert again.verdict == HopVerdict.ACCEPTED
    await master.link()
    assert await master.relays("meta_links") == [1, 1]
    status = await master.control.status()
    assert (status["admission"], status["inbound"]["relay_failures"]) == ("survivors", 1)


async def test_a_command_waits_until_a_frozen_process_is_killed(master: Master) -> None:
    earlier = set(master.fake.writers)
    await master.link()
    (backend,) = master.fake.writers - earlier
    pid = (await master.relays("pid"))[(await master.relays("meta_links")).index(1)]
    os.kill(pid, signal.SIGSTOP)
    backend.write(
        framing.miss_answer(Opcode.IS_EXIST, 1, 1) + framing.encode_frame(Opcode.REPLICATE, 1, bytes(8))
    )
    await master.control.recover()
    assert f"relay process {pid} did not answer" in master.node.log
    await until(lambda: master.fake.seen and not running(pid))
    assert set(master.fake.seen) == {Opcode.REPLICATE}, (
        "the MetaService's request is answered, its answer is not"
    )


async def test_a_quiesce_fails_with_a_frozen_process(master: Master) -> None:
    await master.link()
    await master.link()
    os.kill((await master.relays("pid"))[0], signal.SIGSTOP)
    with pytest.raises(EndpointError) as caught:
        await master.control.quiesce(20, quiet_seconds=0)
    assert caught.value.stable_code == "endpoint.not-quiet"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
async def test_no_process_outlives_the_endpoint(master: Master, number: int) -> None:
    await master.link()
    frozen, other = await master.relays("pid")
    os.kill(frozen, signal.SIGSTOP)
    master.node.process.send_signal(number)
    await until(lambda: not any(map(running, (frozen, other, master.node.process.pid))))


def large_cluster(folder: Path, hosts: int, port: int = 1) -> dict[str, object]:
    peers = [{"name": f"host-{n}", "address": f"127.0.0.1:{port}"} for n in range(hosts)]
    return EndpointCluster(folder, "a")["a"].config | {"peers": peers}


async def test_automatic_processes_run_only_on_the_master(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64))
    service = EndpointService(parse_config(large_cluster(tmp_path, 9)))
    relays = service.peer_listener.relays
    await service.set_target(
        DirectTarget.parse({"meta": "127.0.0.1:1", "config_store": "127.0.0.1:2"}, "target"), 1
    )
    await relays.wait_started()
    processes = [p.process for p in relays.processes]
    await service.set_target(PeerTarget("host-0"), 2)
    assert (len(processes), relays.processes, relays.failures) == (2, [], 0)
    await until(lambda: all(p.returncode is not None for p in processes))


@pytest.mark.parametrize("becomes_master", [True, False])
async def test_a_successor_starts_its_processes_before_the_hold(tmp_path, monkeypatch, becomes_master):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64))
    service = EndpointService(parse_config(large_cluster(tmp_path, 9)))
    relays, command = service.peer_listener.relays, CommandHandlers(service).handle
    await service.set_target(PeerTarget("host-0"), 1)
    await command("serve", {})
    await command("start_relays", {})
    await relays.wait_started()
    processes = list(relays.processes)
    assert len(processes) == 2
    await command("hold", {"seconds": 60})
    await service.set_target(None, 2)
    if becomes_master:
        await command(
            "set_target", {"target": {"meta": "127.0.0.1:1", "config_store": "127.0.0.1:2"}, "epoch": 3}
        )
    await command("release", {})
    assert relays.processes == (processes if becomes_master else [])
    relays.stop_processes()
    await until(lambda: all(p.process.returncode is not None for p in processes))


@pytest.mark.parametrize(
    ("hosts", "cores", "count"), [(0, 1, 1), (8, 192, 1), (99, 192, 13), (99, 8, 4), (400, 192, 16)]
)
def test_the_automatic_number(hosts: int, cores: int, count: int) -> None:
    assert automatic_process_count(hosts, cores) == count


@pytest.mark.parametrize("program", ["/bin/false", "/nonexistent"])
async def test_the_endpoint_relays_when_no_process_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str
) -> None:
    monkeypatch.setattr(sys, "executable", program)
    relays = RelayPool(
        parse_config(large_cluster(tmp_path, 1)), None, print, print, LocalGate(ReuseGate(), print)
    )
    relays.grow_to(2)
    await relays.wait_started()
    assert relays.choose_relay() is relays.local_handle
    assert relays.failures >= 2
    relays.stop_processes()


async def test_supervisors_go_on_after_unexpected_errors(tmp_path, monkeypatch):
    monkeypatch.setattr(tasks, "_failures", {})
    relays = RelayPool(
        parse_config(large_cluster(tmp_path, 1)), None, print, print, LocalGate(ReuseGate(), print)
    )
    with mock.patch.object(relay_pool.RelayProcess, "sync", side_effect=KeyError("x")):
        relays.grow_to(2)
        await until(lambda: len(tasks.repeated_failures()) == 2)
        await relays.wait_started()  # links do not wait while the supervisors pause
    assert relays.failures >= 4
    await until(lambda: len(relays.processes) == 2)
    processes = [p.process for p in relays.processes]
    relays.stop_processes()
    await until(lambda: all(p.returncode is not None for p in processes))


async def test_the_listener_goes_on_after_unexpected_errors(tmp_path, monkeypatch):
    monkeypatch.setattr(tasks, "_failures", {})
    monkeypatch.setattr(inbound, "LISTEN_AGAIN_SECONDS", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = unused.getsockname()
    config = dataclasses.replace(parse_config(large_cluster(tmp_path, 1)), peer_listen=Address(*address))
    listener = EndpointService(config).peer_listener
    relay = listener.relays.local_handle
    relay.send = mock.Mock(side_effect=KeyError("x"))
    listening = asyncio.create_task(listener.run())
    for _ in range(2):
        await until(lambda: not listener._listen_error)
        reader, writer = await asyncio.open_connection(*address)
        assert await asyncio.wait_for(reader.read(), PATIENCE_SECONDS) == b""
        writer.close()
    assert [failure.name for failure in tasks.repeated_failures()] == ["listening for peers"]
    assert not relay.connections
    assert listening.cancel()
    await asyncio.wait([listening])


async def test_a_full_channel_keeps_the_order() -> None:
    received: list[int] = []
    ends = [RelayChannel(s, received.extend, print) for s in socket.socketpair(type=socket.SOCK_SEQPACKET)]
    for number in range(2000):
        ends[0].send([number])
    await until(lambda: received == list(range(2000)))
    for end in ends:
        end.close()


async def test_one_of_a_hundred_hosts_dials_one_link_at_a_time_beside_its_health_check(
    tmp_path: Path,
) -> None:
    hellos: list[tuple[bool, asyncio.StreamWriter]] = []

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        hellos.append((Hello.decode(await reader.readexactly(HELLO_BYTES)).health_check, writer))

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
        config = parse_config(large_cluster(tmp_path, 100, server.sockets[0].getsockname()[1]))
        dialer = Dialer(config, EndpointState(PeerTarget("host-0")), None)
        dials = [
            dialer.open(Port.META, asyncio.Protocol, NEVER_SECONDS, health_check=n == 2) for n in range(3)
        ]
        done = asyncio.gather(*dials, return_exceptions=True)
        await until(lambda: len(hellos) >= 2)
        assert sorted(check for check, _ in hellos) == [False, True]
        for index in range(3):
            await until(lambda index=index: len(hellos) > index)
            hellos[index][1].close()
        await done
