"""Starts that fail on the real wheels: what MemCache says, what kvtierd makes of it, and what the planner foresees."""

import os
import venv
from pathlib import Path

import pytest

from kvtierd.emulator.build import ensure_driver
from kvtierd.memcache.start_errors import find_start_error
from kvtierd.plan.inventory import AscendInstall
from kvtierd.plan.memcache.minimums import ALLOCATING_DRIVER, predates_allocating_driver
from tests.support.demo_node import ask, kvtierctl, units
from tests.support.driver_release import set_inner_version
from tests.support.mentions import Mentions
from tests.support.nodes import RealNode
from tests.support.real_tier import RealTier
from tests.support.waiting import LONGEST_SECONDS, wait_until
from tests.versions.interpreters import interpreter
from tests.versions.wheels import IMPORTS_TORCH

pytestmark = [pytest.mark.real]
RECORDS = Path(__file__).parents[1] / "fixtures" / "memcache" / "failed-starts"
OLD_DRIVER = "V100R001C23SPC001B220"
WITHOUT_DRIVER = ["env", "-u", "LD_LIBRARY_PATH"]
LITTLE_MEMORY = ["prlimit", "--fsize=10000000"]  # the emulated driver's memory is a file


@pytest.fixture(scope="module")
def driver(tmp_path_factory):
    return ensure_driver(tmp_path_factory.mktemp("driver"))


@pytest.fixture
def tier(driver, tmp_path):
    set_inner_version(driver, ALLOCATING_DRIVER)
    tier = RealTier(tmp_path / "tier", driver)
    yield tier
    tier.close()


def start_holder(tier, protocol="host_shm", **options):
    tier.protocol = protocol
    tier.max_dram = "64MB" if protocol == "host_shm" else "1GB"
    return tier.start_pool(dram=tier.max_dram, wait=False, init_deadline_seconds=LONGEST_SECONDS, **options)


def error_code(unit):
    """Waits until the unit has joined, ended or logged a known error. Returns ``None`` if it has logged no error."""

    def read_code():
        error = find_start_error(unit.output().splitlines())
        return error.code if error else None

    wait_until(
        lambda: not unit.alive or "kvtierd-pool ready" in unit.output() or read_code(), LONGEST_SECONDS
    )
    return read_code()


def record(unit, name):
    """Renews what ``make test`` replays."""
    if os.environ.get("RECORD"):
        lines = [line for line in unit.output().splitlines(keepends=True) if " /tmp/" not in line]
        RECORDS.mkdir(exist_ok=True)
        (RECORDS / f"{name}.txt").write_text("".join(lines))


@pytest.mark.parametrize(
    "inner_version",
    [
        "V100R001C22SPC002B220",
        "V100R001C23B999",
        "V100R001C23SPC005B218",
        ALLOCATING_DRIVER,
        "V100R001C23SPC006B100",
        "V100R001C10SPC001B208",  # driver 26
    ],
)
def test_the_planner_finds_the_same_drivers_too_old_as_memcache(tier, inner_version):
    set_inner_version(tier.driver, inner_version)
    tier.start_meta()
    holder = start_holder(tier, "device_sdma")
    is_refused = predates_allocating_driver(AscendInstall(driver_inner_version=inner_version))
    assert error_code(holder) == ("memcache.old-driver" if is_refused else None)
    assert ("kvtierd-pool ready" in holder.output()) != is_refused


@pytest.mark.parametrize(
    ("name", "protocol", "inner_version", "prefix"),
    [
        ("old-driver", "device_sdma", OLD_DRIVER, []),
        ("no-driver", "host_shm", "", []),
        ("card-in-use", "device_sdma", ALLOCATING_DRIVER, ["env", "ASCEND_RT_VISIBLE_DEVICES=0"]),
        ("no-memory.shm", "host_shm", ALLOCATING_DRIVER, LITTLE_MEMORY),
        ("no-memory.fabric", "device_sdma", ALLOCATING_DRIVER, LITTLE_MEMORY),
        ("no-memory.hugepages", "device_rdma", OLD_DRIVER, []),
    ],
)
def test_a_fault_of_the_host_is_named(tier, name, protocol, inner_version, prefix):
    tier.start_meta()
    set_inner_version(tier.driver, inner_version)
    tier.enter = prefix
    holder = start_holder(tier, protocol, device=1)
    assert error_code(holder) == f"memcache.{name.partition('.')[0]}"
    assert holder.wait(LONGEST_SECONDS) == 1
    record(holder, name)


