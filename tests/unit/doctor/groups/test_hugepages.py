"""Who sets hugepages and what limits them, where the fixture hosts have no case."""

from unittest import mock

import pytest

from kvtierd.checks import CheckContext
from kvtierd.doctor.groups import hugepages
from kvtierd.host.memory import read_hugepage_pools
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import HugepagePool
from tests.support import plan_lab
from tests.support.recorded_runner import RecordedRunner
from tests.unit.doctor.fake_host import GIB, examined, written


@pytest.mark.parametrize(
    ("cmdline", "pages"),
    [
        ("hugepages=0:65536,1:65536", "131072"),
        ("hugepagesz=1G hugepages=4 hugepagesz=2M hugepages=1:7", "7"),
        ("hugepages=9 -- hugepages=1", "9"),
        ("hugepages=0:", "?"),
    ],
)
def test_the_kernel_command_line(tmp_path, cmdline, pages):
    written(tmp_path, {"/proc/cmdline": cmdline, "/proc/meminfo": "Hugepagesize: 2048 kB\n"})
    outcome = examined("hugepages.owner", tmp_path)
    assert outcome.found.endswith(f"({pages})")
    assert outcome.severity == ("warn" if pages == "?" else "ok")


def test_sysctl_conf_counts_only_through_a_link(tmp_path):
    written(tmp_path, {"/etc/sysctl.conf": "vm.nr_hugepages=9999999\n", "/etc/sysctl.d/README": ""})
    inventory = plan_lab.host("a2-2cards")
    assert examined("hugepages.owner", tmp_path).severity == "warn"
    assert examined("hugepages.granted", tmp_path, inventory=inventory).severity != "warn"
    (tmp_path / "etc/sysctl.d/99-sysctl.conf").symlink_to("../sysctl.conf")
    assert examined("hugepages.owner", tmp_path).severity == "ok"
    assert examined("hugepages.granted", tmp_path, inventory=inventory).severity == "warn"


def host_with_pages(root, kib):
    here = f"/sys/kernel/mm/hugepages/hugepages-{kib}kB"
    written(root, {f"{here}/nr_hugepages": "0", f"{here}/free_hugepages": "0"})
    pools = read_hugepage_pools(HostView(root, RecordedRunner()))
    return plan_lab.host("a2-2cards", hugepages=pools, default_hugepage_size_bytes=kib * 1024)


@pytest.mark.parametrize(
    ("file", "limit", "too_low"),
    [
        ("hugetlb.2MB.max", 0, True),
        ("pods/hugetlb.2MB.rsvd.max", GIB, True),
        ("kvtierd.slice/hugetlb.2MB.max", GIB, True),
        ("hugetlb/old/hugetlb.2MB.limit_in_bytes", GIB, True),
        ("hugetlb.2MB.max", 256 * GIB, False),
        ("hugetlb.2MB.max", "max", False),
        ("hugetlb.1GB.max", 0, False),
        ("other/hugetlb.2MB.max", 0, False),
    ],
)
def test_a_cgroup_limit_below_the_pool(tmp_path, file, limit, too_low):
    written(
        tmp_path,
        {"/proc/self/cgroup": "3:hugetlb:/old\n0::/pods/a\n", f"/sys/fs/cgroup/{file}": f"{limit}\n"},
    )
    inventory = host_with_pages(tmp_path, 2048)
    plan = plan_lab.plan(plan_lab.configured(), inventory)
    outcome = examined("hugepages.enough", tmp_path, inventory=inventory, plan=plan)
    assert (outcome.severity == "fail") == (file in outcome.found) == too_low


@pytest.mark.parametrize(("kib", "named"), [(2048, False), (524288, True), (1048576, False)])
def test_the_plan_names_large_default_pages(tmp_path, kib, named):
    plan = plan_lab.plan(plan_lab.configured(), host_with_pages(tmp_path, kib))
    assert ("hugepages.large" in [note.code for note in plan.notes]) == named
    assert not any("2MiB" in note.message for note in plan.notes)
    assert (
        examined("hugepages.size", tmp_path, inventory=host_with_pages(tmp_path, kib), plan=plan).severity
        == "ok"
    )


@pytest.mark.parametrize(("size", "taken"), [("2MiB", False), ("512MiB", True), ("1GiB", True)])
def test_pages_that_the_pool_never_takes_get_a_warning(tmp_path, size, taken):
    pools = tuple(
        HugepagePool(page_size_bytes=mib << 20, total_pages=0, free_pages=0) for mib in (2, 512, 1024)
    )
    inventory = plan_lab.host("a2-2cards", hugepages=pools, default_hugepage_size_bytes=512 << 20)
    plan = plan_lab.plan(plan_lab.configured(pool={"dram": "64GiB", "hugepage_size": size}), inventory)
    assert plan.refusals == ()
    assert ("hugepages.unused-size" in [note.code for note in plan.notes]) != taken
    outcome = examined("hugepages.size", tmp_path, inventory=inventory, plan=plan)
    assert outcome.severity == ("ok" if taken else "warn")


@pytest.mark.parametrize(("is_own", "severities"), [(True, ["ok", "ok"]), (False, ["fail", "note"])])
async def test_pages_that_the_running_pool_uses_are_not_missing(tmp_path, monkeypatch, is_own, severities):
    settings = plan_lab.configured()
    idle = host_with_pages(tmp_path, 2048)
    plan = plan_lab.plan(settings, idle)
    pages = plan.hugepages.pages
    used = HugepagePool(page_size_bytes=plan.hugepages.page_size_bytes, total_pages=pages, free_pages=0)
    busy = idle.model_copy(update={"hugepages": (used,), "memory_available_bytes": 0})
    monkeypatch.setattr(hugepages, "count_owned_pages", mock.AsyncMock(return_value=pages if is_own else 0))
    monkeypatch.setattr(HostView, "text", lambda *_: "")
    context = CheckContext(
        HostView(),
        settings=settings,
        inventory=mock.AsyncMock(return_value=busy),
        plan=mock.AsyncMock(return_value=plan),
    )
    outcomes = [await hugepages.check_enough_pages(context), await hugepages.check_fragmentation(context)]
    assert [outcome.severity for outcome in outcomes] == severities
