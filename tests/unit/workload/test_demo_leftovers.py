"""What remains of a demo: its error, its report, and no process."""

import subprocess
import sys

import pytest

from kvtierd.cli.workload.demo_compare import KEPT_REPORTS, create_report_directory
from kvtierd.errors import KvtierError
from kvtierd.workload.demo_errors import reword_errors

GAVE_UP = "pool-0 failed: No module named x; gave up after 5 failures in a row: install it, then kvtierctl start pool-0"
ORPHANS = """
import os, subprocess
from kvtierd.workload.orphans import OrphanReaper

with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as inherited:
    orphans = OrphanReaper()
    pids = subprocess.check_output(["sh", "-c", "sleep 300 >&- & echo $!; sleep 300 >&- & echo $!"]).split()
    os.kill(int(pids[0]), 9)
    assert all(os.path.exists(b"/proc/" + pid) for pid in pids)
    orphans.kill_all()
    assert not any(os.path.exists(b"/proc/" + pid) for pid in pids)
    assert inherited.poll() is None
"""


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        (KvtierError(GAVE_UP, hint="install it", why="loading\nNo module named x\n" * 2),
         "pool-0 failed: No module named x\nwhy: loading\ndo: install it"),
        (KvtierError("not ready", hint="kvtierctl logs says more; --ready gives it longer"), "not ready"),
        (KvtierError("no answer", hint="see kvtierd's log"), "no answer"),
        (KvtierError("no C compiler", hint="install gcc; or set CC"), "no C compiler\ndo: install gcc; or set CC"),
    ],
)  # fmt: skip
def test_an_error_keeps_its_cause_and_the_advice_that_needs_no_node(error, shown):
    with pytest.raises(KvtierError) as raised, reword_errors():
        raise error
    assert str(raised.value) == shown


def test_a_demo_leaves_the_report_of_another_alone(tmp_path):
    first = create_report_directory(tmp_path)
    (first / "report.html").touch()
    second = create_report_directory(tmp_path)
    assert (first / "report.html").exists()
    assert (tmp_path / "demo-report").resolve() == second != first


def test_a_directory_in_place_of_the_link_is_kept(tmp_path):
    stored = tmp_path / "demo-report" / "report.html"
    stored.parent.mkdir()
    stored.write_text("kept")
    assert create_report_directory(tmp_path).is_dir()
    assert stored.read_text() == "kept"


def test_old_reports_go(tmp_path):
    for year in range(2000, 2020):
        (tmp_path / "demo-reports" / str(year)).mkdir(parents=True)
    kept = sorted(create_report_directory(tmp_path).parent.iterdir())
    assert len(kept) == KEPT_REPORTS
    assert kept[-2].name == "2019"


@pytest.mark.slow
def test_orphans_are_ended_and_reaped_but_not_a_child_that_the_shell_started():
    subprocess.run([sys.executable, "-c", ORPHANS], check=True)
