import asyncio
import dataclasses
import os

import pytest

from kvtierd.host.view import HostView
from kvtierd.observe import observer as module
from kvtierd.observe.derive import EngineSample, PoolSample
from kvtierd.observe.observer import Observer, Sources
from kvtierd.observe.snapshot import EngineSnapshot
from kvtierd.plan.engine import EngineObservation
from tests.support.recorded_runner import RecordedRunner
from tests.support.virtual_time import Gate
from tests.support.waiting import PATIENCE_SECONDS, until
from tests.unit.observe.metrics_server import METRICS, Meta, http
from tests.unit.observe.sample_pool import pool_state


@pytest.fixture
def clock():
    class Clock:
        now = 1000.0

        def __call__(self):
            return self.now

    return Clock()


@pytest.fixture
def host(tmp_path):
    root = tmp_path / "host"
    (root / "proc").mkdir(parents=True)
    (root / "proc" / "meminfo").write_text("MemTotal: 1000 kB\nMemAvailable: 600 kB\n")
    return HostView(root, RecordedRunner())


def sources(**more):
    return Sources(node=lambda: "host-a", cluster=lambda: ("host-b", False), **more)


def at(url, instance="meta-1", **more):
    return lambda: PoolSample(instance, metrics_base_url=url, **more)


async def test_one_step_brings_it_all_together(host, clock, tmp_path):
    meta = Meta()
    log = tmp_path / "mmc-meta.log"
    log.write_text("")
    look = EngineSample(
        EngineSnapshot("kvtier-engine-e", instance="1", at_seconds=1000.0), EngineObservation(waiting=2)
    )
    async with meta.serve() as url:
        observer = Observer(
            sources(
                engines=lambda: [look],
                pool=at(url, state=pool_state(), log_file=log, evict_high_percent=90),
                headroom_bytes=lambda: 7,
                room_bytes=lambda host: host.available_bytes - host.headroom_bytes,
                holders=lambda: ("kvtier-pool-extra",),
            ),
            view=host,
            clock=clock,
            state_dir=tmp_path,
        )
        snapshot = await observer.step()
    assert (snapshot.node, snapshot.master, snapshot.is_master) == ("host-a", "host-b", False)
    assert snapshot.engines[0].waiting == 2
    assert snapshot.pool.stored_keys == 178
    assert snapshot.pool.evict_high_percent == 90
    assert snapshot.pool.log_evictions == 0
    assert snapshot.host.available_bytes == 600 * 1024
    assert snapshot.host.room_bytes == 600 * 1024 - 7
    assert snapshot.host.holders == ("kvtier-pool-extra",)
    assert observer.snapshot is snapshot
    assert observer.faults == {}
    await observer.close()


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (http(b"<html><body>Bad Gateway</body></html>"), "a web page"),
        (http(b"x" * 10_000_000), "the limit is"),
        (http(b"memcache_stored_keys 1\n" * 200_000), "the limit is"),
        (http(b""), "empty"),
        (b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n", "500"),
        (b"\x00\x01\x02\r\n\r\n", "HTTP"),
        (http(METRICS, length=len(METRICS) + 50), "did not answer"),
    ],
    ids=["html", "10-MB", "many-lines", "empty", "500", "no-http", "cut-off"],
)
async def test_a_metaservice_that_says_nonsense_is_named(host, clock, monkeypatch, answer, why):
    monkeypatch.setattr(module, "META_TIMEOUT_SECONDS", 0.3 if why == "did not answer" else PATIENCE_SECONDS)
    monkeypatch.setattr(module, "WAIT_SECONDS", PATIENCE_SECONDS)
    meta = Meta()
    meta.answer = answer
    async with meta.serve() as url:
        observer = Observer(sources(pool=at(url, state=pool_state())), view=host, clock=clock)
        snapshot = await observer.step()
        assert why in snapshot.pool.problem
        assert snapshot.pool.metrics_at_seconds is None
        assert snapshot.pool.capacity_bytes == 1000, "what REST says still counts"
        meta.answer = http(METRICS)
        monkeypatch.setattr(module, "META_TIMEOUT_SECONDS", PATIENCE_SECONDS)
        clock.now += 10
        snapshot = await observer.step()
        assert snapshot.pool.problem == ""
        assert snapshot.pool.stored_keys == 178
        await observer.close()


@pytest.mark.slow
async def test_a_slow_loris_delays_nothing_and_is_asked_once_at_a_time(host, clock):
    meta = Meta()
    meta.stalled = True
    async with meta.serve() as url:
        observer = Observer(sources(pool=at(url)), view=host, clock=clock)
        await observer.step()
        await until(lambda: meta.asked)
        for _ in range(10):
            clock.now += 10
            snapshot = await observer.step()
        assert observer._polls["meta"].job.busy
        assert meta.asked == 1
        assert snapshot.host.available_bytes is not None
        await observer.close()


