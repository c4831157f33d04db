"""Fixtures for all unit tests."""

import asyncio
import gc

import pytest
import structlog
from hypothesis import HealthCheck, settings

from tests.support.virtual_time import virtual_clocks

# The same examples in every run, however slow the machine is. --hypothesis-profile default tries new ones.
settings.register_profile(
    "seeded", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("seeded")
# By default structlog draws a traceback with rich, and all its local variables, which takes a second.
structlog.get_config()["processors"][-1].exception_formatter = structlog.dev.plain_traceback


def pytest_collection_finish():
    gc.freeze()  # or every full collection walks through all modules and thousands of tests


@pytest.fixture
async def virtual_time():
    """Runs an async test in virtual time. Not for tests with real processes or sockets."""
    with virtual_clocks(asyncio.get_running_loop()):
        yield
