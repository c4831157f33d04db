"""``make search`` keeps to its time, and reaches every test that the checks leave to it."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests.check import search
from tests.check.report import StageResult
from tests.check.requirements import ROOT
from tests.check.searches import SEARCH_NAMES, SEARCHES, Search

SUITE = """
from pytest import mark

def test_a_check(): assert False

@mark.search
@mark.parametrize("number", range(8))
def test_a_search(number, fresh_seed): print(f"ran {number} with {fresh_seed}")
"""


def test_later_searches_make_up_for_one_that_took_too_long(tmp_path, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 60 * sum(taken_minutes))
    taken_minutes = []
    commands = []

    def run_stages(stages, _directory):
        commands.extend(stages[0].commands)
        taken_minutes.append(16)
        return [StageResult(stages[0])]

    monkeypatch.setattr(search, "time", clock)
    monkeypatch.setattr(search, "run_stages", run_stages)
    searches = [Search("some", weight, ("{minutes} {seed}",)) for weight in (1, 1, 1)]
    search.run_searches(searches, 30, 7, tmp_path)
    assert commands == ["10.00 7", "7.00 7", "0.50 7"]


@pytest.mark.slow
def test_every_file_with_a_search_is_in_a_directory_that_one_collects():
    words = {word for each in SEARCHES for command in each.commands for word in command.split()}
    files = [file.relative_to(ROOT) for file in ROOT.glob("tests/**/test_*.py")]
    searching = [
        file
        for file in files
        if not file.is_relative_to("tests/unit/check")
        and any(sign in (ROOT / file).read_text() for sign in ("mark.search", "once_and_repeated"))
    ]
    assert searching
    assert [file for file in searching if words.isdisjoint(map(str, file.parents))] == []


def test_the_readme_of_the_tests_names_every_search():
    readme = (ROOT / "tests/README.md").read_text()
    assert [name for name in SEARCH_NAMES if f"`{name}`" not in readme] == []


@pytest.mark.slow
def test_pytest_runs_the_searches_in_the_seeds_order_until_the_time_is_over(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)

    def run(seed, minutes):
        plugins = ["--disable-plugin-autoload", "-ptests.check.search_plugin", "-pno:cacheprovider"]
        options = ["-qs", f"--search-seed={seed}", f"--search-minutes={minutes}"]
        command = [sys.executable, "-m", "pytest", *plugins, *options, tmp_path]
        output = subprocess.check_output(command, cwd=ROOT, text=True)
        return [line.partition("ran ")[2] for line in output.splitlines() if "ran " in line]

    whole = run(seed=5, minutes=10)
    assert sorted(whole) == [f"{number} with 5" for number in range(8)]
    assert whole != sorted(whole)
    assert run(seed=5, minutes=0) == whole[:1]
