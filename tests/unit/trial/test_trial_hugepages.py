"""A trial gives back the hugepages that it has added, and no others."""

import threading

import pytest

from kvtierd.errors import HugepageError
from kvtierd.host.hugepages.ledger import HugepageLedger
from kvtierd.host.hugepages.manager import HugepageManager
from kvtierd.plan.model import HugepagePlan
from kvtierd.settings.model import PathsSettings
from kvtierd.trial.hugepages import CacheKeepingFiles, TrialHugepages
from tests.support.fake_kernel import MIB2, FakeKernel


@pytest.fixture
def kernel(tmp_path):
    return FakeKernel(tmp_path / "root")


@pytest.fixture
def trial(tmp_path, kernel):
    (tmp_path / "trial").mkdir()
    return TrialHugepages(PathsSettings(state=str(tmp_path)), kernel)


@pytest.fixture
def node(tmp_path, kernel):
    return HugepageManager(kernel, HugepageLedger(tmp_path / "hugepages.json", kernel.boot_id))


def reserve(trial, pages):
    return trial.reserve(HugepagePlan(pages=pages), threading.Event())


@pytest.mark.parametrize(("wanted", "added"), [(50, 0), (500, 200)])
def test_the_pages_of_the_operator_and_of_the_node_stay(kernel, trial, node, wanted, added):
    kernel.admin_sets(100)
    node.reserve(HugepagePlan(pages=300))

    assert reserve(trial, wanted) == added
    assert trial.release() == 0
    assert kernel.total[MIB2, 0] == 300
    node.release()
    assert kernel.total[MIB2, 0] == 100


@pytest.mark.parametrize("node_pages", [100, 2000])
@pytest.mark.parametrize("used_pages", [0, 300])
def test_a_daemon_that_starts_meanwhile_keeps_what_it_asked_for(kernel, trial, node, node_pages, used_pages):
    reserve(trial, 500)
    kernel.use(used_pages)
    node.reserve(HugepagePlan(pages=node_pages))
    kernel.use(-used_pages)

    assert trial.release() == 0
    assert kernel.total[MIB2, 0] == node_pages
    node.release()
    assert kernel.total[MIB2, 0] == 0


def test_pages_in_use_go_back_later(kernel, trial):
    reserve(trial, 500)
    kernel.use(10)
    assert trial.release() == 10 * MIB2
    kernel.use(-10)
    assert (trial.release(), kernel.total[MIB2, 0]) == (0, 0)


@pytest.mark.slow
def test_a_partial_grant_fails_and_goes_back(kernel, trial):
    kernel.capacity = 40
    with pytest.raises(HugepageError, match="40 of 500"):
        reserve(trial, 500)
    assert (trial.release(), kernel.total[MIB2, 0]) == (0, 0)


def test_a_cancelled_reservation_ends_after_one_step(kernel, trial):
    cancelled = threading.Event()
    cancelled.set()
    with pytest.raises(HugepageError):
        trial.reserve(HugepagePlan(pages=9000), cancelled)
    assert len(kernel.writes) == 1


@pytest.mark.parametrize(("engine_runs", "written"), [(True, "0"), (False, "3")])
def test_the_page_cache_is_dropped_only_without_an_engine(kernel, monkeypatch, engine_runs, written):
    monkeypatch.setattr("os.sync", lambda: None)
    CacheKeepingFiles(lambda: engine_runs, kernel.root).compact_memory(1)
    assert (kernel.root / "proc/sys/vm/drop_caches").read_text().strip() == written
