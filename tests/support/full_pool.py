"""Keeps the pool of a real daemon full and evicting, and reads every key back."""

import asyncio
import contextlib
import dataclasses
import http.client
import os
import re
import shutil
import signal
import time

from kvtierd.emulator.build import ensure_driver
from kvtierd.endpoint.control import EndpointControl
from kvtierd.node.planning.inputs import emulator_cache_directory
from tests.support.demo_node import endpoint_status, units
from tests.support.nodes import RealNode
from tests.support.real_tier import RealTier
from tests.support.waiting import wait_until

SIZES = [4096, 8192, 12288]  # so that a new block can overlap several old ones
PROMPT_BYTES = 16 * 8192  # in the mean
LARGE_BYTES = 65536


def pool_node(*settings):
    """Returns a node with a pool and no engine, not yet started."""
    return RealNode({"engine": None}, *settings)


@contextlib.contextmanager
def client_of(node):
    """A MemCache client without memory on this node."""
    with clients_of(node, 1) as (client,):
        yield client


@contextlib.contextmanager
def clients_of(node, count):
    tier = RealTier(node.directory / "run" / "emulation", ensure_driver(emulator_cache_directory()))
    tier.join(node)
    if hasattr(node, "hosts"):
        tier.enter = node.hosts.enter(node.number)
    try:
        yield [tier.client() for _ in range(count)]
    finally:
        for unit in tier.units:  # not ``tier.close``, which would remove the node's pool too
            unit.kill()
            unit.process.stdin.close()
        shutil.rmtree(tier.work)


def ask_metaservice(master, path, timeout_seconds=60):
    def get():
        with contextlib.closing(
            http.client.HTTPConnection("127.0.0.1", master.metrics_port, timeout=timeout_seconds)
        ) as connection:
            connection.request("GET", path)
            return connection.getresponse().read().decode()

    return master.inside(get) if hasattr(master, "hosts") else get()


def listed_keys(master):
    """Those that ``raw_client.block_key`` has made."""
    return re.findall(r"block@[\w@]+", ask_metaservice(master, "/get_all_keys"))


def metric(master, name):
    return int(re.search(rf"^memcache_{name} (\d+)", ask_metaservice(master, "/metrics"), re.MULTILINE)[1])


def event_kinds(node):
    return [event.kind for event in node.client.events(last=1000)]


def start_churn(client, pool_bytes, pause_seconds=0.002):
    """With twice as many blocks as the pool holds, so that evicted keys come again."""
    client.start_churn(prompts=2 * pool_bytes // PROMPT_BYTES, sizes=SIZES, pause_seconds=pause_seconds)


def wait_for_eviction(master):
    """Returns the number of keys as soon as an eviction's memory is being reused."""
    counts = [0, 0]

    def grows_after_a_fall():
        count = metric(master, "stored_keys")
        if count != counts[-1]:
            counts.append(count)
        return len(counts) > 3 and counts[-3] > counts[-2] < counts[-1]

    wait_until(grows_after_a_fall, 60, "the pool evicts", 0.003)
    return counts[-1]


def wait_until_listed(master):
    """A bulk fill outruns the MetaService's messages to the provider, as no engine does."""
    sent_bytes = None
    while sent_bytes != (now_sent := endpoint_status(master)["totals"]["bytes_to_client"]):
        sent_bytes = now_sent
        time.sleep(0.01)


def wait_until_usable(client):
    def can_save():
        return client.fill(prefix=f"probe{time.monotonic()}", count=1, size=SIZES[0])

    wait_until(can_save, 90, "the pool takes blocks again")


@contextlib.contextmanager
def evictions(node, master):
    """Fills the pool, and keeps it evicting at a pace that leaves the processor to others."""
    pool_bytes = next(tier.capacity_bytes for tier in master.status().tiers if tier.name == "L3")
    with client_of(node) as client:
        client.fill(
            prefix=f"fill{time.monotonic()}", count=pool_bytes // LARGE_BYTES, size=LARGE_BYTES, batch=16
        )
        client.start_churn(prompts=1 << 30, sizes=[LARGE_BYTES // 2, LARGE_BYTES], pause_seconds=0.05)
        yield


@contextlib.contextmanager
def unconfirmed_notices(node):
    """Keeps the endpoint from saving a list as outdated, so that the gate refuses saves into a slow provider's memory."""
    state_file = node.directory / "run" / "endpoint-state.json"
    state_file.unlink()
    state_file.mkdir()  # which keeps root from replacing the file too
    try:
        yield
    finally:
        state_file.rmdir()


def read_back(master):
    """Reads every key with a new client, and counts the results."""
    with client_of(master) as client:
        return client.read_blocks(keys=listed_keys(master))


# A fault prepares all that it can and then calls ``wait``, since an eviction's removals are queued only for moments.


def kill_metaservice(node, wait=lambda: None):
    _kill(node, "meta-main", wait)


def kill_endpoint(node, wait):
    _kill(node, "endpoint-main", wait)


def _kill(node, unit, wait):
    pid = units(node)[unit].pid
    assert pid
    wait()
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: units(node)[unit].pid not in (0, pid), 60, f"{unit} starts again")


def cut(node, wait):
    """What kvtierd does about a lost role report."""

    async def send():
        control = EndpointControl(node.directory / "run" / "endpoint.sock")
        try:
            await control.status()
            wait()
            await control.cut()
        finally:
            await control.close()

    replayed = endpoint_status(node)["gate"]["replayed_keys"]
    asyncio.run(send())
    wait_until(lambda: endpoint_status(node)["gate"]["replayed_keys"] > replayed, 60, "a provider replays")


@dataclasses.dataclass(frozen=True)
class ReadBack:
    """``listed`` keys were there at the fault. ``readable`` ones had the right bytes after it."""

    listed: int
    readable: int
    wrong: int


def suffer(node, client, fault, pool_bytes=64 << 20):
    """One fault under writes and evictions. The writes stop then, since they would evict the evidence."""
    counts_at_fault = []
    start_churn(client, pool_bytes)
    fault(node, lambda: counts_at_fault.append(wait_for_eviction(node)))
    (listed,) = counts_at_fault
    meanwhile = client.stop_churn()
    wait_until_usable(client)
    counts = client.read_blocks(keys=listed_keys(node))
    return ReadBack(listed, counts["ok"], counts["wrong"] + meanwhile["wrong"])
