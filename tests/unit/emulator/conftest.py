import pytest

from kvtierd.emulator.build import ensure_driver
from kvtierd.node.planning.inputs import emulator_cache_directory


@pytest.fixture(scope="session")
def emulated_driver():
    """The build that the real nodes use too. Its name has a hash of the source, so it is never stale."""
    return ensure_driver(emulator_cache_directory())
