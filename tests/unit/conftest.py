"""Fixtures for all unit tests."""

import asyncio
import gc

import pytest
import structlog
from hypothesis import HealthCheck, settings

from tests.support.virtual_time import virtual_clocks
from tests.unit import any_machine

# The same examples in every run, however slow the machine is. --hypothesis-profile default tries new ones.
settings.register_profile(
    "seeded", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("seeded")
# By default structlog draws a traceback with rich, and all its local variables, which takes a second.
structlog.get_config()["processors"][-1].exception_formatter = structlog.dev.plain_traceback


def pytest_collection_finish():
    gc.freeze()  # otherwise each full garbage collection walks through all modules and thousands of tests


@pytest.fixture(scope="module", autouse=True)
def on_any_machine():
    with pytest.MonkeyPatch.context() as patch:
        any_machine.fix_inventory(patch)
        any_machine.lengthen_deadlines(patch)
        yield


@pytest.fixture
async def virtual_time():
    """Runs an async test in virtual time. Not for tests with real processes or sockets."""
    with virtual_clocks(asyncio.get_running_loop()):
        yield


@pytest.fixture(scope="module")
def quick_keys():
    """Has the certificate authority make keys of 2048 bits, which takes a quarter of the time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvtierd.cluster.certificates.authority.KEY_BITS", 2048)
        yield
