"""The tests of the practice guide's deployment. At the end they print their results as tables."""

import contextlib

import pytest

from tests.engines.reference_model import Reference
from tests.guide import outcomes, programs
from tests.support.environments import VLLM_CPU, python_of


@pytest.fixture(scope="session")
def reference():
    with contextlib.closing(Reference(python_of(VLLM_CPU))) as started:
        yield started


def pytest_terminal_summary(terminalreporter):
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    properties = [pair for report in reports for pair in getattr(report, "user_properties", ())]
    rows = [outcomes.Outcome(*values) for name, values in properties if name == "outcome"]
    if rows:
        terminalreporter.section(f"vllm-ascend 0.13 under kvtierd {programs.RELEASE or 'of this checkout'}")
        for line in outcomes.table(rows):
            terminalreporter.write_line(line)
    scenarios = [outcomes.ScenarioResult(*values) for name, values in properties if name == "scenario"]
    if scenarios:
        terminalreporter.section("the guide's scenarios, on a CPU over the emulated driver")
        for line in outcomes.scenario_table(scenarios):
            terminalreporter.write_line(line)
