"""The MetaService leaks memory with every HTTP connection, so polling it must not open new ones."""

import asyncio
import signal
import time

import psutil
import pytest

from kvtierd.base.http import kept_connections
from kvtierd.errors import MemcacheError
from kvtierd.memcache.rest import MetaClient
from kvtierd.plan.model import HttpProbe
from kvtierd.pool.meta_check import listening_addresses
from kvtierd.units.probes import run_probe
from tests.support.nodes import RealNode
from tests.support.real_tier import RealTier
from tests.support.waiting import until, wait_until

pytestmark = pytest.mark.real


def test_polls_and_probes_do_not_make_it_grow(real_tier: RealTier) -> None:
    meta = psutil.Process(real_tier.start_meta().pid)
    url = f"http://127.0.0.1:{real_tier.metrics_port}"

    async def memory_bytes_after(polls: int) -> int:
        probe = HttpProbe(url=f"{url}/health")
        async with kept_connections():  # as the daemon runs
            for _ in range(polls):
                assert (await MetaClient(url, timeout_seconds=30).health()).ok
                assert (await run_probe(probe, timeout_seconds=30, has_logged=None, keep=True)).ok
        return meta.memory_info().rss

    before_bytes = asyncio.run(memory_bytes_after(100))
    assert asyncio.run(memory_bytes_after(1000)) - before_bytes < 512 * 1024


async def test_a_late_answer_and_a_new_metaservice_do_not_disturb_the_next_call(real_tier: RealTier) -> None:
    meta, url = await asyncio.to_thread(real_tier.start_meta), f"http://127.0.0.1:{real_tier.metrics_port}"
    async with kept_connections():
        meta.signal(signal.SIGSTOP)
        await until(lambda: psutil.Process(meta.pid).status() == psutil.STATUS_STOPPED)
        with pytest.raises(MemcacheError):
            await MetaClient(url, timeout_seconds=0.1).metrics_text()
        meta.signal(signal.SIGCONT)
        assert (await MetaClient(url, timeout_seconds=30).health()).ok
        meta.stop()
        successor = psutil.Process(real_tier.start_meta(wait=False).pid)
        await until(lambda: any(c.laddr.port == real_tier.metrics_port for c in successor.net_connections()))
        assert await MetaClient(url, timeout_seconds=30).get("/health")


def test_the_daemon_keeps_its_connection_to_the_metaservice() -> None:
    with RealNode({"pool": {"dram": "256MiB"}}) as node:
        meta = next(unit for unit in node.status().units if unit.kind == "meta")
        ports = {port for _, port in listening_addresses(meta.pid)}

        def connections() -> set[int]:
            found = psutil.Process(node.daemon_pid).net_connections()
            return {c.laddr.port for c in found if c.raddr and c.raddr.port in ports}

        first = wait_until(connections, what="the daemon has a connection")
        time.sleep(3)  # several polls
        assert first <= connections()
