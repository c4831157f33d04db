"""Without an endpoint: a provider that kvtierd does not start, and one that starts while a client is cut off."""

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtierd.emulator.build import ensure_driver
from kvtierd.memcache.rest import MetaClient
from kvtierd.node.planning.inputs import emulator_cache_directory
from kvtierd.workload.demo import free_ports
from tests.e2e.real_endpoint import Endpoint
from tests.support.nodes import RealNode
from tests.support.real_tier import RawClient, RealTier
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release]

SIZE = 4096


@pytest.fixture
def node() -> Iterator[RealNode]:
    with RealNode({"meta": {"endpoint": "direct"}, "engine": None}) as node:
        yield node


@pytest.fixture
def tier(node: RealNode) -> Iterator[RealTier]:
    """Starts clients in the node's pool."""
    tier = RealTier(node.directory / "run" / "emulation", ensure_driver(emulator_cache_directory()))
    tier.client_meta_port, tier.client_store_port = node.port, node.store_port
    tier.metrics_port = node.metrics_port
    yield tier
    for unit in tier.units:
        unit.kill()


def roles(tier: RealTier) -> dict[int, str]:
    return tier.ask(MetaClient.cluster_status).roles()


def events(node: RealNode) -> list[str]:
    return [event.kind for event in node.client.events()]


def holder_pid(node: RealNode) -> int:
    return next(unit.pid for unit in node.status().units if unit.kind == "pool" and unit.state == "ready")


class Network:
    """Carries the connections of the clients that start next, and can fail.

    It is an endpoint that remembers nothing, and so guards nothing. Unlike a plain relay it loses no role report.
    """

    def __init__(self, tier: RealTier, folder: Path) -> None:
        self._tier, direct = tier, (tier.client_meta_port, tier.client_store_port)
        tier.meta_port, tier.store_port = direct
        self._relay = Endpoint(tier, folder, tuple(free_ports(2)), reuse_gate=False)
        self.client = tier.client()
        self.rank = self.client.rank()
        tier.client_meta_port, tier.client_store_port = direct

    def fail(self) -> None:
        time.sleep(2.5)  # kvtierd samples the ranks every 2 s
        self.close()
        wait_until(lambda: self.rank not in roles(self._tier), 30, "the store has given the client up")

    def heal(self) -> None:
        (self._relay.folder / "e.state").unlink()
        self._relay.launch()
        wait_until(lambda: roles(self._tier).get(self.rank) == "proxy", 30, "the client is back")

    def close(self) -> None:
        self._relay.close()


@pytest.fixture
def connect(tier: RealTier, tmp_path: Path):
    with contextlib.ExitStack() as stack:
        yield lambda: stack.enter_context(contextlib.closing(Network(tier, tmp_path)))


def exchange(writer: RawClient, reader: RawClient, prefix: str) -> set[str]:
    """What the reader gets of new keys, once the writer can store them."""
    keys = [f"{prefix}-{number}" for number in range(20)]
    wait_until(lambda: writer.put_many(keys, size=SIZE) == [0] * len(keys), 40, "the pool takes keys")
    return set(reader.get_many(keys, size=SIZE))


def test_a_client_that_was_cut_off_while_a_holder_started_is_reported(node, tier, connect) -> None:
    writer, network = tier.client(), connect()
    node.client.control_unit(
        "pool-0", "ACTION_RESTART", 60.0
    )  # the store gives its last rank out again first
    client, rank, old = network.client, network.rank, holder_pid(node)
    network.fail()
    os.kill(old, signal.SIGKILL)
    wait_until(
        lambda: any(u.kind == "pool" and u.state == "ready" and u.pid != old for u in node.status().units),
        60,
        "a new holder",
    )
    time.sleep(2.5)
    network.heal()
    wait_until(lambda: "tier.purged" in events(node), 30, "the pool is purged")
    (report,) = (event for event in node.client.events() if event.kind == "tier.stale-ranks")
    assert f"rank {rank} " in report.message
    wait_until(
        lambda: exchange(writer, client, f"{time.time()}") == {"wrong"}, 30, "it has the dead one's memory"
    )

    node.client.control_unit("pool-0", "ACTION_RESTART", 60.0)  # as the event advises
    node.client.purge()
    assert exchange(writer, client, "mended") == {"ok"}
    assert events(node).count("tier.stale-ranks") == 1


def test_the_rank_of_a_foreign_provider_is_released_before_the_next_takes_it(node, tier, connect) -> None:
    network, foreign = connect(), tier.client(dram="64MB")
    used, client = foreign.rank(), network.client
    network.fail()
    foreign.unit.kill()
    network.heal()
    time.sleep(5)  # for kvtierd to see it
    successor = tier.client(dram="64MB")
    assert successor.rank() == used
    assert exchange(successor, client, "key") == {"ok"}
    assert "tier.stale-ranks" not in events(node)
