"""Which processes and daemons keep a trial from running."""

import pytest

from kvtierd.base.files import DirectoryLock
from kvtierd.errors import HostError
from kvtierd.host.view import HostView
from kvtierd.node.host_setup import save_plan
from kvtierd.trial.live_host import check_no_pool_is_due, find_pool_processes, is_engine_running
from kvtierd.units.reconcile.stop_intents import StopIntents
from tests.support.plan_lab import MIB, configured, host, plan

CONF = "MMC_LOCAL_CONFIG_PATH=/elsewhere/local.conf"


@pytest.mark.parametrize(
    ("command", "environ", "maps", "is_of_pool", "is_engine"),
    [
        ("python3 own.py", "", "7f00-7f10 r-xp /site/lib/libmf_memcache.so", True, False),
        ("python3 /opt/run_pool.py", CONF, "", True, False),
        ("vllm serve /model", CONF, "", True, True),
        ("python3 -m sglang.launch_server --hicache-storage-backend npu_memcache", "", "", True, True),
        ("vllm serve /model", "", "", False, True),
        ("bash", CONF, "", False, False),
    ],
)
def test_processes_of_pools_and_engines_are_found(tmp_path, command, environ, maps, is_of_pool, is_engine):
    process = tmp_path / "proc/42"
    process.mkdir(parents=True)
    for name, text in {"cmdline": command.replace(" ", "\0"), "environ": environ, "maps": maps}.items():
        (process / name).write_text(text)
    view = HostView(tmp_path)

    assert bool(find_pool_processes(view, "/state", emulated=False)) == is_of_pool
    assert not find_pool_processes(view, "/state", emulated=True)
    assert is_engine_running(view, host("a2-8cards")) == is_engine


def test_a_pool_is_due_from_a_daemons_first_moment_until_all_its_members_are_stopped(tmp_path):
    paths = {"state": str(tmp_path), "runtime": str(tmp_path)}
    settings = configured(node={"series": "emulated"}, pool={"dram": 64 * MIB}, paths=paths)
    daemon = DirectoryLock(tmp_path)
    stopped = StopIntents(tmp_path)

    daemon.acquire()
    with pytest.raises(HostError, match="its units"):
        check_no_pool_is_due(settings)
    save_plan(settings, plan(settings, host("emulated-small")))
    stopped.add("kvtier-meta-main")
    with pytest.raises(HostError, match="runs kvtier-pool-0 on"):
        check_no_pool_is_due(settings)
    stopped.add("kvtier-pool-0")
    check_no_pool_is_due(settings)

    stopped.discard("kvtier-pool-0")
    daemon.release()
    check_no_pool_is_due(settings)
