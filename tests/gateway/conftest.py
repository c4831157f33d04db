"""The long tests of the gateway. What they pass to ``record_property`` is printed as one table."""

import contextlib

import pytest

from tests.support.relay_lab import Gateway


@pytest.fixture
def gateway(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Gateway(tmp_path, stack)
    if (tmp_path / "log").exists():
        print((tmp_path / "log").read_text()[-8000:])  # shown if the test has failed


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    rows = [
        row
        for report in reports
        if "gateway/" in report.nodeid
        for row in getattr(report, "user_properties", ())
    ]
    if rows:
        terminalreporter.section("gateway")
        width = max(len(name) for name, _ in rows)
        for name, value in rows:
            terminalreporter.write_line(f"{name:{width}}  {value}")
