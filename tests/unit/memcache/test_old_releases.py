"""Client, metrics and recovery against what the real MetaService of each release answered after a hit.

``make test-memcache-versions RECORD=1`` renews the records.
"""

import json
from pathlib import Path

import pytest

from kvtierd.errors import MemcacheError
from kvtierd.memcache.health import ExpectedPool
from kvtierd.memcache.rest import MetaClient
from kvtierd.observe.meta_metrics import parse_meta_metrics
from kvtierd.pool.failover.direct import pool_ranks
from kvtierd.pool.state_machine import PoolInputs, PoolStateMachine
from kvtierd.testing.loopback import Answer, LoopbackServer

FIXTURES = Path(__file__).parents[2] / "fixtures" / "memcache"
POOL_BYTES = {
    "1.0.0": 1 << 30,
    "1.0.4": 64 << 20,
    "1.1.6": 64 << 20,
    "1.2.0": 64 << 20,
    "1.2.1": 64 << 20,
    "1.3.0": 64 << 20,
}
each_version = pytest.mark.parametrize("version", POOL_BYTES)


class RecordedMeta(LoopbackServer):
    def __init__(self, version):
        self.answers = json.loads((FIXTURES / f"answers-{version}.json").read_text())
        super().__init__()

    def answer(self, request):
        recorded = self.answers[request.path]
        return Answer(recorded["status"], body=recorded["body"].encode())


@each_version
async def test_health_capacity_providers_and_metrics_are_read(version):
    with RecordedMeta(version) as meta:
        client = MetaClient(meta.url)
        assert (await client.health()).ok
        pool, metrics = await client.pool_state(), parse_meta_metrics(await client.metrics_text())
    (segment,) = pool.segments
    assert (segment.name, segment.total_bytes) == ("rank-0-dram", POOL_BYTES[version])
    assert pool.capacity.dram.total_bytes == POOL_BYTES[version]
    assert 0 < pool.capacity.dram.used_bytes == segment.used_bytes
    assert pool.capacity.hbm.total_bytes == 0
    assert pool.cluster.roles() == {0: "provider"}
    assert metrics.stored_keys == (None if version.startswith("1.0.") else 18)
    assert ("evicted_keys" in metrics.counters) != version.startswith("1.0.")
    # A list without the ranks that bring no memory would make their engines look disconnected.
    assert bool(pool_ranks(pool)) == (version == "1.3.0")


@each_version
async def test_a_killed_metaservice_is_purged_and_then_serves(version):
    with RecordedMeta(version) as meta:
        pool = await MetaClient(meta.url).pool_state()
    machine = PoolStateMachine(ExpectedPool(POOL_BYTES[version], 1, 2 << 20))

    def step(instance, mode, admission):
        return machine.step(PoolInputs(0.0, instance, True, "", pool, mode, admission))

    assert step("first", "serve", "all") == ()
    assert machine.view.state == "joinable"
    assert step("second", "recover", "survivors") == ("purge",)
    machine.record_purge_end(ok=True, now_seconds=0.0)
    assert step("second", "recover", "survivors") == ("serve", "admit-all")
    assert machine.view.state == "joinable"


@pytest.mark.parametrize(
    ("version", "route", "status"),
    [("1.2.1", "/api/v1/mf/cluster_status", 500), ("1.0.0", "/get_all_segments", 404)],
)
async def test_only_a_404_means_a_missing_route_and_only_with_another_to_ask(version, route, status):
    with RecordedMeta(version) as meta:
        meta.answers[route]["status"] = status
        with pytest.raises(MemcacheError) as raised:
            await MetaClient(meta.url).pool_state()
    assert raised.value.stable_code == "memcache.answer"
