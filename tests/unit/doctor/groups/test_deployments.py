"""MemCache deployed by hand: a standalone pool process, the lock file, package versions."""

import asyncio
import sys
from importlib.metadata import version

import pytest

from kvtierd.checks import CheckContext
from kvtierd.doctor.groups import memcache
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import MemcacheInstall
from tests.support.mentions import Mentions
from tests.unit.doctor.fake_host import examined, host, npus, said, written
from tests.unit.doctor.groups.small_host import SmallHost


@pytest.mark.parametrize(
    ("sizes", "severity", "fact"),
    [
        ({"a": "0GB", "b": "300GB"}, "ok", "300 GiB once"),
        ({"a": "0GB", "b": "600GB"}, "fail", "600 GiB once"),
        ({"standalone": "300GB"}, "ok", "300 GiB once"),
        ({"a": "20GB", "standalone": "300GB"}, "fail", "620 GiB"),
        ({"b": "300GB"}, "fail", "x 16"),
        ({"a": "0GB", "engine": "300GB"}, "fail", "x 16"),
        ({"a": "0GB\nock.mmc.meta_service_url = tcp://other:5000", "b": "300GB"}, "fail", "x 16"),
    ],
)
def test_a_standalone_process_counts_once(tmp_path, sizes, severity, fact):
    files = {f"local-{name}.conf": f"{memcache.DRAM_SIZE} = {size}\n" for name, size in sizes.items()}
    written(tmp_path, files)
    argv = (f"MMC_LOCAL_CONFIG_PATH={tmp_path}/local-engine.conf", "vllm", "serve")
    confs = [tmp_path / name for name in files]
    outcome = examined("memcache.per-rank", tmp_path, inventory=host(npus=npus(16)), confs=confs, argv=argv)
    assert outcome[:2] == (severity, Mentions(fact))


@pytest.mark.parametrize("copied", [True, False])
@pytest.mark.parametrize(("settings", "severity"), [("", "fail"), ('[node]\nseries = "emulated"\n', "note")])
def test_a_directory_in_place_of_the_lock_file(tmp_path, copied, settings, severity):
    small = SmallHost(tmp_path)
    if copied:
        small.put(f"{memcache.META_LOCK_FILE}/.keep")
    small.command("stat", "-c", "%a %U %G %F", memcache.META_LOCK_FILE, out="755 root root directory")
    assert small.find("memcache.one-meta", settings=settings)[:2] == (severity, Mentions("directory"))


def installed(python, cache, fabric):
    install = MemcacheInstall(
        runtime="wheel", python=python, memcache_version=cache, memfabric_version=fabric
    )
    return host(memcache=(install,))


@pytest.mark.parametrize(
    ("requires", "fabric", "severity"),
    [
        ("numpy\nmemfabric_hybrid<1.4.0,>=1.3.0", "1.3.2rc1", "ok"),
        ("memfabric-hybrid (>=1.2.0)", "1.2.0", "ok"),
        ("memfabric_hybrid<1.4.0,>=1.3.0", "1.4.0", "fail"),
        ("memfabric_hybrid>=1.3.1", "1.3.0", "fail"),
        ("", "1.3.0", "ok"),
        ("", "1.3.1", "note"),
        ("", "1.2.0", "fail"),
    ],
)
def test_memfabric_is_judged_by_the_required_range(tmp_path, requires, fabric, severity):
    answer = said("/p", "-I", "-c", memcache._PRINT_REQUIREMENTS, "memcache_hybrid", stdout=requires)
    outcome = examined(
        "memcache.wheels", tmp_path, inventory=installed("/p", "1.3.0", fabric), commands=[answer]
    )
    assert outcome.severity == severity


def test_the_real_package_states_its_range():
    async def inventory():
        return installed(sys.executable, version("memcache_hybrid"), "0.1")

    outcome = asyncio.run(memcache.check_wheels(CheckContext(HostView(), inventory=inventory)))
    assert (outcome.severity, outcome.fix) == ("fail", Mentions(">="))
