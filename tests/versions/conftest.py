"""The tests of every MemCache release. Their outcomes are printed as one table."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

# The test directories are no packages; this makes their helper modules importable.
for directory in (".", "../e2e"):
    sys.path.insert(0, str(Path(__file__).parent / directory))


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
