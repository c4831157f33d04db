"""Modules keep their paths if units' command lines name them, a running process starts them, or plugins import them."""

import ast
import importlib.util
import re
import subprocess
import sys

import pytest

from tests.support.releases import LIVE_UPGRADES, unpack

LAUNCHERS = (
    "kvtierd.daemon.__main__",
    "kvtierd.emulator.launch",
    "kvtierd.endpoint.__main__",
    "kvtierd.endpoint.relay_process",
    "kvtierd.engines.docker_run",
    "kvtierd.gateway.placeholder_servers",
    "kvtierd.gateway.run_smg",
    "kvtierd.host.ask_engine",
    "kvtierd.host.read_path",
    "kvtierd.host.weight_samples",
    "kvtierd.memcache.run_meta",
    "kvtierd.memcache.run_pool",
    "kvtierd.memcache.run_purge",
    "kvtierd.units.guard",
    "kvtierd.units.shim.start",
    "kvtierd.units.systemd.disk_access",
)


@pytest.mark.parametrize("module", LAUNCHERS)
def test_a_released_launcher_is_where_it_was(module):
    assert importlib.util.find_spec(module) is not None


@pytest.fixture(scope="module", params=LIVE_UPGRADES)
def source(request, tmp_path_factory):
    return unpack(request.param, tmp_path_factory.mktemp("release") / "source")


def is_importable(module, name):
    try:
        return hasattr(importlib.import_module(module), name) or bool(
            importlib.import_module(f"{module}.{name}")
        )
    except ImportError:
        return False


@pytest.mark.slow
def test_what_a_running_release_starts_is_there_after_the_upgrade(source):
    code = "".join(path.read_text() for path in source.glob("kvtierd/**/*.py"))
    programs = set(re.findall(r'"-m", "(kvtierd[\w.]+)"', code))
    functions = set(re.findall(r"; from (kvtierd[\w.]+) import (\w+);", code))
    assert "kvtierd.endpoint.relay_process" in programs
    assert ("kvtierd.units.shim.keeper", "main") in functions
    assert [module for module in programs if importlib.util.find_spec(module) is None] == []
    assert [function for function in functions if not is_importable(*function)] == []


@pytest.mark.slow
def test_a_relay_process_that_an_endpoint_of_another_version_starts_says_what_to_do():
    argv = [sys.executable, "-P", "-m", "kvtierd.endpoint.relay_process", "0"]
    ended = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60)
    assert (ended.returncode, "restart the endpoint" in ended.stderr) == (1, True)


@pytest.mark.slow
def test_what_a_releases_plugins_could_import_is_still_there(source):
    """The guide allows the modules that define the names of ``plugin_api``, and authors copy from our own plugins."""
    files = [*source.glob("plugins/*/src/**/*.py"), *source.glob("kvtierd/plugin_api.py")]
    imported = {
        (node.module, alias.name)
        for path in files
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("kvtierd.")
        for alias in node.names
    }
    assert ("kvtierd.plan.engine", "EngineLaunch") in imported
    assert sorted(name for name in imported if not is_importable(*name)) == []
