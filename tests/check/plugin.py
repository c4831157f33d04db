"""Pytest hooks that mark tests by suite, select those of one stage, and record outcomes for the table."""

from pathlib import Path

import pytest

from tests.check.outcomes import Outcome, append_outcome
from tests.check.searches import SEARCH_NAMES
from tests.check.stages import ADMISSION_STAGES, STAGES, find_stage
from tests.check.suites import SUITE_MARKERS, find_suite

# search_plugin.py chooses a search's tests, and the commands those of an admission.
_UNFILTERED_STAGES = (*SEARCH_NAMES, *(stage.name for stage in ADMISSION_STAGES))


def pytest_addoption(parser: pytest.Parser) -> None:
    names = [*(stage.name for stage in STAGES), *_UNFILTERED_STAGES]
    parser.addoption("--stage", choices=names, help="run only the tests of this stage of make check")
    parser.addoption("--outcomes", type=Path, help="append each test's outcome to this file")


def pytest_configure(config: pytest.Config) -> None:
    is_bare = config.args_source is pytest.Config.ArgsSource.TESTPATHS and not config.option.markexpr
    if is_bare:
        config.option.markexpr = "unit or main_path"  # as make test
    is_worker = hasattr(config, "workerinput")
    if config.option.outcomes and not is_worker:
        config.pluginmanager.register(OutcomeRecorder(config.option.outcomes))


def pytest_itemcollected(item: pytest.Item) -> None:
    suite = _suite_of(item)
    if suite in SUITE_MARKERS and item.get_closest_marker(suite) is None:
        item.add_marker(suite)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    # Real nodes mostly wait, so they start first and the unit tests use the processors meanwhile.
    items.sort(key=lambda item: item.get_closest_marker("main_path") is None)
    if config.option.stage in {None, *_UNFILTERED_STAGES}:
        return
    selected: list[pytest.Item] = []
    others: list[pytest.Item] = []
    for item in items:
        if item.get_closest_marker("search"):
            others.append(item)
            continue
        stage = find_stage(_suite_of(item), marked_release=item.get_closest_marker("release") is not None)
        if stage is None:
            raise pytest.UsageError(f"{item.nodeid} belongs to no stage; see tests/README.md")
        (selected if stage.name == config.option.stage else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected


def _suite_of(item: pytest.Item) -> str | None:
    suite = find_suite(item.nodeid, (marker.name for marker in item.iter_markers()))
    # The first property test of a process takes seconds, whichever it is.
    is_property_test = getattr(getattr(item, "obj", None), "is_hypothesis_test", False)
    return "slow" if suite == "unit" and is_property_test else suite


class OutcomeRecorder:
    """Writes outcomes as they come, so that a stage that is ended half-way still has its counts."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._record(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            self._record(report)

    def _record(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        if hasattr(report, "wasxfail"):
            append_outcome(self._file, Outcome(report.nodeid, "passed"))
            return
        reason = report.longrepr[2].removeprefix("Skipped: ") if report.skipped else ""
        append_outcome(self._file, Outcome(report.nodeid, report.outcome, reason))
