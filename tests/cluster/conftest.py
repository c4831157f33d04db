"""The tests of whole clusters. At the end they print what each fault cost."""

import dataclasses
import os
from pathlib import Path

import pytest

from tests.cluster.fault_table import FAULTS, Fault, table


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> None:
    """Only reports get from a worker process to the summary."""
    item.user_properties += [("fault", dataclasses.asdict(fault)) for fault in FAULTS]
    FAULTS.clear()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    properties = [pair for report in reports for pair in getattr(report, "user_properties", ())]
    if read_backs := [line for name, line in properties if name == "full pool"]:
        terminalreporter.section("faults of a full pool, every key read back")
        terminalreporter.write_line("\n".join(read_backs))
    faults = [Fault(**fields) for name, fields in properties if name == "fault"]
    if not faults:
        return
    terminalreporter.section("faults of a cluster, seconds from the fault")
    lines = table(faults)
    for line in lines:
        terminalreporter.write_line(line)
    if file := os.environ.get("FAULT_TABLE"):
        with Path(file).open("a", encoding="utf-8") as out:
            out.write("\n".join(lines) + "\n")
