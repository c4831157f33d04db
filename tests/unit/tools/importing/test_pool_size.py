"""The plan has nothing against the size that import proposes for a pool."""

import json

import pytest

from kvtierd.node.planning.inputs import plan_for, read_inventory
from kvtierd.plugins import load_plugins
from kvtierd.quantities import GIB, MIB
from kvtierd.settings import Settings
from tests.support.imports import INVENTORIES, run_import, write_file

pytestmark = pytest.mark.slow

STORE = {
    "kv_connector": "AscendStoreConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {"backend": "memcache"},
}
LARGE = {"memory_total_bytes": 4096 * GIB, "memory_available_bytes": 4000 * GIB}


def hugetlb_limit(limit_bytes):
    pages = {"page_size_bytes": 2 * MIB, "total_pages": 0, "free_pages": 0}
    return {"hugepages": [pages | {"limit_bytes": limit_bytes, "limit_file": "hugetlb.2MB.max"}]}


@pytest.fixture
def propose(tmp_path):
    """Imports an engine on so many dies of a changed host, and returns the output and the host's inventory."""

    def propose(host, changes, dies, protocol=""):
        recorded = json.loads((INVENTORIES / f"{host}.json").read_text())
        inventory = write_file(tmp_path / "host.json", json.dumps(recorded | changes))
        line = f"vllm serve /weights/m --tensor-parallel-size {dies} --port 9400"
        if protocol:
            conf = write_file(tmp_path / "local.conf", f"ock.mmc.local_service.protocol = {protocol}\n")
            line = f"MMC_LOCAL_CONFIG_PATH={conf} {line} --kv-transfer-config '{json.dumps(STORE)}'"
        output = run_import(write_file(tmp_path / "serve.sh", line), host=tmp_path / "host")
        return output, read_inventory(inventory)

    return propose


@pytest.mark.parametrize(
    ("host", "changes", "dies", "protocol", "dram", "why"),
    [
        ("a3-16dies", {}, 16, "", "600GiB", "a usual A3"),
        ("a3-16dies", {"fabric_memory_bytes": 340 * GIB}, 16, "", "300GiB", "this A3's fabric memory"),
        ("a3-16dies", LARGE, 16, "device_rdma", "1024GiB", "MemCache takes"),
        ("a2-8cards", hugetlb_limit(100 * GIB), 8, "", "96GiB", "hugetlb.2MB.max"),
        ("a2-8cards", {"shm_total_bytes": 64 * GIB}, 8, "host_shm", "64GiB", "/dev/shm"),
        # The controls: a limit that is not reached, or is of another kind of memory, changes nothing.
        ("a3-16dies", {}, 8, "", "440GiB", "share"),
        ("a3-16dies", {"fabric_memory_bytes": 1360 * GIB}, 16, "", "880GiB", "share"),
        ("a3-16dies", {}, 16, "device_rdma", "880GiB", "share"),
        ("a3-16dies", {"shm_total_bytes": GIB, **hugetlb_limit(0)}, 8, "", "440GiB", "share"),
    ],
)
def test_the_size_stays_within_each_limit(propose, host, changes, dies, protocol, dram, why):
    output, inventory = propose(host, changes, dies, protocol)

    assert (output.settings["pool"]["dram"], output.refusals) == (dram, [])
    (remark,) = (line for line in output.notes.splitlines() if "is proposed" in line)
    assert why in remark
    plan = plan_for(Settings.model_validate(output.settings), inventory, load_plugins())
    objections = {"memory.fabric-limit", "memory.busy-now", "hugepages.cgroup-limit", "pool.aligned-down"}
    assert objections.isdisjoint(note.code for note in plan.notes)


@pytest.mark.parametrize(
    ("host", "changes", "remedy"),
    [
        ("a3-16dies", {"fabric_memory_bytes": 0}, 'protocol = "device_rdma"'),
        ("a2-8cards", hugetlb_limit(0), "raise that limit"),
    ],
)
def test_a_host_on_which_no_pool_would_start_is_refused(propose, host, changes, remedy):
    output, _ = propose(host, changes, 8)

    (refusal,) = output.refusals
    assert refusal["code"] == "import.no-room"
    assert remedy in refusal["hint"]
