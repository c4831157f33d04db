"""Clients without endpoints: files and hosts file of a node led to another master, and real processes looked at."""

import asyncio
import json
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from kvtierd.cluster.leadership import PoolRank
from kvtierd.errors import HostError
from kvtierd.memcache.health import PoolState
from kvtierd.memcache.rest_replies import Segment, parse_cluster_status
from kvtierd.node.host_setup import load_stored_plan
from kvtierd.node.state import Node
from kvtierd.node.stores.plan import restore_plan
from kvtierd.plan.docker import docker_argv
from kvtierd.plan.model import DirectClient, DirectPlan, FileSpec, MetaAddress, NodePlan, PoolPlan, UnitSpec
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.pool.client_recovery import ClientRecovery, MetaServiceState
from kvtierd.pool.clients.find import find_clients
from kvtierd.pool.failover.direct import DirectClients, pool_ranks
from kvtierd.pool.failover.reconcile import ClientsTarget
from kvtierd.settings.section import RunnerSettings
from tests.support.hosts_file import address_of
from tests.support.mentions import InOrder
from tests.support.mocks import mock_of
from tests.support.node_lab import (
    make_node,
    make_pool,
)
from tests.support.stand_in_docker import StandInDocker
from tests.support.waiting import PATIENCE_SECONDS

NAME = "kvtierd-meta.prod-1"
CONF = "conf/mmc-local-pool.conf"


def direct_node(directory: Path, *, port: int = 5000, argv: tuple[str, ...] = ("engine",)) -> Node:
    """A node of three with one pool holder (by file) and one engine (by name)."""
    (directory / "hosts").write_bytes(b"127.0.0.1 localhost")
    conf = directory / CONF
    direct = DirectPlan(
        alias=NAME, master="a", addresses={n: f"127.0.21.{i}" for i, n in enumerate("abc", 1)},
        port=port, config_store_port=port + 1,
        clients=(
            DirectClient(unit="kvtier-pool-0", means="conf", why="x"),
            DirectClient(unit="kvtier-engine-e", means="alias", why="y"),
        ),
    )  # fmt: skip
    plan = NodePlan(
        node="b", master="a", series="emulated", direct=direct,
        meta=MetaAddress(
            client_meta_url=f"tcp://{NAME}:{port}", client_config_store_url=f"tcp://{NAME}:{port + 1}",
            server_meta_url=f"tcp://127.0.21.2:{port}", server_config_store_url=f"tcp://127.0.21.2:{port + 1}",
            metrics_url="http://127.0.0.1:8000",
        ),
        pool=PoolPlan(dram_bytes_per_provider=64),
        files=(FileSpec(path=str(conf), content=f"url = tcp://127.0.21.1:{port}\n"),),
        units=(
            UnitSpec(id="kvtier-pool-0", kind="pool", name="0", argv=("pool",), files=(str(conf),)),
            UnitSpec(id="kvtier-engine-e", kind="engine", name="e", argv=argv),
        ),
    )  # fmt: skip
    node = make_node(directory, plan=restore_plan(plan.model_dump()))
    node.backend.output = ["kvtierd-pool ready rank=3 device=0 seconds=0.1"]
    return node


def clients_of(node: Node, recovery=None) -> DirectClients:
    """As a new daemon would find them."""
    return DirectClients(node, recovery or ClientRecovery(), hosts_file=node.state_dir / "hosts")


async def test_files_and_name_are_led_and_a_new_daemon_knows_it(tmp_path: Path) -> None:
    node = direct_node(tmp_path)
    clients = clients_of(node)
    assert clients.target == ClientsTarget(0, "")
    await clients.point_at_master(4, "c")
    assert (tmp_path / CONF).read_text() == "url = tcp://127.0.21.3:5000\n"
    assert (tmp_path / "hosts").read_bytes().startswith(b"127.0.0.1 localhost\n")
    assert address_of((tmp_path / "hosts").read_bytes(), NAME) == "127.0.21.3"
    kept = load_stored_plan(node.settings, print)
    assert kept is not None
    assert kept.master == "c"
    assert clients.target == clients_of(node).target == ClientsTarget(4, "c")
    assert clients_of(node).instance_id == "epoch 4"


async def test_a_plan_that_points_elsewhere_is_led_anew(tmp_path: Path) -> None:
    node = direct_node(tmp_path)
    clients = clients_of(node)
    before = node.plan
    await clients.point_at_master(4, "c")
    node.plan = before  # as a reload with old knowledge leaves it
    assert clients.target == ClientsTarget(4, "")
    await clients.point_at_master(4, "c")
    assert clients.target == ClientsTarget(4, "c")


