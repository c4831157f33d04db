"""Fixtures: this version's packages and a higher one's."""

from pathlib import Path

import pytest

from tests.support.packages import checkout_release, next_version


@pytest.fixture(scope="session")
def dist() -> Path:
    return checkout_release()


@pytest.fixture(scope="session")
def dists(dist: Path) -> tuple[Path, Path]:
    return dist, next_version()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """What was proved from outside of the guests; what ran inside of one has its lines from ``test_systemd``."""
    words = {"passed": "holds", "failed": "FAILED", "error": "FAILED", "skipped": "skipped"}
    rows = [
        (report.nodeid, word)
        for outcome, word in words.items()
        for report in terminalreporter.stats.get(outcome, [])
        if "/test_systemd.py" not in report.nodeid and "/guest/" not in report.nodeid
    ]
    for nodeid, word in sorted(rows, key=lambda row: row[0].split("::")[0]):
        path, _, name = nodeid.partition("::")
        what, _, how = name.removeprefix("test_").replace("_", " ").partition("[")
        room = Path(path).stem.removeprefix("test_").replace("_", " ")
        variant = how.rstrip("]")
        where = f"cgroup {variant}" if variant in {"v1", "v2"} else variant
        terminalreporter.write_line(f"{room:<13}  {where:<9}  {word:<7}  {what}")
