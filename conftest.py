"""Says to which suite each test belongs, and lets a bare ``pytest`` run what ``make test`` does.

A test belongs to the suite of its directory unless it has another suite's marker; pyproject.toml describes those.
Each of the other directories in tests/ is a suite of its own, and runs only when it is named.
"""

import pytest

pytest_plugins = ["tests.support.node_plugin"]

SUITE_MARKERS = {"unit", "main_path", "slow", "e2e", "cluster", "workload", "conf"}
SUITE_OF_DIRECTORY = {
    "tests/unit/": "unit",
    "tests/compat/": "unit",
    "tests/endurance/": "unit",  # the tests of its verdicts; the long run itself is a program
    "plugins/": "unit",
    "tests/sim/": "slow",
    "tests/e2e/": "e2e",
    "tests/cluster/": "cluster",
    "tests/etcd/": "cluster",
}


def pytest_configure(config: pytest.Config) -> None:
    if config.args_source is pytest.Config.ArgsSource.TESTPATHS and not config.option.markexpr:
        config.option.markexpr = "unit or main_path"


def pytest_itemcollected(item: pytest.Item) -> None:
    if any(marker.name in SUITE_MARKERS for marker in item.iter_markers()):
        return
    for directory, suite in SUITE_OF_DIRECTORY.items():
        if item.nodeid.startswith(directory):
            item.add_marker(suite)
