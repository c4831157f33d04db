"""Fixtures: this version's packages and a higher one's."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support.packages import NEXT_VERSION, build


@pytest.fixture(scope="session")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory with this version's packages; KVTIERD_TEST_DIST names one that is built already."""
    named = os.environ.get("KVTIERD_TEST_DIST")
    return Path(named) if named else build(tmp_path_factory.mktemp("dist"), "--fast", "--form", "deb")


@pytest.fixture(scope="session")
def dists(dist: Path, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """That one and one with a higher version's, which KVTIERD_TEST_DIST_NEXT may name."""
    following = os.environ.get("KVTIERD_TEST_DIST_NEXT")
    if following:
        return dist, Path(following)
    return dist, build(
        tmp_path_factory.mktemp("next"), "--fast", "--form", "deb", "--package-version", NEXT_VERSION
    )


@pytest.fixture(scope="session")
def rpm_dists(dists: tuple[Path, Path], tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """The same two versions as .rpm files, which are built here unless the named directories have them."""
    if all(any(directory.glob("kvtierd-[0-9]*.rpm")) for directory in dists):
        return dists
    this = build(tmp_path_factory.mktemp("dist"), "--fast", "--form", "rpm")
    higher = build(
        tmp_path_factory.mktemp("next"), "--fast", "--form", "rpm", "--package-version", NEXT_VERSION
    )
    return this, higher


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
