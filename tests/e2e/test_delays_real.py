"""The delays hold back the real MemCache's allocations and copies."""

import concurrent.futures
import resource
import time

import pytest

from tests.support.delays import is_waiting, set_delays
from tests.support.waiting import LONGEST_SECONDS, wait_until

pytestmark = pytest.mark.real

BLOCK_BYTES = 4096
FOR_EVER_SECONDS = 3600


@pytest.mark.parametrize("protocol", ["host_shm", "device_sdma", "device_rdma"])
def test_a_copy_of_one_process_moves_its_bytes_when_its_delay_ends(real_tier, protocol):
    real_tier.protocol = protocol
    real_tier.start_meta()
    real_tier.start_pool(dram="1GB", max_dram="1GB")
    slow, fast = real_tier.device_client(1), real_tier.device_client(2)
    set_delays(real_tier.root, copy_seconds=FOR_EVER_SECONDS, pid=slow.unit.pid)

    save = slow.submit("save_many", keys=["slow"], size=BLOCK_BYTES)
    assert fast.save_many(["fast"], size=BLOCK_BYTES) == [0]
    assert not concurrent.futures.wait([save], timeout=1).done

    set_delays(real_tier.root, copy_seconds=0, pid=slow.unit.pid)
    assert save.result(LONGEST_SECONDS)["result"] == [0]
    assert fast.load_many(["slow"], size=BLOCK_BYTES) == ["ok"]


@pytest.mark.parametrize("protocol", ["host_shm", "device_sdma"])
def test_a_holder_waits_for_its_memory(real_tier, protocol):
    real_tier.protocol = protocol
    real_tier.start_meta()
    set_delays(real_tier.root, allocate_seconds=FOR_EVER_SECONDS)
    slow = real_tier.start_pool(dram="1GB", max_dram="1GB", wait=False, init_deadline_seconds=LONGEST_SECONDS)
    wait_until(lambda: is_waiting(real_tier.root, "allocate", slow.pid), what="the holder allocates")
    assert "kvtierd-pool ready" not in slow.output()

    # The wait must not depend on a descriptor, since MemFabric can close one that is not its own.
    limits = resource.prlimit(slow.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(slow.pid, resource.RLIMIT_NOFILE, (0, limits[1]))
    time.sleep(0.2)
    assert is_waiting(real_tier.root, "allocate", slow.pid)
    resource.prlimit(slow.pid, resource.RLIMIT_NOFILE, limits)

    set_delays(real_tier.root, allocate_seconds=0)
    slow.await_output("kvtierd-pool ready", 30)
    assert not is_waiting(real_tier.root, "allocate", slow.pid)
