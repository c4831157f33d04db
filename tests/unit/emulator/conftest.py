import pytest

from kvtierd.emulator.build import ensure_driver
from kvtierd.node.assembly import cache_directory


@pytest.fixture(scope="session")
def emulated_driver():
    """The build that the real nodes use too. Its name has a hash of the source, so it is never stale."""
    return ensure_driver(cache_directory())
