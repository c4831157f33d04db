"""MemCache deployed by hand: a standalone pool process, the lock file, package versions."""

from pathlib import Path

import pytest

from kvtierd.doctor.groups import memcache
from kvtierd.plan.inventory import MemcacheInstall
from tests.support.mentions import Mentions
from tests.unit.doctor.fake_host import examined, host, npus, written
from tests.unit.doctor.groups.small_host import SmallHost
from tests.versions.wheels import RELEASES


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


@pytest.mark.parametrize(("cache", "fabric"), [*RELEASES.items(), ("1.3.0", "1.3.2rc1")])
def test_a_tested_pair_and_another_patch_of_memfabric_pass(tmp_path: Path, cache: str, fabric: str) -> None:
    assert examined("memcache.wheels", tmp_path, inventory=installed("/p", cache, fabric)).severity == "ok"


@pytest.mark.parametrize("fabric", ["1.1.6", "1.5.0"])
def test_unequal_minor_versions_warn_and_the_fix_names_both_packages(tmp_path: Path, fabric: str) -> None:
    outcome = examined("memcache.wheels", tmp_path, inventory=installed("/p", "1.2.0", fabric))
    assert outcome.severity == "warn"
    assert outcome.fix == "/p -m pip install memcache-hybrid==1.2.0 'memfabric-hybrid==1.2.*'"
