"""The observer on a real MetaService under eviction: what it says, over restarts, a hang, and its log's rotation."""

import asyncio
import signal
from pathlib import Path

import pytest

from kvtierd.daemon.export.exporter import Exporter
from kvtierd.daemon.export.metric_table import ExporterState
from kvtierd.errors import KvtierError
from kvtierd.host.view import HostView
from kvtierd.memcache.health import PoolState
from kvtierd.memcache.rest import MetaClient
from kvtierd.observe.derive import PoolSample
from kvtierd.observe.observer import Observer, Sources
from kvtierd.observe.snapshot import Snapshot
from tests.support.real_tier import RawClient, RealTier
from tests.support.recorded_runner import RecordedRunner
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

KIB, MIB = 1024, 1024**2
LOG = "log/memcache_hybrid/logs/mmc-meta.log"
EVICTS_EARLY = {"ock.mmc.evict_threshold_high": "70", "ock.mmc.evict_threshold_low": "60"}


class Watched:
    """An observer of this tier, stepped by the test; each run of the MetaService is one instance."""

    def __init__(self, tier: RealTier, state_dir: Path) -> None:
        self.tier = tier
        self.run = 1
        self.state: PoolState | None = None
        self.observer = Observer(
            Sources(node=lambda: "host-a", cluster=lambda: ("host-a", True), pool=self._pool),
            view=HostView(Path("/"), RecordedRunner()),
            state_dir=state_dir,
            meta_seconds=0.0,
        )

    def _pool(self) -> PoolSample:
        return PoolSample(
            f"meta-{self.run}",
            state=self.state,
            metrics_base_url=f"http://127.0.0.1:{self.tier.metrics_port}",
            log_file=str(self.tier.root / LOG),
        )

    async def step(self, timeout_seconds: float = 10.0) -> Snapshot:
        try:
            self.state = await MetaClient(
                f"http://127.0.0.1:{self.tier.metrics_port}", timeout_seconds=timeout_seconds
            ).pool_state()
        except KvtierError:
            self.state = None
        return await self.observer.step()


def fill(writer: RawClient, name: str, megabytes: int) -> None:
    for batch in range(megabytes):
        writer.put_many([f"{name}-{batch}-{n}" for n in range(4)], size=256 * KIB)


def test_a_real_pool_under_eviction_and_its_metaservices_end(real_tier: RealTier, tmp_path: Path) -> None:
    meta = real_tier.start_meta(conf=EVICTS_EARLY)
    real_tier.start_pool()
    # Joined once and kept: without the endpoint's ordering a client that joins after the MetaService was restarted
    # hangs about once in 13 times, while those that were there go on.
    writer = real_tier.client()

    async def scenario() -> None:
        watched = Watched(real_tier, tmp_path)
        first = await watched.step()
        assert first.pool is not None
        assert first.pool.capacity_bytes == 64 * MIB
        assert first.pool.totals["evicted_keys"] == 0
        assert [s.rank for s in first.pool.segments] == [0]

        await asyncio.to_thread(fill, writer, "a", 80)
        seen = await watched.step()
        assert seen.pool is not None
        evicted = seen.pool.totals["evicted_keys"]
        assert evicted > 100, "80 MB went through a pool of 64 MB that evicts above 70 %"
        assert seen.pool.totals["allocations"] == 320
        assert seen.pool.mean_value_bytes == pytest.approx(256 * KIB, rel=0.01)
        assert seen.pool.stored_keys == 320 - evicted
        assert seen.pool.used_bytes == seen.pool.stored_keys * 256 * KIB
        assert seen.pool.problem == ""
        assert seen.problems == ()

        meta.process.send_signal(signal.SIGSTOP)
        await watched.step(0.5)
        await asyncio.sleep(1.0)
        hung = await watched.step(0.5)
        assert hung.pool is not None
        assert hung.pool.hung_seconds >= 1.0
        assert hung.pool.capacity_bytes == 64 * MIB, "what was known stays, with its age"
        meta.process.send_signal(signal.SIGCONT)

        meta.kill()
        await asyncio.to_thread(real_tier.start_meta, conf=EVICTS_EARLY)
        watched.run = 2
        again = await watched.step()
        assert again.pool is not None
        assert again.pool.totals["evicted_keys"] == evicted, "the counter goes on"
        await asyncio.to_thread(
            wait_until,
            lambda: any(s.total_bytes for s in real_tier.ask(MetaClient.segments)),
            15,
            "the segment is back",
        )
        await asyncio.to_thread(
            wait_until, lambda: writer.put_many(["back"], size=KIB) == [0], 15, "the writer is back"
        )
        await asyncio.to_thread(fill, writer, "b", 80)
        after = await watched.step()
        assert after.pool is not None
        assert after.pool.totals["evicted_keys"] > evicted + 100
        # Its log is buffered, and was renamed at the start: what it told of both runs is there.
        for _ in range(50):  # it may be flushed between the observer's read and ours
            told = (await watched.step()).pool.log_evictions
            logs = [p for p in (real_tier.root / LOG).parent.glob("mmc-meta*.log") if "audit" not in p.name]
            written = sum(p.read_text().count("] Evicted ") for p in logs)
            if told == written:
                break
            await asyncio.sleep(0.1)
        assert told == written >= 2
        await watched.observer.close()

        exporter = Exporter(lambda: ExporterState(after.now_seconds, 0.0, snapshot=after))
        exporter.refresh()
        assert exporter.chart_samples.as_dict(after.now_seconds)["evicted"] == [None], "no minute is full yet"

    asyncio.run(scenario())


def test_a_duplicate_put_is_no_failed_allocation(real_tier: RealTier, tmp_path: Path) -> None:
    real_tier.start_meta()
    writer = real_tier.client()
    keys = [f"key-{n}" for n in range(200)]

    def write() -> None:
        writer.put_many(keys, size=KIB)
        writer.put(keys[0], size=KIB)

    async def scenario() -> None:
        watched = Watched(real_tier, tmp_path)

        async def await_totals(allocations: int, failed: int) -> None:
            for _ in range(100):
                totals = (await watched.step()).pool.totals
                if (totals.get("allocations"), totals.get("failed_allocations")) == (allocations, failed):
                    return
                await asyncio.sleep(0.1)
            pytest.fail(str(totals))

        await await_totals(0, 0)
        await asyncio.to_thread(write)  # the pool has no memory yet
        await await_totals(201, 201)
        await asyncio.to_thread(real_tier.start_pool)
        for _ in range(2):
            await asyncio.to_thread(write)
        await await_totals(603, 201)
        await watched.observer.close()

    asyncio.run(scenario())
