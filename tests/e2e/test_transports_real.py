"""The emulated driver carries the real MemCache client's bytes between processes, on each protocol."""

import os
import shlex

import pytest

from kvtierd.emulator import DEVICE_MEMORY_START
from kvtierd.emulator.memory import shm_dir_for
from kvtierd.memcache.rest import MetaClient
from tests.support import netns_lab
from tests.support.card_links import link_down
from tests.support.interpreters import MEMCACHE_PYTHON
from tests.support.real_tier import RawClient, RealTier
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

BLOCK_BYTES = 64 * 1024
KEYS = [f"block-{n}" for n in range(40)]
DEVICE_PROTOCOLS = ["device_sdma", "device_rdma"]


def start_engine(tier: RealTier, device: int, dram: str = "0") -> RawClient:
    """A rank with a KV cache in device memory."""
    client = tier.client(device=device, dram=dram, max_dram="1GB")
    assert client.register_device_memory(address=DEVICE_MEMORY_START, size=64 * 1024**2) == 0
    return client


@pytest.mark.parametrize("protocol", ["host_shm", *DEVICE_PROTOCOLS])
def test_blocks_go_from_one_device_through_a_holder_to_another(real_tier: RealTier, protocol: str) -> None:
    real_tier.protocol = protocol
    real_tier.start_meta()
    real_tier.start_pool(dram="1GB", max_dram="1GB")
    writer, reader = start_engine(real_tier, 1), start_engine(real_tier, 2)
    assert set(writer.save_many(KEYS, size=BLOCK_BYTES)) == {0}
    assert reader.load_many([*KEYS, "absent"], size=BLOCK_BYTES) == ["ok"] * len(KEYS) + ["miss"]
    # Over device_rdma MemFabric copies only to memory that was registered.
    expected = "miss" if protocol == "device_rdma" else "ok"
    assert set(reader.get_many(KEYS, size=BLOCK_BYTES)) == {expected}


@pytest.mark.parametrize("protocol", DEVICE_PROTOCOLS)
def test_engines_hold_the_pool_and_a_killed_one_is_replaced(real_tier: RealTier, protocol: str) -> None:
    real_tier.protocol = protocol
    real_tier.start_meta()
    first = start_engine(real_tier, 0, dram="1GB")
    assert set(first.save_many(KEYS, size=BLOCK_BYTES)) == {0}  # into its own memory: there is no other
    second = start_engine(real_tier, 1, dram="1GB")
    assert set(second.load_many(KEYS, size=BLOCK_BYTES)) == {"ok"}

    first.unit.kill()
    wait_until(
        lambda: len(real_tier.ask(MetaClient.segments)) == 1,
        what="the dead rank's segment is gone",
        limit_seconds=10,
    )
    assert set(second.load_many(KEYS, size=BLOCK_BYTES)) == {"miss"}
    assert set(second.save_many(KEYS, size=BLOCK_BYTES)) == {0}
    replacement = start_engine(real_tier, 0, dram="1GB")
    assert set(replacement.load_many(KEYS, size=BLOCK_BYTES)) == {"ok"}
    if protocol == "device_sdma":  # the dead rank's memory is given back
        assert len(list(shm_dir_for(real_tier.root).glob("ascend-memory-*"))) == 2


@pytest.mark.parametrize(
    ("protocol", "victim", "heals"),
    [("device_sdma", "client", True), ("device_rdma", "client", False), ("device_rdma", "holder", False)],
)
def test_copies_fail_while_a_link_is_down(
    real_tier: RealTier, protocol: str, victim: str, heals: bool
) -> None:
    real_tier.protocol = protocol
    real_tier.start_meta()
    holder = real_tier.start_pool(dram="1GB", max_dram="1GB")
    client, idle = start_engine(real_tier, 1), start_engine(real_tier, 2)
    assert set(client.save_many(KEYS, size=BLOCK_BYTES)) == {0}

    with link_down(real_tier, holder.pid if victim == "holder" else client.unit.pid):
        assert client.save_many(["during"], size=BLOCK_BYTES) != [0]
        for _ in range(15):  # more tasks than the device's queue holds
            assert set(client.load_many(KEYS, size=BLOCK_BYTES)) == {"miss"}
        assert set(client.exist_many(KEYS)) == {1}

    assert set(idle.load_many(KEYS, size=BLOCK_BYTES)) == {"ok"}
    assert set(client.load_many(KEYS, size=BLOCK_BYTES)) == {"ok" if heals else "miss"}
    assert (client.save_many(["after"], size=BLOCK_BYTES) == [0]) == heals


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to become another user")
@pytest.mark.parametrize("protocol", DEVICE_PROTOCOLS)
def test_a_rank_may_have_another_user_and_pid_namespace(real_tier: RealTier, protocol: str) -> None:
    real_tier.protocol = protocol
    real_tier.start_meta()
    owner = start_engine(real_tier, 0, dram="1GB")
    # It keeps the right to read any file, since the checkout may be in root's home.
    apart = (
        "unshare --pid --fork --kill-child --mount-proc setpriv --reuid=65534 --regid=65534 --clear-groups"
        " --inh-caps=+dac_read_search --ambient-caps=+dac_read_search --securebits=+no_setuid_fixup"
        " --pdeathsig=KILL"
    )
    python = real_tier.work / "python-apart"
    python.write_text(f'#!/bin/sh\nexec {apart} {shlex.quote(MEMCACHE_PYTHON)} "$@"\n')
    python.chmod(0o755)
    real_tier.python = str(python)
    stranger = start_engine(real_tier, 1)
    assert set(stranger.save_many(KEYS, size=BLOCK_BYTES)) == {0}
    assert set(owner.load_many(KEYS, size=BLOCK_BYTES)) == {"ok"}


def test_device_rdma_reaches_a_rank_in_another_network_namespace(real_tier: RealTier) -> None:
    if why := netns_lab.why_not():
        pytest.skip(why)
    with netns_lab.NetLab(2) as net:
        here, there = net.hosts
        real_tier.protocol, real_tier.client_host = "device_rdma", net.address(here)
        real_tier.enter = net.enter(here)
        meta = real_tier.start_meta(
            wait=False,
            conf={
                "ock.mmc.meta_service_url": f"tcp://{net.address(here)}:{real_tier.meta_port}",
                "ock.mmc.meta_service.config_store_url": f"tcp://{net.address(here)}:{real_tier.store_port}",
            },
        )
        net.inside(here, lambda: real_tier.await_health(meta))
        writer = start_engine(real_tier, 0, dram="1GB")
        assert set(writer.save_many(KEYS, size=BLOCK_BYTES)) == {0}
        real_tier.enter = net.enter(there)
        reader = start_engine(real_tier, 0, dram="1GB")  # each host has a device 0
        assert set(reader.load_many(KEYS, size=BLOCK_BYTES)) == {"ok"}
