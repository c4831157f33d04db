"""The emulated driver carries the real MemCache client's bytes between processes, on each protocol."""

import pytest
from lab import RawClient, RealTier

from kvtierd.emulator import DEVICE_MEMORY_START

pytestmark = pytest.mark.real

GIB = 1024**3
BLOCK_BYTES = 64 * 1024
KEYS = [f"block-{n}" for n in range(40)]


def start_engine(tier: RealTier, device: int, dram: str = "0") -> RawClient:
    """A rank with a KV cache in device memory."""
    client = tier.client(device=device, dram=dram, max_dram="1GB")
    assert client.register_device_memory(address=DEVICE_MEMORY_START, size=64 * 1024**2) == 0
    return client


@pytest.mark.parametrize("protocol", ["host_shm", "device_sdma"])
def test_blocks_go_from_one_device_through_a_holder_to_another(real_tier: RealTier, protocol: str) -> None:
    real_tier.protocol = protocol
    real_tier.start_meta()
    real_tier.start_pool(dram="1GB", max_dram="1GB")
    writer, reader = start_engine(real_tier, 1), start_engine(real_tier, 2)
    assert set(writer.save_many(KEYS, size=BLOCK_BYTES)) == {0}
    assert set(reader.load_many(KEYS, size=BLOCK_BYTES)) == {"ok"}
    assert set(reader.get_many(KEYS, size=BLOCK_BYTES)) == {"ok"}  # into host memory
    assert reader.put_many(["from-host"], size=BLOCK_BYTES) == [0]
    assert writer.load_many(["from-host", "absent"], size=BLOCK_BYTES) == ["ok", "miss"]
