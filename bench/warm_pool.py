"""``python -m bench.warm_pool``: what the reuse gate costs, and how soon a full pool is back after a crash."""

import statistics
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import psutil

from bench.gate_burst import burst_row
from bench.report import Row, report_and_exit
from tests.support import full_pool
from tests.support.demo_node import units
from tests.support.full_pool import client_of, event_kinds, pool_node
from tests.support.raw_client import block_key
from tests.support.waiting import wait_until

POOL_BYTES = 64 << 20
BLOCK_BYTES = 4096  # the smallest that MemCache allocates
FILL_STEP_KEYS = 2000
PAIRS = 9
CRASHES = 9
SAVED_BYTES = 512 << 20  # by each side of a pair


class Recovery(NamedTuple):
    seconds: float
    kept_share: float
    bytes_a_key: float
    purge_seconds: float
    times_down: int


def recover(key_count: int) -> Recovery:
    """Kills the MetaService of a pool that is full with so many keys, and later purges it."""
    size_mib = 2 * round(key_count * BLOCK_BYTES / 0.89 / (2 << 20))
    with pool_node({"pool": {"dram": f"{size_mib}MiB"}}) as node, client_of(node) as client:
        endpoint = psutil.Process(units(node)["endpoint-main"].pid)
        empty_bytes = endpoint.memory_info().rss
        for step in range(key_count // FILL_STEP_KEYS):
            client.fill(prefix=f"step{step}", count=FILL_STEP_KEYS, size=32)
            full_pool.wait_until_listed(node)
        bytes_a_key = (endpoint.memory_info().rss - empty_bytes) / key_count
        first_key = block_key("step0", 0, 32)
        downs_before = event_kinds(node).count("tier.down")
        began = time.monotonic()
        full_pool.kill_metaservice(node)
        wait_until(lambda: client.read_blocks(keys=[first_key])["ok"], 90, "the keys are readable", 0.02)
        seconds = time.monotonic() - began
        kept_share = full_pool.metric(node, "stored_keys") / key_count
        node.wait_ready()
        purge_seconds = node.client.purge().seconds
        time.sleep(15)  # in which the MetaService could still be taken for hung
        times_down = event_kinds(node).count("tier.down") - downs_before
    return Recovery(seconds, kept_share, bytes_a_key, purge_seconds, times_down)


def _churn(client: Any, seconds: float, pause_seconds: float) -> dict[str, int]:
    full_pool.start_churn(client, POOL_BYTES, pause_seconds)
    time.sleep(seconds)
    return dict(client.stop_churn())


def _saves_a_second(client: Any, block_bytes: int) -> float:
    """New blocks only, 16 a call, without a pause."""
    began = time.monotonic()
    count = SAVED_BYTES // block_bytes
    saved: int = client.fill(prefix=str(began), count=count, size=block_bytes, batch=16)
    return saved / (time.monotonic() - began)


def _saves_row(block_bytes: int, at_least: float) -> Row:
    with (
        pool_node({"pool": {"dram": "512MiB"}}) as gated,
        client_of(gated) as gated_client,
        pool_node({"pool": {"dram": "512MiB", "reuse_gate": False}}) as plain,
        client_of(plain) as plain_client,
    ):
        pairs = [
            (_saves_a_second(gated_client, block_bytes), _saves_a_second(plain_client, block_bytes))
            for _ in range(PAIRS + 1)
        ]
    del pairs[0]  # it has filled the pools
    ratio = statistics.median(with_gate / without for with_gate, without in pairs)
    rate = statistics.median(with_gate for with_gate, _ in pairs)
    what = f"saves a second of {block_bytes >> 10:,} KiB, beside no gate"
    return Row(what, f"{ratio:.2f} x ({rate:,.0f})", f">= {at_least} x", ratio >= at_least)


def _gate_rows() -> Iterator[Row]:
    yield _saves_row(64 << 10, 0.6)  # nearly all the work is in the calls
    yield _saves_row(1 << 20, 0.8)  # 128 tokens in 16 layers with one KV head: small for a real model

    with pool_node() as node, client_of(node) as client:
        _churn(client, 6, 0.0)
        before = _churn(client, 10, 0.01)
        crashes = [full_pool.suffer(node, client, full_pool.kill_metaservice) for _ in range(CRASHES)]
        after = _churn(client, 10, 0.01)
    kept_share = statistics.median(crash.readable / crash.listed for crash in crashes)
    yield Row(
        f"kept in a crash under evictions, median of {CRASHES}",
        f"{kept_share:.0%}",
        ">= 95%",
        kept_share >= 0.95,
    )
    rate_before, rate_after = (counts["ok"] / (counts["ok"] + counts["miss"]) for counts in (before, after))
    ratio = rate_after / rate_before
    yield Row("hit rate in the 10 s after a crash, beside before", f"{ratio:.2f} x", ">= 0.9 x", ratio >= 0.9)


def rows() -> Iterator[Row]:
    yield burst_row()
    yield from _gate_rows()
    small = recover(100_000)
    large = recover(1_000_000)
    factor = large.seconds / small.seconds
    yield Row(
        "from kill -9 until 100,000 keys are readable",
        f"{small.seconds:.1f} s",
        "<= 5 s",
        small.seconds <= 5,
    )
    yield Row("the same for 1,000,000", f"{large.seconds:.1f} s, {factor:.1f} x", "<= 12 x", factor <= 12)
    yield Row("of those, kept", f"{large.kept_share:.1%}", ">= 95%", large.kept_share >= 0.95)
    yield Row(
        "the endpoint's memory for a key", f"{large.bytes_a_key:.0f} B", "<= 500 B", large.bytes_a_key <= 500
    )
    yield Row(
        f"times down, in that crash and a purge of {large.purge_seconds:.1f} s",
        str(large.times_down),
        "<= 1",
        large.times_down <= 1,
    )


if __name__ == "__main__":
    report_and_exit(rows())