async def test_metrics_of_an_earlier_run_are_forgotten(host, clock, monkeypatch):
    monkeypatch.setattr(module, "WAIT_SECONDS", PATIENCE_SECONDS)
    meta = Meta()
    async with meta.serve() as url:
        current = ["meta-1"]
        observer = Observer(
            sources(pool=lambda: PoolSample(current[0], metrics_base_url=url)), view=host, clock=clock
        )
        assert (await observer.step()).pool.stored_keys == 178
        current[0] = "meta-2"
        clock.now += 0.5  # not time to ask again
        assert (await observer.step()).pool.stored_keys is None
        await observer.close()


async def test_an_answer_that_comes_after_the_next_run_began_is_not_that_runs(host, clock, monkeypatch):
    monkeypatch.setattr(module, "WAIT_SECONDS", 0.05)
    meta = Meta()
    meta.stalled, meta.answer = True, http(b"memcache_stored_keys 7\n")
    async with meta.serve() as url:
        current = ["meta-1"]
        observer = Observer(
            sources(pool=lambda: PoolSample(current[0], metrics_base_url=url)), view=host, clock=clock
        )
        await observer.step()
        current[0] = "meta-2"
        await observer.step()
        meta.stalled = False
        await until(lambda: not observer._polls["meta"].job.busy)
        assert meta.asked == 1
        assert (await observer.step()).pool.stored_keys is None
        await observer.close()


async def test_it_is_not_asked_while_it_does_not_run(host, clock):
    meta = Meta()
    async with meta.serve() as url:
        observer = Observer(sources(pool=at(url, instance=None)), view=host, clock=clock)
        assert (await observer.step()).pool is None
        assert meta.asked == 0
        await observer.close()


async def test_a_source_that_raises_costs_its_own_part(host, clock):
    def broken():
        raise RuntimeError("boom")

    observer = Observer(
        dataclasses.replace(sources(), engines=broken, pool=broken, peers=broken), view=host, clock=clock
    )
    snapshot = await observer.step()
    assert snapshot.engines == ()
    assert snapshot.host is not None
    assert observer.faults["engines"] == "RuntimeError: boom"
    await observer.close()


@pytest.mark.usefixtures("virtual_time")
async def test_files_of_a_host_that_never_answer_delay_nothing(host, clock, monkeypatch):
    gate = Gate()

    def hangs(*_, **__):
        gate.wait(PATIENCE_SECONDS)

    monkeypatch.setattr(module, "read_host", hangs)
    observer = Observer(sources(), view=host, clock=clock)
    started = asyncio.get_running_loop().time()
    for _ in range(5):
        clock.now += 10
        snapshot = await observer.step()
    assert asyncio.get_running_loop().time() - started < 1.0
    assert snapshot.host is None
    gate.set()


async def test_the_state_of_the_pool_has_the_age_of_its_answer(host, clock):
    state = pool_state()
    observer = Observer(sources(pool=lambda: PoolSample("m", state=state)), view=host, clock=clock)
    await observer.step()
    clock.now += 5
    snapshot = await observer.step()
    assert snapshot.pool.at_seconds == 1000.0
    state = pool_state()
    assert (await observer.step()).pool.at_seconds == 1005.0
    state = None
    clock.now += 5
    snapshot = await observer.step()
    assert snapshot.pool.hung_seconds == 5
    await observer.close()


async def test_the_log_is_followed_over_a_restart_of_kvtierd(host, clock, tmp_path):
    log = tmp_path / "logs" / "mmc-meta.log"
    log.parent.mkdir()
    line = (
        "2026-11-30 08:45:29.619888 2 info [MMC x.cpp:304 F] Evicted 5 keys from DRAM. Candidate count: 9.\n"
    )
    log.write_text(line)

    def make():
        return Observer(
            sources(pool=lambda: PoolSample("m", log_file=log)), view=host, clock=clock, state_dir=tmp_path
        )

    first = make()
    assert (await first.step()).pool.log_evictions == 0, "what was there before is not ours"
    with log.open("a") as file:
        file.write(line * 2)
    assert (await first.step()).pool.log_evictions == 2
    await first.close()
    with log.open("a") as file:
        file.write(line)
    os.rename(log, log.with_name("mmc-meta.1.log"))
    log.write_text(line)
    second = make()
    assert (await second.step()).pool.log_evictions == 2, "one in the rotated file, one in the new"
    await second.close()


async def test_a_log_that_cannot_be_read_is_said(host, clock, tmp_path):
    observer = Observer(sources(pool=lambda: PoolSample("m", log_file=tmp_path)), view=host, clock=clock)
    await observer.step()
    assert "regular file" in observer.faults["log"]
    await observer.close()
