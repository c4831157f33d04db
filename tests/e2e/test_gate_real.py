"""The reuse gate costs a healthy pool nothing, and catches a save that ends too late."""

import asyncio
import contextlib
import os
import signal
import time

import pytest

from kvtierd.endpoint.gate.list_status import ListStatus
from kvtierd.endpoint.gate.lost_leases import LEASE_SECONDS
from kvtierd.memcache.key_lists import PLACE, REMOVE
from tests.support import full_pool
from tests.support.demo_node import endpoint_status, kvtierctl, units
from tests.support.full_pool import LARGE_BYTES, client_of, clients_of, event_kinds, listed_keys, pool_node
from tests.support.simulated_providers import Crowd, SimulatedProvider
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real]

HOLDERS = 8
POOL_BLOCKS = (128 << 20) // LARGE_BYTES
BATCH_KEYS = 32
PAUSE_SECONDS = 5.0


def save_layerwise(client, keys):
    """Returns how many keys got memory."""
    granted = [
        key
        for key, ok in zip(keys, client.begin_layerwise_save(keys=keys, size=LARGE_BYTES), strict=True)
        if ok
    ]
    if granted:
        assert not any(client.end_layerwise_save(keys=granted, size=LARGE_BYTES))
    return len(granted)


def save_for(client, seconds):
    """Saves a tenth of the pool a second. Returns the share of the keys that failed."""
    saved = tried = 0
    ends_at = time.monotonic() + seconds
    while (now := time.monotonic()) < ends_at:
        saved += save_layerwise(client, [f"{now}-{number}" for number in range(BATCH_KEYS)])
        tried += BATCH_KEYS
        time.sleep(0.15)
    return 1 - saved / tried


