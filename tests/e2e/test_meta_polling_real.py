"""The MetaService leaks memory with every HTTP connection, so polling it must not open new ones."""

import asyncio
import signal

import psutil
import pytest

from kvtierd.errors import MemcacheError
from kvtierd.memcache.rest import MetaClient
from kvtierd.plan.model import HttpProbe
from kvtierd.units.probes import run_probe
from tests.support.real_tier import RealTier
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def test_polls_and_probes_do_not_make_it_grow(real_tier: RealTier) -> None:
    meta = psutil.Process(real_tier.start_meta().pid)
    url = f"http://127.0.0.1:{real_tier.metrics_port}"

    async def memory_bytes_after(polls: int) -> int:
        for _ in range(polls):
            assert (await MetaClient(url, timeout_seconds=30).health()).ok
            assert (await run_probe(HttpProbe(url=f"{url}/health"), timeout_seconds=30, has_logged=None)).ok
        return meta.memory_info().rss

    before_bytes = asyncio.run(memory_bytes_after(100))
    assert asyncio.run(memory_bytes_after(1000)) - before_bytes < 512 * 1024


def test_a_late_answer_and_a_new_metaservice_do_not_disturb_the_next_call(real_tier: RealTier) -> None:
    meta, url = real_tier.start_meta(), f"http://127.0.0.1:{real_tier.metrics_port}"
    meta.signal(signal.SIGSTOP)
    wait_until(lambda: psutil.Process(meta.pid).status() == psutil.STATUS_STOPPED, 10, "it is frozen")
    with pytest.raises(MemcacheError):
        asyncio.run(MetaClient(url, timeout_seconds=0.1).metrics_text())
    meta.signal(signal.SIGCONT)
    assert real_tier.healthy()
    meta.stop()
    successor = psutil.Process(real_tier.start_meta(wait=False).pid)
    wait_until(
        lambda: any(c.laddr.port == real_tier.metrics_port for c in successor.net_connections()),
        30,
        "it listens",
    )
    assert asyncio.run(MetaClient(url, timeout_seconds=30).get("/health"))
