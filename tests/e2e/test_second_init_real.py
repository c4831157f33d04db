"""A provider whose first ``init`` could not map its memory joins at the addresses that the rest of the pool expects."""

import fcntl

import pytest

from kvtierd.emulator.memory import shm_dir_for
from tests.support.interpreters import MEMCACHE_PYTHON

pytestmark = [pytest.mark.real]

BLOCK_BYTES = 1024**2
BLOCKS = 80  # more than the holder's 64 MiB take

JOIN = """
import sys
{prepare}
print("first init:", join(), flush=True)
sys.stdin.readline()
print("second init:", join(), flush=True)
sys.stdin.readline()
"""
REFENGINE = "from kvtierd_refengine.l3store import MemcacheStore; join = MemcacheStore().open"
PLAIN = (
    "import memcache_hybrid; store = memcache_hybrid.DistributedObjectStore(); join = lambda: store.init(0)"
)


def count_failed_saves(tier, prepare):
    tier.start_meta()
    tier.start_pool(dram="64MB")
    conf = tier.write_local_conf("provider", dram="64MB", max_dram="64MB")
    with (shm_dir_for(tier.root) / "memfabric_hybrid_1").open("w") as memory_of_predecessor:
        fcntl.flock(memory_of_predecessor, fcntl.LOCK_EX)
        argv = [MEMCACHE_PYTHON, "-c", JOIN.format(prepare=prepare)]
        provider = tier.spawn("provider", argv, {"MMC_LOCAL_CONFIG_PATH": str(conf)})
        assert "first init: -1" in provider.await_output("first init:", 30)
    print(file=provider.process.stdin, flush=True)
    assert "second init: 0" in provider.await_output("second init:", 30)
    client = tier.client()
    return sum(client.put(f"key-{number}", size=BLOCK_BYTES) != 0 for number in range(BLOCKS))


def test_saves_reach_a_provider_that_joined_at_its_second_try(real_tier):
    assert count_failed_saves(real_tier, REFENGINE) == 0


def test_control_a_plain_second_init_joins_at_other_addresses(real_tier):
    assert count_failed_saves(real_tier, PLAIN) > 0