@contextlib.contextmanager
def paused(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.mark.cluster
def test_a_paused_provider_costs_no_save_and_a_silent_endpoint_only_that_providers():
    with pool_node({"pool": {"dram": "128MiB", "holders": HOLDERS}}) as node, client_of(node) as client:
        client.fill(prefix="old", count=POOL_BLOCKS, size=LARGE_BYTES, batch=16)
        save_for(client, 2)
        holder = units(node)["pool-1"].pid

        with paused(holder):
            save_for(client, PAUSE_SECONDS)
            assert endpoint_status(node)["gate"]["outdated_lists"] >= 1
        assert endpoint_status(node)["gate"]["refused_saves"] == 0
        wait_until(lambda: not endpoint_status(node)["gate"]["outdated_lists"])
        save_for(client, 2)
        assert full_pool.metric(node, "stored_keys") >= 0.75 * POOL_BLOCKS  # an eviction goes down to 80 %

        # The control.
        with full_pool.unconfirmed_notices(node), paused(holder):
            failed_share = save_for(client, PAUSE_SECONDS)
        assert endpoint_status(node)["gate"]["refused_saves"] > 0
        assert 0 < failed_share < 2 / HOLDERS


def test_blocks_that_were_saved_twice_outlive_a_restart():
    twice = [f"twice{number}" for number in range(20)]
    at_once = [f"at-once{number}" for number in range(20)]
    with pool_node() as node, clients_of(node, 2) as (first, second):
        assert save_layerwise(first, twice) == len(twice)
        assert all(first.begin_layerwise_save(keys=at_once, size=LARGE_BYTES))
        assert all(second.begin_layerwise_save(keys=at_once, size=LARGE_BYTES))
        assert not any(first.end_layerwise_save(keys=at_once, size=LARGE_BYTES))
        time.sleep(1.0)  # the MetaService has listed them
        assert not any(second.end_layerwise_save(keys=at_once, size=LARGE_BYTES))
        assert save_layerwise(second, twice) == len(twice)

        kvtierctl(node, "restart", "meta")

        full_pool.wait_until_usable(first)
        assert set(first.get_many(twice + at_once, size=LARGE_BYTES)) == {"ok"}


@pytest.mark.parametrize(
    ("reuse_gate", "too_early"), [(True, "miss"), (False, "wrong")], ids=["gate", "control"]
)
def test_the_end_of_a_removed_save_does_not_complete_the_keys_next_save(
    real_tier, endpoint, reuse_gate, too_early
):
    endpoint(reuse_gate=reuse_gate)
    real_tier.start_meta()
    real_tier.start_pool()
    first, second = real_tier.client(), real_tier.client()
    block = {"keys": ["key"], "size": LARGE_BYTES}
    assert first.begin_layerwise_save(**block) == [True]
    assert second.remove("key") == 0
    assert second.begin_layerwise_save(**block) == [True]

    assert first.end_layerwise_save(**block) == [0, 0]

    assert first.get_many(**block) == [too_early]
    assert second.end_layerwise_save(**block) == [0, 0]
    assert first.get_many(**block) == ["ok"]


@pytest.mark.cluster
@pytest.mark.parametrize("reuse_gate", [None, False], ids=["default", "control-without-the-gate"])
def test_a_save_that_outlasts_a_crash_and_its_lease_leaves_no_wrong_block(reuse_gate):
    keys = [f"late{number}" for number in range(16)]
    with pool_node({"pool": {"reuse_gate": reuse_gate}}) as node, clients_of(node, 2) as (late, other):
        assert all(late.begin_layerwise_save(keys=keys, size=LARGE_BYTES))
        granted_by = time.monotonic()
        full_pool.kill_metaservice(node)
        full_pool.wait_until_usable(other)
        assert time.monotonic() - granted_by > LEASE_SECONDS - 1, "no save may begin while the lease lasts"
        full_pool.wait_until_usable(late)
        assert other.fill(prefix="new", count=100, size=LARGE_BYTES) == 100
        purges = event_kinds(node).count("tier.purged")

        late.end_layerwise_save(keys=keys, size=LARGE_BYTES)

        wrong_blocks = other.read_blocks(keys=listed_keys(node))["wrong"]
        if reuse_gate is False:
            assert wrong_blocks > 0
            return
        assert wrong_blocks == 0
        wait_until(lambda: event_kinds(node).count("tier.purged") > purges)
        full_pool.wait_until_usable(other)
        assert other.read_blocks(keys=listed_keys(node))["wrong"] == 0


class UnansweringProvider(SimulatedProvider):
    """Takes its first change of the list, and answers only when told to, as one whose SSD is slow."""

    first_change = None

    def change_list(self, sequence, changes):
        additions = [entry for operation, entry in changes if operation != REMOVE]
        if additions and self.first_change is None:
            self.first_change = (sequence, changes)
            self.being_added = {PLACE.unpack_from(entry)[1] for entry in additions}
        else:
            super().change_list(sequence, changes)

    def answer(self):
        super().change_list(*self.first_change)


@pytest.mark.cluster
def test_the_metaservice_grants_no_memory_that_a_provider_may_be_writing_to_its_ssd(real_tier):
    """That is all that protects a block on its way to an SSD, once the gate is off."""
    real_tier.start_meta()
    crowd = Crowd([0], blocks=100, provider=UnansweringProvider)
    provider = crowd.providers[0]
    provider.list_status = ListStatus.UNKNOWN

    async def turn_the_pool_over():
        """Returns the addresses that were granted."""
        granted = set()
        for _ in range(300):
            granted.update(PLACE.unpack_from(entry)[1] for entry in await provider.save(2))
        return granted

    async def save_before_and_after_the_answer():
        with contextlib.closing(crowd):
            await provider.connect(("127.0.0.1", real_tier.meta_port), None)
            await provider.register(ssds=True)
            while provider.first_change is None:
                await provider.save(1)
                await asyncio.sleep(0.05)
            before = await turn_the_pool_over()
            provider.answer()
            after = set()
            while not after >= provider.being_added:
                after |= await turn_the_pool_over()
            return before

    granted_before = asyncio.run(asyncio.wait_for(save_before_and_after_the_answer(), 60))
    assert granted_before
    assert granted_before.isdisjoint(provider.being_added)
