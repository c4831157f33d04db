"""Pytest hooks for real nodes: a failure keeps their logs, no node outlives the session, and none changes the firewall."""

from collections.abc import Generator

import pytest

from tests.support.firewall import guard_machine_firewall
from tests.support.nodes import OPEN_NODES


def pytest_configure() -> None:
    guard_machine_firewall()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        # A fixture's teardown sees no exception, so its node would not keep the logs by itself.
        report.sections += [(f"node {node.name}", node.keep_logs()) for node in OPEN_NODES]
    return report


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish() -> None:
    for node in list(OPEN_NODES):
        node.close()
