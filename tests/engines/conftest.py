"""The tests of real engines. At the end they print what each fault cost each connector."""

from collections.abc import Iterator

import pytest

from tests.engines import guard_faults
from tests.engines.connector_faults import ROWS, table
from tests.engines.reference_model import Reference
from tests.support.environments import VLLM_CPU, python_of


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
    if guard_faults.ROWS:
        terminalreporter.section("answers with and without the guard")
        for line in guard_faults.table():
            terminalreporter.write_line(line)
