"""A new pool holder takes the rank of one whose end the MetaService has not reported to the other clients."""

import asyncio
import contextlib
import signal
import sys
import time
from pathlib import Path

import pytest

from kvtierd.memcache.release_ranks import release_free_ranks
from kvtierd.memcache.rest import MetaClient
from kvtierd.workload.demo import free_ports
from tests.e2e.real_endpoint import SIZE, Endpoint, await_roles
from tests.support.delays import is_waiting, set_delays
from tests.support.real_tier import RawClient, RealTier, Unit
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real]


@pytest.mark.parametrize("together", [True, False], ids=["dies-with-the-metaservice", "dies-later"])
def test_old_and_new_clients_share_the_new_holders_memory(
    real_tier: RealTier, tmp_path: Path, together: bool
) -> None:
    tier = real_tier
    with contextlib.closing(Endpoint(tier, tmp_path, tuple(free_ports(2)))) as front:
        meta, holder, survivor = tier.start_meta(), tier.start_pool(), tier.client()
        roles = tier.ask(MetaClient.cluster_status).roles()
        meta.kill()
        if together:
            holder.kill()
        tier.start_meta()
        if not together:
            front.await_back(2, 30)
            await_roles(tier, front, roles)
            holder.kill()
        front.await_back(1, 30)
        await_roles(tier, front, {survivor.rank(): "proxy"})
        wait_until(lambda: not tier.ask(MetaClient.pool_state).segments, 30, "the old memory has left")
        front.do("serve")
        front.do("admit", "all")
        tier.start_pool()
        assert tier.ask(MetaClient.cluster_status).roles() == roles, "the rank was not reused"
        newcomer = tier.client()
        # MemCache may tell a client of the new memory 2 s late, and its saves fail until then.
        check_shared_memory(survivor, newcomer)


@pytest.mark.parametrize("endpoint_restarts", [False, True])
def test_a_provider_that_closes_and_joins_again_has_new_memory(
    real_tier: RealTier, tmp_path: Path, endpoint_restarts: bool
) -> None:
    """As an engine with memory of its own does when its L3 is detached and attached."""
    tier = real_tier
    with start_endpoint(tier, tmp_path / "a") as front:
        meta, provider, survivor = tier.start_meta(), tier.client(dram="64MB"), tier.client()
        roles = tier.ask(MetaClient.cluster_status).roles()
        meta.kill()
        tier.start_meta()
        front.await_back(2, 30)
        await_roles(tier, front, roles)
        provider.close()
        if endpoint_restarts:
            front.close()
            front.launch()
            front.await_back(1, 30)
        await_roles(tier, front, {survivor.rank(): "proxy"})
        front.do("serve")
        front.do("admit", "all")
        assert provider.init() == 0
        assert tier.ask(MetaClient.cluster_status).roles() == roles, "the rank was not reused"
        check_shared_memory(survivor, provider)


WITHOUT_GUARD = """
import runpy
from kvtierd.endpoint.relay.rank_reuse import RankReuseGuard
RankReuseGuard.is_replacing_memory = False
runpy.run_module("kvtierd.endpoint", run_name="__main__")
"""


class UnguardedEndpoint(Endpoint):
    """Lets a client use the pool while it replaces a provider's memory."""

    program = (sys.executable, "-c", WITHOUT_GUARD)


@pytest.mark.parametrize(
    ("kind", "outcome"), [(Endpoint, "miss"), (UnguardedEndpoint, "wrong")], ids=["guarded", "control"]
)
def test_a_client_that_is_slow_to_unmap_a_holder_saves_nothing_into_its_old_memory(
    real_tier, tmp_path, kind, outcome
):
    """The MetaService grants the new holder's memory without waiting for the clients to map it."""
    tier = real_tier
    tier.protocol = "device_sdma"

    with start_endpoint(tier, tmp_path / "a", kind) as front:
        meta = tier.start_meta()
        holder = tier.start_pool(dram="1GB", max_dram="1GB")
        slow = tier.device_client(1)
        roles = tier.ask(MetaClient.cluster_status).roles()
        meta.kill()
        tier.start_meta()
        front.await_back(2, 30)
        await_roles(tier, front, roles)
        front.do("serve")
        front.do("admit", "all")
        wait_until(lambda: slow.save_many(["back"], size=SIZE) == [0], what="the client has caught up")

        set_delays(tier.root, unmap_seconds=3600, pid=slow.unit.pid)
        holder.stop()
        wait_until(lambda: 0 not in tier.ask(MetaClient.cluster_status).alive, what="its rank is free")
        tier.start_pool(dram="1GB", max_dram="1GB")
        assert tier.ask(MetaClient.cluster_status).roles() == roles, "the rank was not reused"
        wait_until(lambda: is_waiting(tier.root, "unmap", slow.unit.pid), what="the client unmaps")
        reader = tier.device_client(2)
        wait_until(lambda: reader.save_many(["served"], size=SIZE) == [0], what="the pool takes saves")

        slow.save_many(["early"], size=SIZE)
        assert reader.load_many(["early"], size=SIZE) == [outcome]

        set_delays(tier.root, unmap_seconds=0, pid=slow.unit.pid)
        if kind is UnguardedEndpoint:
            return  # its next save would race with the unmapping
        wait_until(lambda: slow.save_many(["late"], size=SIZE) == [0], what="the client saves again")
        assert reader.load_many(["late"], size=SIZE) == ["ok"]


