"""Fixtures for all unit tests."""

import asyncio

import pytest
from virtual_time import virtual_clocks


@pytest.fixture
async def virtual_time():
    """Runs an async test in virtual time. Not for tests with real processes or sockets."""
    with virtual_clocks(asyncio.get_running_loop()):
        yield
