"""A provider's memory leaves out the pool that the real MemCache has mapped."""

import pytest

from kvtierd.units.memory import UnitMemoryReader, UnitRoot
from tests.support.real_tier import RealTier

pytestmark = pytest.mark.real

GIB = 1024**3


@pytest.mark.parametrize("protocol", ["host_shm", "device_sdma"])
def test_a_holders_memory_is_without_the_pool(real_tier: RealTier, protocol: str) -> None:
    real_tier.protocol = protocol
    real_tier.start_meta()
    holder = real_tier.start_pool(dram="1GB", max_dram="1GB")
    unit_bytes = UnitMemoryReader().read_units([UnitRoot("holder", holder.pid)])
    assert 0 < unit_bytes["holder"] < GIB / 2
