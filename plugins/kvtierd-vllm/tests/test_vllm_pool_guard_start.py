"""How the guard gets into an engine, and that an engine which it does not fit gets no pool."""

import ast
import importlib
import inspect
import json
import subprocess
import sys
import types
from pathlib import Path

import pytest
from kvtierd_vllm import pool_guard
from kvtierd_vllm.patch_plan import guard_files
from kvtierd_vllm.pool_guard import memcache, report
from pool_guard_lab import open_access
from pool_guard_stand_ins import read_report

from kvtierd.plan.model import POOL_ARGS_VARIABLE
from kvtierd.plugin_api import EngineContext
from tests.support.mocks import mock_of

ARGV = ["vllm", "serve", "model"]
POOL_ARGS = ["--kv-transfer-config", '{"kv_connector": "AscendStoreConnector"}']
# All that ``register`` needs of vLLM: a module, its class, and that one's method.
NAMES = [
    ("vllm.config", "SchedulerConfig", "get_scheduler_cls"),
    ("vllm.distributed.kv_transfer.kv_connector.factory", "KVConnectorFactory", "create_connector"),
    ("vllm.v1.engine.core", "EngineCore", "collective_rpc"),
    ("vllm.v1.request", "Request", "from_engine_core_request"),
]
MEMCACHE = """
class DistributedObjectStore:
    def batch_is_exist(self, keys):
        return [1] * len(keys)
"""
LOAD_PLUGINS = """
import importlib.metadata, sys
for plugin in importlib.metadata.entry_points(group="vllm.general_plugins"):
    plugin.load()()
print(sys.argv[1:])
"""


@pytest.fixture(autouse=True)
def engine_process(monkeypatch, tmp_path):
    """Has a MemCache in which every key exists, not yet imported."""
    (tmp_path / "memcache_hybrid.py").write_text(MEMCACHE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "memcache_hybrid", raising=False)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(sys, "argv", list(ARGV))
    monkeypatch.setenv(POOL_ARGS_VARIABLE, json.dumps(POOL_ARGS))
    monkeypatch.setattr(report, "path", tmp_path / "report")
    monkeypatch.setattr(memcache, "access", memcache.PoolAccess())
    yield
    sys.modules.pop("memcache_hybrid", None)


def install_vllm(monkeypatch, lacking=""):
    for module_name, class_name, method in NAMES:
        module = types.ModuleType(module_name)
        members = {} if method == lacking else {method: lambda *_: None}
        setattr(module, class_name, type(class_name, (), members))
        monkeypatch.setitem(sys.modules, module_name, module)


def finds_a_key():
    return importlib.import_module("memcache_hybrid").DistributedObjectStore().batch_is_exist(["key"]) == [1]


def test_a_vllm_that_fits_gets_the_pools_options(monkeypatch):
    install_vllm(monkeypatch)
    pool_guard.register()
    assert sys.argv == ARGV + POOL_ARGS
    assert read_report()["pool_lost"] == {}
    assert not read_report()["in_effect"]  # until a half takes over
    assert not finds_a_key()


@pytest.mark.parametrize("lacking", [method for _, _, method in NAMES])
def test_a_vllm_that_lacks_a_name_gets_no_pool_and_the_report_has_the_name(monkeypatch, lacking):
    install_vllm(monkeypatch, lacking)
    pool_guard.register()
    assert sys.argv == ARGV
    (cause,) = read_report()["pool_lost"].values()
    assert lacking in cause
    assert not finds_a_key()  # in a worker, which gets its configuration from another process


def test_without_a_report_there_is_no_pool(monkeypatch):
    install_vllm(monkeypatch)
    report.path.mkdir()
    pool_guard.register()
    assert sys.argv == ARGV
    assert not finds_a_key()


def test_the_call_of_the_workers_keeps_its_signature(monkeypatch):
    install_vllm(monkeypatch)
    core = sys.modules["vllm.v1.engine.core"].EngineCore
    signature = inspect.signature(core.collective_rpc)
    pool_guard.register()
    assert inspect.signature(core.collective_rpc) == signature


@pytest.mark.parametrize(("value", "causes"), [(None, 0), ("[", 1), ('["--kv-transfer-config"]', 1)])
def test_without_usable_options_the_command_line_stays(monkeypatch, value, causes):
    install_vllm(monkeypatch)
    monkeypatch.delenv(POOL_ARGS_VARIABLE)
    if value is not None:
        monkeypatch.setenv(POOL_ARGS_VARIABLE, value)
    pool_guard.register()
    assert sys.argv == ARGV
    assert len(read_report()["pool_lost"]) == causes


def test_the_pools_option_replaces_the_handovers_own_and_is_never_there_twice():
    argv = [*ARGV, "--kv-transfer-config", "only the handover", "--port", "8000"]
    for _ in range(2):
        pool_guard._add_pool_args(argv, POOL_ARGS)
        assert argv == [*ARGV, *POOL_ARGS, "--port", "8000"]


def test_memcache_is_guarded_when_the_engine_imports_it_and_no_earlier():
    memcache.guard_when_imported()
    assert "memcache_hybrid" not in sys.modules
    assert not finds_a_key()
    open_access(memcache.access)
    assert finds_a_key()


def test_a_memcache_that_is_imported_already_is_guarded_too():
    assert finds_a_key()
    memcache.guard_when_imported()
    assert not finds_a_key()


def test_asking_whether_memcache_is_installed_does_not_use_the_watcher_up():
    memcache.guard_when_imported()
    assert importlib.util.find_spec("memcache_hybrid")
    assert not finds_a_key()


def test_a_missing_memcache_fails_as_without_the_guard(monkeypatch):
    memcache.guard_when_imported()
    monkeypatch.setattr(sys, "path", [])
    with pytest.raises(ModuleNotFoundError, match="memcache_hybrid"):
        finds_a_key()


def list_copies(work_dir):
    return guard_files(mock_of(EngineContext, patch_directory=f"{work_dir}/patches"))


def test_the_copies_have_the_grammar_of_python_3_10_and_import_only_what_an_engine_has():
    imported = set()
    for file in list_copies("/work"):
        if not file.path.endswith(".py"):
            continue
        for node in ast.walk(ast.parse(file.content, file.path, feature_version=(3, 10))):
            if isinstance(node, ast.Import):
                imported |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                assert node.level <= 1, f"{file.path} imports from outside its package"
                imported |= set() if node.level else {node.module}
    packages = {name.partition(".")[0] for name in imported}
    assert packages - sys.stdlib_module_names == {"torch", "vllm"}


@pytest.mark.slow
def test_the_copies_load_as_a_plugin_in_a_bare_python_and_report_that_it_has_no_vllm(tmp_path):
    for file in list_copies(tmp_path):
        Path(file.path).parent.mkdir(parents=True, exist_ok=True)
        Path(file.path).write_text(file.content)
    env = {"PYTHONPATH": str(tmp_path / "patches"), POOL_ARGS_VARIABLE: json.dumps(POOL_ARGS)}
    command = [sys.executable, "-S", "-P", "-c", LOAD_PLUGINS, *ARGV]
    result = subprocess.run(command, env=env, capture_output=True, text=True, check=True, timeout=60)
    assert result.stdout.strip() == str(ARGV)
    (cause,) = json.loads((tmp_path / report.REPORT_NAME).read_text())["pool_lost"].values()
    assert "No module named 'vllm'" in cause
