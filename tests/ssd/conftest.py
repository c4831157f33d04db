"""The long tests of the SSD tier. What they pass to ``record_property`` is printed as one table."""

import pytest


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    rows = [
        row for report in reports if "ssd/" in report.nodeid for row in getattr(report, "user_properties", ())
    ]
    if rows:
        terminalreporter.section("SSD tier")
        width = max(len(name) for name, _ in rows)
        for name, value in rows:
            terminalreporter.write_line(f"{name:{width}}  {value}")