def test_device_rdma_takes_the_memory_of_a_new_driver_in_place_of_hugepages(tier):
    tier.start_meta()
    holder = start_holder(tier, "device_rdma")
    assert error_code(holder) is None
    assert holder.output() == Mentions("Trying halMemAlloc", "kvtierd-pool ready")


@pytest.mark.parametrize(("client", "meta"), [("1.3.0", "1.2.0"), ("1.2.1", "1.3.0"), ("1.2.0", "1.3.0")])
def test_unequal_versions_are_named(tier, client, meta, tmp_path):
    tier.python = str(interpreter(meta, tmp_path / "meta"))
    tier.start_meta()
    tier.python = str(interpreter(client, tmp_path / "client"))
    holder = start_holder(tier)
    assert error_code(holder) == "memcache.unequal-versions"
    record(holder, "unequal-versions")


def test_a_rank_without_memory_cannot_join_1_2_0_over_host_shm(tier, tmp_path):
    tier.python = str(interpreter("1.2.0", tmp_path / "venv"))
    tier.start_meta()
    assert error_code(tier.start_pool(dram="0", wait=False)) == "memcache.placement"


def test_an_interpreter_without_memcache_is_named(tier, tmp_path):
    venv.create(tmp_path / "empty", symlinks=True)
    tier.python = str(tmp_path / "empty" / "bin" / "python")
    assert error_code(tier.start_meta(wait=False)) == "memcache.missing"


@pytest.mark.parametrize("version", IMPORTS_TORCH)
def test_metaservice_and_purge_need_no_driver_although_they_import_torch(
    tier, version, tmp_path, record_property
):
    record_property("memcache", (version, "", "MetaService and purge without the driver"))
    tier.python = str(interpreter(version, tmp_path / "venv"))
    tier.enter = [*WITHOUT_DRIVER, "TORCH_DEVICE_BACKEND_AUTOLOAD=1"]  # the control: torch's default
    assert error_code(tier.start_meta(wait=False)) == "memcache.torch-npu"
    assert error_code(tier.purge()) == "memcache.torch-npu"

    tier.enter = WITHOUT_DRIVER
    tier.start_meta()
    assert "kvtierd-purge done" in tier.purge(deadline_seconds=LONGEST_SECONDS).output()
    assert error_code(start_holder(tier)) == "memcache.torch-npu"


def test_status_names_the_first_error_of_a_holder(tmp_path):
    """``[meta] env`` gives the MetaService and the holder an old driver."""
    driver = ensure_driver(tmp_path / "driver")
    set_inner_version(driver, OLD_DRIVER)
    settings = {"pool": {"dram": "1GiB", "protocol": "device_sdma"}, "meta": {"env": driver.env()}}
    with RealNode(settings, {"engine": {"ref": None}}, wait=False) as node:
        expected = Mentions("driver is too old", "does not support sdma", "25.5.1")
        wait_until(lambda: " ".join(node.kvtierctl("status").stdout.split()) == expected, 90)


def test_an_engine_that_serves_without_ever_joining_is_never_kept_from_it(tmp_path, record_property):
    record_property(
        "memcache", ("1.2.0", "standalone", "beside a MetaService of 1.3.0: serves, and says why")
    )
    python = interpreter("1.2.0", tmp_path / "venv")
    with RealNode({"engine": {"ref": {"python": python}}}, wait=False) as node:

        def wait_unjoined():
            wait_until(
                lambda: "different versions of MemCache" in getattr(node.unit("engine-ref"), "reason", ""),
                120,
            )
            assert ask(node).text

        wait_unjoined()
        pids = {name: unit.pid for name, unit in units(node).items()}
        assert "MemCache 1.2.0" in " ".join(kvtierctl(node, "plan").split())
        kvtierctl(node, "apply")
        node.configure({"pool": {"evict_high": 95}})
        kvtierctl(node, "apply")

        node.configure({"engine": {"ref": {"python": interpreter("1.2.0", tmp_path / "another")}}})
        assert "memcache-hybrid==1.3.0" in node.kvtierctl("apply").stderr  # the control
        node.configure({"engine": {"ref": {"python": python}}})
        assert {name: unit.pid for name, unit in units(node).items()} == pids

        node.kill_host()
        node.start_daemon()
        wait_unjoined()
        kvtierctl(node, "apply")
