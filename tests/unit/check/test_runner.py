"""The runner of make check, with stages of its own and a real pytest."""

import os
import re

import psutil
import pytest

from tests.check import stages
from tests.check.outcomes import Outcome
from tests.check.processor import needs_processor_flag
from tests.check.report import StageResult, render_report
from tests.check.requirements import Condition
from tests.check.runner import BACKGROUND_NICENESS, run_stages
from tests.check.stages import Level, Stage


def stage(name, *commands, level=Level.CHECK, **more):
    return Stage(name, level, 0, commands, **more)


def verdicts(results):
    return re.findall(r"^(\S+) +(ok|FAILED) ", render_report(results), re.MULTILINE)


@pytest.mark.slow
def test_a_failed_command_runs_once_and_stops_nothing(tmp_path):
    failing = stage("first", "sh -c 'echo tried; false'", "echo next")
    results = run_stages([failing, stage("second", "true")], tmp_path)
    assert verdicts(results) == [("first", "FAILED"), ("second", "ok"), ("all", "FAILED")]
    assert (tmp_path / "first.log").read_text() == "tried\nnext\n"
    assert 'make check STAGES="first"' in render_report(results)


@pytest.mark.slow
def test_a_missing_tool_is_a_failure_that_names_the_package_before_anything_runs(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.setenv("PATH", str(tmp_path))
    needy = stage("needy", "/bin/true", requirements=("nft", "promtool", Condition(bool, "needs root")))
    results = run_stages([stage("first", "/bin/true"), needy], tmp_path)
    assert results[1].list_failures() == [
        "tools are missing: apt-get install nftables prometheus",
        "needs root",
    ]
    assert capsys.readouterr().out.startswith("needy will fail: tools are missing")


@pytest.mark.parametrize(("level", "failures"), [(Level.CI, []), (Level.CHECK, ["skipped: needs /dev/fuse"])])
def test_a_skip_fails_a_stage_beyond_ci(level, failures):
    outcomes = [Outcome("a", "passed"), Outcome("b", "skipped", "needs /dev/fuse")]
    assert StageResult(stage("some", level=level), outcomes=outcomes).list_failures() == failures


def test_a_stage_of_tests_that_runs_none_fails():
    assert StageResult(stage("some", suites=("unit",))).list_failures() == ["no test passed"]


@pytest.mark.slow
def test_a_stage_is_interrupted_at_its_deadline_with_its_children(tmp_path, monkeypatch):
    monkeypatch.setattr(stages, "MIN_DEADLINE_MINUTES", 0.02)
    hanging = stage("hangs", "sh -c 'sleep 999 & echo $!; wait'")
    results = run_stages([hanging, stage("next", "true")], tmp_path)
    assert verdicts(results)[:2] == [("hangs", "FAILED"), ("next", "ok")]
    assert "did not end within" in results[0].errors[0]
    child_pid = int((tmp_path / "hangs.log").read_text())
    assert not psutil.pid_exists(child_pid) or psutil.Process(child_pid).status() == psutil.STATUS_ZOMBIE


def test_ctrl_c_still_gives_a_row_for_every_stage(tmp_path, monkeypatch):
    def press_ctrl_c(_seconds):
        monkeypatch.undo()
        raise KeyboardInterrupt

    monkeypatch.setattr("tests.check.runner.time.sleep", press_ctrl_c)
    monkeypatch.setattr("tests.check.runner.CLEAN_UP_SECONDS", 1)
    results = run_stages([stage("first", "sleep 999"), stage("second", "true")], tmp_path)
    assert [result.errors for result in results] == [["interrupted"], ["not run"]]


SUITE = """
from pytest import fixture, mark, skip

pytestmark = mark.cluster

@fixture
def broken_teardown():
    yield
    raise OSError

def test_passes(): pass
def test_fails(): assert False
def test_teardown(broken_teardown): pass
def test_skips(): skip("needs nft")

@mark.release
def test_matrix(): pass

@mark.search
def test_rounds(): assert False
"""


@pytest.mark.slow
def test_pytest_runs_and_reports_the_tests_of_each_stage(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    command = f"pytest -p tests.check.plugin -p no:cacheprovider -n 1 {tmp_path / 'test_suite.py'}"
    results = run_stages([stage("cluster", command), stage("cluster-release", command)], tmp_path)
    check, release = ({each.test.partition("::")[2]: each.result for each in r.outcomes} for r in results)
    assert check == {
        "test_passes": "passed",
        "test_fails": "failed",
        "test_teardown": "failed",
        "test_skips": "skipped",
    }
    assert release == {"test_matrix": "passed"}
    assert "skipped: needs nft" in results[0].list_failures()


def test_a_test_for_another_processor_is_listed_and_fails_nothing():
    mark = needs_processor_flag("no_such_flag", "its kernels need it")
    assert mark.args == (True,)
    outcomes = [Outcome("a", "passed"), Outcome("b", "skipped", mark.kwargs["reason"])]
    result = StageResult(stage("some"), outcomes=outcomes)
    assert result.list_failures() == []
    assert "Not run:\n  b: this processor lacks no_such_flag: its kernels need it" in render_report([result])


@pytest.mark.slow
def test_a_stage_runs_beside_another_at_a_lower_priority(tmp_path):
    """The first can end only once the second has begun."""
    os.mkfifo(tmp_path / "pipe")
    first = stage("first", f"timeout 60 cat {tmp_path}/pipe")
    second = stage("second", f"timeout 60 sh -c 'nice >{tmp_path}/pipe'", runs_beside="first")
    assert verdicts(run_stages([second, first], tmp_path)) == [
        ("second", "ok"),
        ("first", "ok"),
        ("all", "ok"),
    ]
    assert int((tmp_path / "first.log").read_text()) == min(os.nice(0) + BACKGROUND_NICENESS, 19)


@pytest.mark.slow
def test_a_stage_without_its_companion_runs_by_itself(tmp_path):
    run_stages([stage("second", "nice", runs_beside="first")], tmp_path)
    assert int((tmp_path / "second.log").read_text()) == os.nice(0)


def test_the_total_time_counts_stages_side_by_side_once(tmp_path):
    results = [StageResult(stage(name), 10, end, log=tmp_path) for name, end in (("a", 70), ("b", 100))]
    assert render_report(results).splitlines()[-1].endswith(" 1:30")
