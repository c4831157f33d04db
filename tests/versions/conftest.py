"""The tests of every MemCache release. Their outcomes are printed as one table."""

import pytest


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    rows = sorted(
        (*row, report.outcome)
        for report in reports
        for name, row in getattr(report, "user_properties", ())
        if name == "memcache"
    )
    if rows:
        terminalreporter.section("MemCache versions")
        for version, placement, case, outcome in [("version", "placement", "case", "outcome"), *rows]:
            terminalreporter.write_line(f"{version:9}{placement:12}{case:60}{outcome}")
