"""Says to which suite a test belongs: to that of its marker, or else to that of its path."""

from collections.abc import Iterable

SUITE_MARKERS = ("unit", "main_path", "slow", "simulation", "e2e", "cluster", "workload", "conf")
# The first match counts.
SUITE_OF_PATH = {
    "tests/unit/": "unit",
    "tests/compat/": "unit",
    "tests/endurance/": "unit",  # the tests of its verdicts; the long run itself is a program
    "plugins/": "unit",
    "tests/sim/": "simulation",
    "tests/rollouts/": "slow",
    "tests/round_steps/": "simulation",
    "tests/e2e/": "e2e",
    "tests/cluster/": "cluster",
    "tests/etcd/": "cluster",
    "tests/faults/": "faults",
    "tests/gateway/": "gateway",
    "tests/observe/": "observe",
    "tests/systemd/": "systemd",
    "tests/engines/test_connectors.py": "timed_engines",
    "tests/engines/test_vllm_cpu.py": "timed_engines",
    "tests/engines/test_guard_table.py": "pool_guard",
    "tests/engines/": "engines",
    "tests/guide/": "guide",
    "tests/ssd/": "ssd",
    "tests/versions/": "versions",
    "tests/aisbench/": "aisbench",
    "tests/host/": "host",
    "tests/packaging/test_aarch64.py": "aarch64",
    "tests/packaging/": "packaging",
}


def find_suite(test_id: str, markers: Iterable[str]) -> str | None:
    """Returns the test's suite. ``markers`` begin with the test's own, which override those of its file."""
    for marker in markers:
        if marker in SUITE_MARKERS:
            return marker
    return next((suite for path, suite in SUITE_OF_PATH.items() if test_id.startswith(path)), None)
