"""Saves beyond what the reuse gate's thread carries, with real daemons, endpoints and MetaService.

Two cores cannot fill that thread, so each grant is made to take 20 ms, and a tenth of 496 simulated providers save at once.
That time is the same on every processor: a slower thread would not answer the daemon within its 3 s.
"""

import asyncio
import contextlib
import json
import resource
import time

import pytest

from kvtierd.endpoint.gate.list_status import ListStatus
from kvtierd.mmc_conf.render import BATCH_LIMIT_KEY
from tests.support import full_pool
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import endpoint_status
from tests.support.mentions import InOrder
from tests.support.mutated_nodes import mutate_nodes
from tests.support.simulated_providers import Crowd
from tests.support.waiting import wait_until

RANKS = range(16, 512)  # the first ones are for real members
WRITERS = 51
OWN_KEYS = [f"own-{number}" for number in range(16)]
SLOW_GATE = """
import os, time
from kvtierd.endpoint.gate.outbox import Side
from kvtierd.endpoint.gate.reuse import ReuseGate
from kvtierd.memcache.framing import OPCODE_AT, WRITE_OPCODES

receive = ReuseGate.receive

def receive_slowly(gate, link, sender, frame, now):
    until = time.monotonic() + 0.02
    receive(gate, link, sender, frame, now)
    is_grant = sender is Side.SERVER and frame[OPCODE_AT] in WRITE_OPCODES
    while is_grant and time.monotonic() < until and os.path.exists({switch!r}):
        pass

ReuseGate.receive = receive_slowly
"""

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]


@contextlib.contextmanager
def many_open_files():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def is_holder_ready(node):
    holder = node.unit("pool-0")
    return holder is not None and holder.state == "ready"


def saves_own_keys(client):
    client.put_many(OWN_KEYS, size=4096)
    return all(found == 1 for found in client.exist_many(OWN_KEYS))


def status_of(node):
    return json.loads(node.kvtierctl("status", "--json").stdout)


async def overload(lab, switch):
    """Returns the crowd's counts, and the notes that the master's status had while the gate was on."""
    master = lab["a"]
    crowd = Crowd(RANKS, blocks=300)
    notes = set()

    async def has_turned_off():
        return "tier.gate-off" in await asyncio.to_thread(full_pool.event_kinds, master)

    def save(seconds):
        return crowd.save(seconds, keys_per_second=9000, keys_a_call=128, writers=WRITERS)

    with contextlib.closing(crowd):
        status = await asyncio.to_thread(endpoint_status, master)
        address = (lab.addresses["a"], int(status["inbound"]["listen"].rpartition(":")[2]))
        await crowd.join(address, "lab", lambda _rank: "b", status["epoch"])
        while (await asyncio.to_thread(endpoint_status, master))["saves_paused_seconds"]:
            await asyncio.sleep(0.2)
        switch.touch()
        await save(3)
        switch.unlink()
        await asyncio.sleep(15)
        assert not await has_turned_off(), "a burst has turned it off"

        switch.touch()
        saving = asyncio.create_task(save(300))
        deadline = time.monotonic() + 120
        while not await has_turned_off():
            assert time.monotonic() < deadline, notes
            notes.update((await asyncio.to_thread(status_of, master))["notes"])
            await asyncio.sleep(1)
        saved_before = crowd.counts["saved keys"]
        await asyncio.sleep(5)
        saving.cancel()
        switch.unlink()
        assert crowd.counts["saved keys"] > saved_before
        assert {provider.list_status for provider in crowd.providers.values()} == {ListStatus.OUTDATED}
        statuses = [await asyncio.to_thread(status_of, lab[name]) for name in "ab"]
    return crowd.counts, notes, statuses


def test_an_overloaded_gate_steps_aside_without_a_refused_save_and_a_crash_then_purges(monkeypatch, tmp_path):
    switch = tmp_path / "slow"
    mutate_nodes(monkeypatch, tmp_path, in_endpoint=SLOW_GATE.format(switch=str(switch)))
    settings = {"engine": None, "pool": {"dram": "4MiB"}, "policy": {"grow_holders": 0}}
    with many_open_files(), Cluster(2, STATIC, settings) as lab, contextlib.ExitStack() as stack:
        master = lab["a"]
        wait_until(lambda: all(map(is_holder_ready, lab.nodes.values())), 90, "the holders are ready")
        client = stack.enter_context(full_pool.client_of(master))
        full_pool.wait_until_usable(client)

        counts, notes, (on_master, on_follower) = asyncio.run(overload(lab, switch))

        assert (counts["refused keys"], counts["stale grants"]) == (0, 0)
        assert InOrder("thread on the master a", "turns itself off") in list(notes)
        assert InOrder("would drop the blocks", "since that thread is behind") in list(notes)
        assert on_master["problems"] == [InOrder("turned itself off", "master a", "restart endpoint")]
        assert on_follower["problems"] == [InOrder("master a", "turned itself off")]
        assert "tier.saves-refused" not in full_pool.event_kinds(master)

        master.write_drop_in("limit", {"meta": {"conf": {BATCH_LIMIT_KEY: "512"}}})
        dry_run = json.loads(master.kvtierctl("apply", "--dry-run", "--json").stdout)
        assert (dry_run["stale_units"], dry_run["cached_blocks"]) == (["kvtier-meta-main"], "lost")

        wait_until(lambda: saves_own_keys(client), 120, "the pool has forgotten the simulated providers")
        full_pool.kill_metaservice(master)
        wait_until(lambda: "tier.purged" in full_pool.event_kinds(master), 120, "the pool is purged")
        full_pool.wait_until_usable(client)
        assert not any(client.exist_many(OWN_KEYS))
