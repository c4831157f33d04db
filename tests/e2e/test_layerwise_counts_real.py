"""The real client makes the calls of vLLM Ascend's layer-wise connector; the endpoint and the curve count them."""

import collections
import contextlib
from pathlib import Path

import pytest

from kvtierd.endpoint.access_log import AccessLogReader
from kvtierd.memcache.rest import MetaClient
from kvtierd.pool.curve.sample import AccessKind, sample_requests
from kvtierd.workload.demo import free_ports
from tests.e2e.real_endpoint import Endpoint
from tests.support.real_tier import RawClient, RealTier

pytestmark = pytest.mark.real

SIZE = 3 * 4096 + 1  # takes four units of the pool


def save(worker: RawClient, keys: list[str]) -> None:
    assert worker.begin_layerwise_save(keys=keys, size=SIZE) == [True] * len(keys)
    assert set(worker.end_layerwise_save(keys=keys, size=SIZE)) == {0}


def load(worker: RawClient, keys: list[str]) -> None:
    assert all(worker.readable_many(keys))
    assert worker.lease_many(keys) == [0] * len(keys)
    assert all(worker.readable_many(keys))
    assert worker.release_many(keys) == 0


def test_each_block_is_one_lookup_and_one_load_or_store(real_tier: RealTier, tmp_path: Path) -> None:
    with contextlib.closing(Endpoint(real_tier, tmp_path, tuple(free_ports(2)))) as front:
        real_tier.start_meta()
        real_tier.start_pool()
        worker, own_process = real_tier.client(), real_tier.client(init_bm=False)
        log = AccessLogReader.open(tmp_path / "e.sock")

        def counts() -> list[int]:
            totals = front.status()["totals"]
            return [totals[name] for name in ("lookups", "lookup_hits", "reads", "read_hits", "writes")]

        # With one rank, the scheduler shares the worker's process and client.
        for number, scheduler in enumerate((own_process, worker), 1):
            keys = [f"block-{number}-{n}" for n in range(5)]
            assert not any(scheduler.readable_many(keys[:3]))
            save(worker, keys[:3])
            assert scheduler.readable_many(keys) == [True] * 3 + [False] * 2
            load(worker, keys[:3])
            save(worker, keys[3:])
            assert counts() == [number * count for count in (3 + 5, 3, 3, 3, 3 + 2)]

        accesses, _ = sample_requests(log.read(), 0)
        used = collections.Counter(
            (a.kind, a.amount) for a in accesses if a.key and a.kind != AccessKind.LOOKUP
        )
        assert used == {(AccessKind.STORE, 4 * 4096): 10, (AccessKind.LOAD, 0): 6}
        assert real_tier.ask(MetaClient.capacity).dram.used_bytes == 10 * 4 * 4096

        # Several ranks that share their keys load one block: the curve must see one lookup before the loads.
        assert all(own_process.readable_many(keys))
        assert counts()[0] == 2 * 8 + 5  # asking also ends the batch, so the log is in order
        load(worker, keys)
        load(worker, keys)
        assert counts()[:3] == [2 * 8 + 5, 2 * 3 + 5, 2 * 3 + 10]
        in_one_step = [(1.0, opcode, frame) for _, opcode, frame in log.read()]
        kinds = [access.kind for access in sample_requests(in_one_step, 0)[0] if access.key]
        assert kinds == [AccessKind.LOOKUP] * 10 + [AccessKind.LOAD] * 10
