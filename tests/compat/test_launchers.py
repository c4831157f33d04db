"""The module paths that stand in running units' command lines, or that a running process starts later, stay."""

import importlib.util

import pytest

LAUNCHERS = (
    "kvtierd.daemon.__main__",
    "kvtierd.emulator.launch",
    "kvtierd.endpoint.__main__",
    "kvtierd.endpoint.relay_process",
    "kvtierd.engines.docker_run",
    "kvtierd.gateway.run_smg",
    "kvtierd.memcache.run_meta",
    "kvtierd.memcache.run_pool",
    "kvtierd.memcache.run_purge",
    "kvtierd.units.guard",
    "kvtierd.units.shim.start",
)


@pytest.mark.parametrize("module", LAUNCHERS)
def test_a_released_launcher_is_where_it_was(module):
    assert importlib.util.find_spec(module) is not None
