"""The tests of real engines. At the end they print what each fault cost each connector."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

# The test directories are no packages; this makes their helper modules importable.
for directory in ("e2e", "cluster", "engines"):
    sys.path.insert(0, str(Path(__file__).parent.parent / directory))

from connector_faults import ROWS, table  # noqa: E402
from environments import VLLM_CPU, python_of  # noqa: E402
from reference_model import Reference  # noqa: E402


@pytest.fixture(scope="session")
def reference() -> Iterator[Reference]:
    started = Reference(python_of(VLLM_CPU))
    yield started
    started.close()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if ROWS:
        terminalreporter.section("faults by connector")
        for line in table():
            terminalreporter.write_line(line)
