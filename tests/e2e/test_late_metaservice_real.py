"""kvtierd's own connector joins a MetaService that comes after its first attempt has failed."""

import sys

import pytest

from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real]

SCHEDULER = """
from kvtierd_vllm.connector.store import MemcacheStore
store = MemcacheStore(lookups_only=True)
while store.open():
    print("no MetaService", flush=True)
print("lookup:", store.exists(["a"]), flush=True)
store.close()
"""


def test_a_scheduler_that_found_no_metaservice_connects_later(real_tier):
    conf = real_tier.write_local_conf("scheduler", dram="0", max_dram="64MB")
    scheduler = real_tier.spawn(
        "scheduler", [sys.executable, "-c", SCHEDULER], {"MMC_LOCAL_CONFIG_PATH": str(conf)}
    )
    wait_until(lambda: "no MetaService" in scheduler.output(), 30, "the first attempt fails")
    real_tier.start_meta()
    wait_until(lambda: "lookup:" in scheduler.output(), 30, "it has joined")
    assert "lookup: [0]" in scheduler.output()
