"""The same writes and reads against real MemCache ranks of different sizes and against the policy simulation's pool."""

import random

import psutil
import pytest

from kvtierd.memcache.rest import MetaClient
from tests.sim.pool.model import Pool
from tests.support.real_tier import RealTier
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

KIB = 1024
MIB = 1024 * KIB
RANK_MIBS = (8, 4, 20)
SMALL_RANK, NO_MEMORY = 1, 3
VALUE_BYTES = 128 * KIB  # the pool holds 256


class Twins:
    """A real pool and a modelled one. Every call goes to both, and must have the same result."""

    def __init__(self, tier: RealTier, high: int, low: int, *, periodic_check: bool = False) -> None:
        self.tier = tier
        conf = {"ock.mmc.evict_threshold_high": str(high), "ock.mmc.evict_threshold_low": str(low)}
        if not periodic_check:
            conf["ock.mmc.evict_check_interval_seconds"] = "0"
        tier.start_meta(conf=conf)
        self.clients = [tier.client(dram=f"{mib}MB", max_dram="1024GB") for mib in (*RANK_MIBS, 0)]
        assert [client.rank() for client in self.clients] == [0, 1, 2, 3]
        # A rank maps the memory of a later one in the background. Until then, a write to that rank fails with -2.
        wait_until(self._have_all_mapped_the_pool, what="each rank has mapped the others' memory")
        self.model = Pool(high, low, rng=random.Random(1))
        for mib in RANK_MIBS:
            self.model.join("a", "holder", mib * MIB)
        self.written = 0

    def _have_all_mapped_the_pool(self) -> bool:
        mapped = [psutil.Process(client.unit.pid).memory_maps() for client in self.clients]
        files = [{each.path for each in maps if "memfabric_hybrid_" in each.path} for maps in mapped]
        return all(len(each) >= len(RANK_MIBS) for each in files)

    def write(self, count: int, rank: int, size: int = VALUE_BYTES) -> list[bool]:
        """Writes new keys, which are numbered from 0, and returns which of them were stored."""
        stored = []
        for key in map(str, range(self.written, self.written + count)):
            stored.append(self.model.put(key, size, rank))
            assert (self.clients[rank].put(key, size=size) == 0) == stored[-1], key
        self.written += count
        return stored

    def read(self, keys: range, *, lookup_only: bool) -> None:
        client = self.clients[NO_MEMORY]
        for key in map(str, keys):
            assert self.model.look_up(key)
            assert client.exist(key) == 1 if lookup_only else client.get_into(key, size=VALUE_BYTES) == "ok"

    def real_keys(self) -> set[str]:
        return set(self.tier.ask(MetaClient.keys))

    def assert_same_placement(self, tolerance_bytes: int) -> None:
        real = {segment.name: segment.used_bytes for segment in self.tier.ask(MetaClient.segments)}
        modelled = {f"rank-{segment.rank}-dram": segment.used_bytes for segment in self.model.segments}
        assert real == pytest.approx(modelled, abs=tolerance_bytes)

    def assert_nothing_evicted(self) -> None:
        assert self.model.counts["evicted_keys"] == 0
        assert self.real_keys() == set(self.model.keys)

    def assert_same_survivors(self) -> None:
        """The real eviction runs beside the write that starts it, and may not count that key: it can remove one less."""
        modelled = set(self.model.keys)
        assert self.model.counts["evicted_keys"] > 1
        wait_until(lambda: len(self.real_keys()) <= len(modelled) + 1, what="the real pool has evicted")
        for _ in range(20):  # an eviction that goes further shows within these round trips
            real = self.real_keys()
            assert modelled <= real
        assert len(real - modelled) <= 1


def test_a_writer_fills_its_own_rank_then_the_others_and_the_whole_pool_evicts(real_tier: RealTier) -> None:
    twins = Twins(real_tier, 90, 80)
    twins.write(32, SMALL_RANK)
    twins.assert_same_placement(0)
    # Each other rank is equally likely, whatever its size. A share of 30 has a standard deviation of 3.9.
    twins.write(60, SMALL_RANK)
    twins.assert_same_placement(20 * VALUE_BYTES)
    twins.write(139, SMALL_RANK)
    twins.read(range(5), lookup_only=True)
    twins.read(range(5, 10), lookup_only=False)
    twins.assert_nothing_evicted()  # at 90.2 %: the next write starts it
    twins.write(1, SMALL_RANK)
    twins.assert_same_survivors()


def test_a_writer_without_memory_spreads_its_values_over_all_ranks(real_tier: RealTier) -> None:
    twins = Twins(real_tier, 90, 80)
    twins.write(600, NO_MEMORY, 4 * KIB)
    twins.assert_same_placement(65 * 4 * KIB)  # each rank gets 200, with a standard deviation of 11.5


def test_a_pool_above_its_threshold_also_evicts_without_a_write(real_tier: RealTier) -> None:
    twins = Twins(real_tier, 90, 80, periodic_check=True)
    twins.write(231, NO_MEMORY)
    twins.model.check()
    twins.assert_same_survivors()


def test_an_eviction_counts_keys_and_not_bytes(real_tier: RealTier) -> None:
    twins = Twins(real_tier, 70, 50)
    twins.write(64, SMALL_RANK, 16 * KIB)
    twins.write(43, SMALL_RANK, 512 * KIB)
    twins.assert_nothing_evicted()
    twins.write(1, SMALL_RANK, 512 * KIB)
    twins.assert_same_survivors()
    assert twins.model.used_bytes > 0.69 * twins.model.capacity_bytes


def test_values_that_fit_no_rank_fail_without_an_eviction(real_tier: RealTier) -> None:
    twins = Twins(real_tier, 99, 90)
    assert twins.write(60, SMALL_RANK, 700 * KIB).count(False) == 15
    twins.assert_same_placement(0)
    twins.assert_nothing_evicted()