def start_endpoint(
    tier: RealTier, folder: Path, kind: type[Endpoint] = Endpoint
) -> contextlib.closing[Endpoint]:
    """The clients that start from now on use it. Several share the MetaService, so none can have the gate."""
    folder.mkdir()
    return contextlib.closing(kind(tier, folder, tuple(free_ports(2)), reuse_gate=False))


def check_shared_memory(survivor: RawClient, newcomer: RawClient) -> None:
    assert newcomer.put("new", size=SIZE) == 0
    read_until_right(survivor, "new")
    wait_until(lambda: survivor.put("old", size=SIZE) == 0, 20, "the pause after a killed endpoint has ended")
    assert newcomer.get_into("old", size=SIZE) == "ok"


@pytest.mark.parametrize("reused", [True, False], ids=["same-rank", "new-rank"])
def test_a_client_catches_up_with_a_holder_that_joined_in_its_absence(
    real_tier: RealTier, tmp_path: Path, reused: bool
) -> None:
    tier = real_tier
    tier.start_meta()
    with start_endpoint(tier, tmp_path / "a"):
        ports = tier.client_meta_port, tier.client_store_port
        first = [tier.start_pool(), tier.client().unit] if reused else [tier.client().unit, tier.start_pool()]
        with start_endpoint(tier, tmp_path / "b") as cut_off:
            survivor = tier.client()
            time.sleep(1.5)  # the endpoint saves its clients
            cut_off.close()
            for unit in first:
                unit.kill()
            wait_until(lambda: not tier.ask(MetaClient.cluster_status).alive, 30, "all have left")
            wait_until(lambda: not tier.ask(MetaClient.pool_state).segments, 30, "the old memory has left")
            tier.client_meta_port, tier.client_store_port = ports
            tier.start_pool()
            newcomer = tier.client()
            assert tier.ask(MetaClient.cluster_status).roles() == {0: "provider", 1: "proxy"}
            cut_off.launch()
            check_shared_memory(survivor, newcomer)


def test_a_client_whose_own_rank_was_taken_misses(real_tier: RealTier, tmp_path: Path) -> None:
    tier = real_tier
    tier.start_meta()
    with start_endpoint(tier, tmp_path / "a"):
        ports = tier.client_meta_port, tier.client_store_port
        holder, writer = tier.start_pool(), tier.client()
        with start_endpoint(tier, tmp_path / "b") as cut_off:
            survivor = tier.client()
            time.sleep(1.5)  # the endpoint saves its clients
            cut_off.close()
            holder.kill()
            wait_until(lambda: not tier.ask(MetaClient.pool_state).segments, 30, "the old memory has left")
            tier.client_meta_port, tier.client_store_port = ports
            tier.start_pool()
            assert tier.ask(MetaClient.cluster_status).roles()[survivor.rank()] == "provider"
            wait_until(lambda: writer.put("key", size=SIZE) == 0, what="the pool is back", limit_seconds=15)
            cut_off.launch()
            wait_until(lambda: any(row["back"] for row in cut_off.status()["clients"]), 30, "it has a link")
            cut_off.give_quick_misses(survivor)
            for _ in range(60):
                assert survivor.get_into("key", size=SIZE) == "miss"
                time.sleep(0.1)


@pytest.mark.timeout(180)
def test_a_holder_that_stays_is_never_unmapped(real_tier: RealTier, tmp_path: Path) -> None:
    """The config store introduces all ranks again 32 s after its start."""
    tier = real_tier
    with start_endpoint(tier, tmp_path / "a") as front:
        meta, _, client = tier.start_meta(), tier.start_pool(), tier.client()
        roles = tier.ask(MetaClient.cluster_status).roles()
        meta.kill()
        tier.start_meta()
        started = time.monotonic()
        await_roles(tier, front, roles)
        front.do("serve")
        wait_until(lambda: client.put("key", size=SIZE) == 0, what="the pool is back", limit_seconds=15)
        time.sleep(max(0, started + 28 - time.monotonic()))
        while time.monotonic() < started + 36:
            assert client.get_into("key", size=SIZE) == "ok"