async def test_somebody_else_s_line_is_an_error_and_nothing_counts_as_led(tmp_path: Path) -> None:
    node = direct_node(tmp_path)
    clients = clients_of(node)
    (tmp_path / "hosts").write_text(f"10.9.9.9 {NAME}\n")
    with pytest.raises(HostError) as caught:
        await clients.point_at_master(4, "c")
    assert caught.value.stable_code == "hosts.foreign-line"
    assert clients.target == ClientsTarget(0, "")
    with pytest.raises(HostError):
        await clients.point_at_master(4, "stranger")


async def test_a_container_s_own_hosts_file_is_changed_too(tmp_path: Path) -> None:
    docker, file = StandInDocker(tmp_path), tmp_path / "container-hosts"
    file.write_text("127.0.0.1 localhost\n")
    inode = file.stat().st_ino
    docker.container("kvtier-engine-e", hosts=file)
    tools = Toolchain(
        python=sys.executable, run_meta_script="x", run_pool_script="y", docker=str(docker.path)
    )
    settings = RunnerSettings(runner="docker", image="i")
    node = direct_node(
        tmp_path, argv=docker_argv(tools, settings, name="kvtier-engine-e", env={}, command=())
    )
    node.supervisor.show("kvtier-engine-e", pid=4711)
    await clients_of(node).point_at_master(4, "c")
    assert address_of(file.read_bytes(), NAME) == "127.0.21.3"
    assert file.stat().st_ino == inode, "the container sees this file by its inode"


def test_nobody_starts_towards_another_master_or_before_the_survivors(tmp_path: Path) -> None:
    clients = clients_of(direct_node(tmp_path))
    assert clients.why_not_start(4, up=True, is_open=True) == InOrder("clients", "master")
    asyncio.run(clients.point_at_master(4, "c"))
    assert clients.why_not_start(5, up=True, is_open=True) == InOrder("clients", "master")
    assert clients.why_not_start(4, up=False, is_open=False) == InOrder("MetaService", "c")
    assert "existing clients" in (clients.why_not_start(4, up=True, is_open=False) or "")
    assert clients.why_not_start(4, up=True, is_open=True) is None


CLIENT = """
import socket, sys, time
links = [socket.create_connection((sys.argv[1], int(p))) for p in sys.argv[2:]]
print("linked", flush=True)
time.sleep(60)
"""


@pytest.mark.slow
async def test_links_rank_role_and_memory_of_real_processes_are_looked_at(tmp_path: Path) -> None:
    with socket.create_server(("127.0.21.3", 0)) as meta:
        port = meta.getsockname()[1]
        with socket.create_server(("127.0.21.3", port + 1)) as store:
            node = direct_node(tmp_path, port=port)
            link = make_pool(node)
            clients = clients_of(node, link.recovery)
            await clients.point_at_master(4, "c")
            ports = {"pool": (port, port + 1), "lost": (port + 1,)}
            processes = {
                name: subprocess.Popen(
                    [sys.executable, "-c", CLIENT, "127.0.21.3", *map(str, dialled)], stdout=subprocess.PIPE
                )
                for name, dialled in ports.items()
            }
            try:
                for process in processes.values():
                    assert process.stdout is not None
                    await asyncio.to_thread(process.stdout.readline)
                node.supervisor.show("kvtier-pool-0", pid=processes["pool"].pid)
                node.supervisor.show("kvtier-engine-e", pid=processes["lost"].pid)

                async def look(ranks: dict[int, PoolRank]) -> set[str]:
                    found = await find_clients(node, link, node.plan)
                    link.recovery.step(MetaServiceState(4, True, True, ranks), found, 0.0)
                    return set(link.recovery.awaited)

                right = {3: PoolRank(3, "provider", True, 64)}
                assert "kvtier-pool-0" in await look({3: PoolRank(3, "unknown", True, 64)})
                assert "kvtier-pool-0" in await look({})
                assert await look(right) == {"kvtier-engine-e"}
                assert clients.awaited_count == 1
                node.detached.set_detached("kvtier-engine-e", "1")
                assert not await look(right), "an operator took its L3 off"
            finally:
                for process in processes.values():
                    process.kill()
                    process.wait(PATIENCE_SECONDS)
            store.close()


def test_the_pool_s_members_for_the_others() -> None:
    cluster = parse_cluster_status(
        json.dumps(
            {"mf_cluster": [{"server": {"aliveRanks": [0], "groupManager": {"ranks": [
                {"rank": 0, "role": "provider", "state": "RANK_ACTIVE"},
                {"rank": 1, "role": "proxy", "state": "RANK_ACTIVE"},
            ]}}}]}
        ).encode()
    )  # fmt: skip
    segment: Any = mock_of(Segment, rank=0, total_bytes=64)
    pool = PoolState(capacity=None, segments=(segment, segment), cluster=cluster)  # type: ignore[arg-type]
    assert pool_ranks(pool) == (PoolRank(0, "provider", True, 128), PoolRank(1, "proxy", False, 0))
    assert pool_ranks(None) == ()
