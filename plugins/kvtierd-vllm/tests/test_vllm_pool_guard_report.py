"""The file through which the guard tells kvtierd what it does."""

import os
import subprocess
import sys

import pytest
from kvtierd_vllm.pool_guard import report
from pool_guard_stand_ins import read_report

COUNTER = """
import pathlib, sys
from kvtierd_vllm.pool_guard import report
report.path = pathlib.Path(sys.argv[1])
print(flush=True)
sys.stdin.read()
for _ in range(500):
    report.count("failed_loads")
"""


@pytest.fixture(autouse=True)
def report_file(monkeypatch, tmp_path):
    monkeypatch.setattr(report, "path", tmp_path / "report")


def test_a_new_report_says_that_the_guard_is_not_in_effect():
    report.create()
    assert read_report() == {"in_effect": False, "failed_loads": 0, "late_saves": 0, "pool_lost": {}}


def test_a_process_that_starts_later_keeps_what_the_others_have_said():
    report.mark_in_effect()
    report.count("late_saves", 2)
    report.create()
    assert read_report() == {"in_effect": True, "failed_loads": 0, "late_saves": 2, "pool_lost": {}}


@pytest.mark.slow
def test_no_count_is_lost_between_processes():
    command = [sys.executable, "-c", COUNTER, report.path]
    counters = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for _ in range(4)]
    for counter in counters:
        with counter.stdout:
            counter.stdout.readline()
    for counter in counters:
        counter.stdin.close()
    assert [counter.wait(60) for counter in counters] == [0] * 4
    assert read_report()["failed_loads"] == 4 * 500


def test_it_is_rewritten_in_place_and_so_needs_no_space_on_a_full_disk():
    report.create()
    before = report.path.stat()
    report.count("failed_loads", 10**9)
    report.set_pool_lost("worker", "long " * 10_000)
    after = report.path.stat()
    assert (after.st_ino, after.st_size) == (before.st_ino, before.st_size)
    assert read_report()["failed_loads"] == 10**9


def test_a_half_takes_back_only_its_own_cause_and_leaves_nothing_of_it():
    halves = [f"half-{number}" for number in range(30)]  # more than the reserved bytes
    for half in halves:
        report.set_pool_lost(half, "x" * 200)
    for half in halves[1:]:
        report.set_pool_lost(half, "")
    assert read_report()["pool_lost"] == {f"half-0 {os.getpid()}": "x" * 200}


@pytest.mark.parametrize("damage", ["a directory", "no JSON"])
def test_an_unwritable_report_raises_at_the_start_and_is_only_logged_later(caplog, damage):
    if damage == "a directory":  # which root cannot write either
        report.path.mkdir()
    else:
        report.path.write_text("{")
    for at_the_start in (report.create, report.mark_in_effect):
        with pytest.raises((OSError, ValueError)):
            at_the_start()

    report.count("failed_loads")
    report.set_pool_lost("worker", "a cause")
    assert caplog.text.count(f"cannot write {report.path}") == 2