def test_without_an_endpoint_only_free_ranks_are_released(real_tier: RealTier) -> None:
    tier = real_tier
    meta, holder, survivor = tier.start_meta(), tier.start_pool(), tier.client()
    meta.kill()
    holder.kill()
    for _ in range(8):  # without an endpoint, only a restart brings back a lost role report
        meta = tier.start_meta()
        with contextlib.suppress(AssertionError):
            wait_until(
                lambda: tier.ask(MetaClient.cluster_status).roles() == {1: "proxy"},
                what="it is back",
                limit_seconds=5,
            )
            break
        meta.kill()
    asyncio.run(release_free_ranks("127.0.0.1", tier.store_port, 16))
    tier.start_pool()
    newcomer = tier.client()
    asyncio.run(release_free_ranks("127.0.0.1", tier.store_port, 16))
    check_shared_memory(survivor, newcomer)


def test_no_provider_joins_while_clients_go_on_without_the_store(real_tier: RealTier, tmp_path: Path) -> None:
    """After a planned stop a client is served at once. It returns to the config store with its next heartbeat."""
    tier = real_tier
    with start_endpoint(tier, tmp_path / "a") as front:
        meta, holder, survivor = tier.start_meta(), tier.start_pool(), tier.client()
        provider = tier.client(dram="64MB", init=False)
        assert survivor.put("before", size=SIZE) == 0
        front.do("quiesce", 5.0)
        survivor.unit.signal(signal.SIGSTOP)  # or its heartbeat would decide whether the test shows anything
        meta.kill()
        holder.kill()
        tier.start_meta()
        wait_until(lambda: front.status()["backend"]["reachable"], what="the MetaService is back")
        front.do("serve")
        front.do("admit", "all")
        assert provider.init() == 0
        assert provider.rank() == 0, "the rank was not reused"
        assert provider.put("first", size=SIZE) == 0
        survivor.unit.signal(signal.SIGCONT)
        read_until_right(survivor, "first")


def test_a_client_that_missed_a_replacement_waits_for_that_provider(
    real_tier: RealTier, tmp_path: Path
) -> None:
    """The next MetaService hears from the new provider only after the client is back."""
    tier = real_tier
    meta = tier.start_meta()
    with start_endpoint(tier, tmp_path / "a") as front:
        ports = tier.client_meta_port, tier.client_store_port
        holder = tier.start_pool()
        with start_endpoint(tier, tmp_path / "b") as cut_off:
            survivor = tier.client()
            cut_off.process.terminate()
            cut_off.process.wait(10)
            tier.client_meta_port, tier.client_store_port = ports
            provider = replace(tier, holder)
            assert provider.put("key", size=SIZE) == 0
            front.do("quiesce", 5.0)
            provider.unit.signal(signal.SIGSTOP)
            meta.kill()
            tier.start_meta()
            cut_off.launch()
            cut_off.await_back(1, 30)
            cut_off.do("serve")  # not the provider's endpoint, which would then discard the late list
            provider.unit.signal(signal.SIGCONT)
            read_until_right(survivor, "key")


def test_clients_whose_processes_cannot_be_found_are_guarded_too(real_tier: RealTier, tmp_path: Path) -> None:
    """Their endpoint sees other processes than theirs, as in a container."""
    tier = real_tier
    tier.start_meta()
    with start_endpoint(tier, tmp_path / "a", BlindEndpoint):
        ports = tier.client_meta_port, tier.client_store_port
        holder = tier.start_pool()
        with start_endpoint(tier, tmp_path / "b", BlindEndpoint) as cut_off:
            survivor = tier.client()
            assert survivor.put("before", size=SIZE) == 0
            assert [row["pid"] for row in cut_off.status()["clients"]] == [0]
            time.sleep(1.5)  # the endpoint saves its clients
            cut_off.close()
            tier.client_meta_port, tier.client_store_port = ports
            provider = replace(tier, holder)
            assert provider.put("key", size=SIZE) == 0
            cut_off.launch()
            read_until_right(survivor, "key")


class BlindEndpoint(Endpoint):
    """Runs in a pid namespace of its own."""

    program = ("unshare", "--map-current-user", "--pid", "--mount-proc", "--kill-child", *Endpoint.program)


def replace(tier: RealTier, holder: Unit) -> RawClient:
    """Kills the only provider and starts another, which gets its rank."""
    provider = tier.client(dram="64MB", init=False)
    holder.kill()
    wait_until(lambda: not tier.ask(MetaClient.pool_state).segments, 30, "the old memory has left")
    assert provider.init() == 0
    assert provider.rank() == 0, "the rank was not reused"
    return provider


def read_until_right(client: RawClient, key: str) -> None:
    """The client may miss at first, but never reads wrong bytes."""
    deadline = time.monotonic() + 20
    while (result := client.get_into(key, size=SIZE)) != "ok":
        assert result != "wrong"
        assert time.monotonic() < deadline, result
