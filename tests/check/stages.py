"""The stages of ``.ci/run``, ``make check`` and ``make check-release``, in the order in which they run."""

import enum
import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from tests.check.requirements import AS_ROOT, HISTORY, MICROMAMBA, OUTSIDE_TMP, Requirement

MIN_DEADLINE_MINUTES = 45  # an empty cache is filled within the deadline
DEADLINE_FACTOR = 3


class Level(enum.IntEnum):
    """A level runs its own stages and those of the levels before."""

    CI = 1
    CHECK = 2
    RELEASE = 3


@dataclass(frozen=True)
class Stage:
    """One row of the table.

    Attributes:
        usual_minutes: On two cores with warm caches. The deadline follows from it.
        commands: Run in order, also after one has failed. ``python`` is the checkout's.
        suites: Whose tests the commands run. A release stage runs only those that no earlier stage does.
        runs_beside: A stage that mostly waits. If both are run, this one takes the processor time that it leaves.
            Nothing in this one may depend on real time.
    """

    name: str
    level: Level
    usual_minutes: int
    commands: tuple[str, ...]
    suites: tuple[str, ...] = ()
    requirements: tuple[Requirement, ...] = ()
    runs_beside: str = ""
    expects_skips: bool = False

    @property
    def deadline_seconds(self) -> float:
        return 60 * max(MIN_DEADLINE_MINUTES, DEADLINE_FACTOR * self.usual_minutes)

    @property
    def allows_skips(self) -> bool:
        """CI's stages run without privileges too. In any other stage, a skip would hide an untested promise."""
        return self.level is Level.CI or self.expects_skips


def build_argv(command: str, pytest_arguments: Sequence[str]) -> list[str]:
    """Returns the command's words, with the arguments for every pytest that the command starts."""
    program, *arguments = shlex.split(command)
    if program == "pytest":
        return [sys.executable, "-m", "pytest", *arguments, *pytest_arguments]
    if program == "make":
        return ["make", "--no-print-directory", *arguments, f"PYTEST_ARGS={shlex.join(pytest_arguments)}"]
    return [sys.executable if program == "python" else program, *arguments]


# They run alone: a call may take 1 s, of which the endpoint waits 0.9 s, and a busy processor takes more than the rest.
HOP_TESTS = "tests/e2e/test_hop_real.py"
# It runs alone too: one process plays all providers, and if that has to wait for the processor, they really are too slow.
OVERLOAD_TEST = "tests/cluster/test_gate_overload_real.py"
# One node and three. Each seed aims at every kind of recovery, so one fault that misses leaves no count at zero.
FAULT_SEEDS = "897 2742"
NAMESPACES = (AS_ROOT, "ip", "nft")
RELEASES = (HISTORY, "git")
GUEST = (AS_ROOT, MICROMAMBA, "mmdebstrap", "systemd-nspawn", *RELEASES)
PACKAGE_TOOLS = ("ip", "runc", "rpm", "rpmlint", "lintian", "debsig-verify", "gpg", "ar")

BY_FILE = "--dist loadfile"  # the tests of a file share nodes and guests
_WITHOUT_LONE_TESTS = f"--ignore {HOP_TESTS} --ignore {OVERLOAD_TEST}"
CLUSTER_TESTS = f"tests/cluster tests/etcd tests/compat/test_releases.py tests/e2e {_WITHOUT_LONE_TESTS}"
SYSTEMD_TESTS = "tests/systemd --ignore tests/systemd/guest"

STAGES = (
    Stage("lint", Level.CI, 1, ("make lint",), runs_beside="demo"),
    Stage(
        "demo",
        Level.CI,
        1,
        ("python .ci/without-namespaces.py make -s demo 'DEMO_ARGS=--no-compare --prompts 1 --length 256'",),
    ),
    Stage(
        "test",
        Level.CI,
        3,
        ("make test",),
        ("unit", "main_path"),
        (*RELEASES, "zsh", "mandoc", "systemd-analyze"),
    ),
    Stage("slow", Level.CI, 18, ("make test-slow",), ("slow",), RELEASES),
    # Its tests of the backends skip systemd, under which the stage of that name runs them.
    Stage("node", Level.CHECK, 30, ("make test-e2e",), ("e2e",), RELEASES, expects_skips=True),
    Stage("newest-python", Level.CHECK, 2, ("tests/check/newest_python.sh",)),
    Stage("simulations", Level.CHECK, 4, ("make test-sim",), ("simulation",)),
    Stage(
        "monitoring",
        Level.CHECK,
        2,
        (f"pytest -n 2 {BY_FILE} tests/observe",),
        ("observe",),
        ("prometheus", "promtool", "chromium", "chromedriver"),
    ),
    Stage(
        "build",
        Level.CHECK,
        13,
        ("make packages-for-tests",),
        requirements=(MICROMAMBA, "git"),
        runs_beside="monitoring",
    ),
    Stage(
        "cluster",
        Level.CHECK,
        90,
        (f"pytest -n 3 {BY_FILE} tests/gateway {CLUSTER_TESTS}", f"pytest {HOP_TESTS} {OVERLOAD_TEST}"),
        ("cluster", "gateway"),
        (*NAMESPACES, *RELEASES),
    ),
    Stage(
        "faults",
        Level.CHECK,
        14,
        ("pytest tests/faults", f"python -m tests.faults --seed {FAULT_SEEDS}"),
        ("faults",),
        NAMESPACES,
    ),
    Stage(
        "systemd",
        Level.CHECK,
        7,
        ("make setup-packages", f"pytest -n 3 {BY_FILE} {SYSTEMD_TESTS}"),
        ("systemd",),
        GUEST,
    ),
    Stage(
        "engines",
        Level.CHECK,
        3,
        (
            "python plugins/kvtierd-vllm/engine-env/setup_ascend.py",
            "python plugins/kvtierd-sglang/engine-env/setup.py",
            "pytest tests/engines",
        ),
        ("engines", "timed_engines"),
        ("g++",),
    ),
    Stage(
        "cluster-release",
        Level.RELEASE,
        30,
        (
            "python -m tests.support.etcd_lab",
            f"pytest -n 3 {BY_FILE} {CLUSTER_TESTS}",
            f"pytest {HOP_TESTS}",
        ),
        ("cluster",),
        (*NAMESPACES, *RELEASES),
    ),
    # A test's clients keep most of a processor busy for as long as it lasts, so more at a time take longer in all.
    Stage(
        "gateway-release",
        Level.RELEASE,
        30,
        ("make setup-ansible", f"pytest -n 2 {BY_FILE} tests/gateway"),
        ("gateway",),
        (*NAMESPACES, *RELEASES),
    ),
    Stage(
        "systemd-release",
        Level.RELEASE,
        10,
        ("make setup-packages", f"pytest -n 3 {BY_FILE} {SYSTEMD_TESTS}"),
        ("systemd",),
        (*GUEST, OUTSIDE_TMP),
    ),
    Stage(
        "host",
        Level.RELEASE,
        24,
        (
            "make setup-packages",
            "python plugins/kvtierd-vllm/engine-env/setup_ascend.py",
            f"pytest -n 3 {BY_FILE} tests/host",
        ),
        ("host",),
        GUEST,
    ),
    Stage(
        "packages",
        Level.RELEASE,
        14,
        ("make setup-packages", f"pytest -n 2 {BY_FILE} tests/packaging"),
        ("packaging",),
        (AS_ROOT, MICROMAMBA, "mmdebstrap", *PACKAGE_TOOLS),
    ),
    # One test at a time, since they bound the time that a request takes.
    Stage(
        "engines-timed",
        Level.RELEASE,
        17,
        ("make setup-engines", "pytest tests/engines"),
        ("timed_engines",),
        ("g++",),
    ),
    # Alone, since its engines take the whole processor, and tests beside it would exceed their bounds.
    Stage(
        "pool-guard",
        Level.RELEASE,
        37,
        ("make setup-engines", "pytest tests/engines"),
        ("pool_guard",),
        ("g++",),
    ),
    Stage(
        "engines-release",
        Level.RELEASE,
        140,
        ("make setup-engines", f"pytest -n 2 {BY_FILE} tests/engines"),
        ("engines",),
        ("g++", "libibverbs.so"),  # Mooncake's transfer engine links it
    ),
    Stage(
        "guide",
        Level.RELEASE,
        21,
        ("make setup-engines", "python tests/versions/wheels.py", "pytest -n 2 --dist loadscope tests/guide"),
        ("guide",),
        ("g++",),
    ),
    Stage(
        "memcache",
        Level.RELEASE,
        15,
        (
            "python tests/versions/wheels.py",
            # The SSD tests of a class share a node, in their order. Those of older MemCaches share nothing.
            "pytest -n 3 --dist loadscope tests/ssd tests/e2e/test_conf_real.py",
            "pytest -n 3 tests/versions",
        ),
        ("versions", "ssd", "conf"),
        (AS_ROOT, "ip"),
    ),
    Stage(
        "aarch64",
        Level.RELEASE,
        22,
        ("make test-aarch64",),
        ("aarch64",),
        (AS_ROOT, MICROMAMBA, "mmdebstrap", "qemu-system-aarch64", "cpio"),
        runs_beside="memcache",
    ),
    Stage(
        "workload",
        Level.RELEASE,
        13,
        ("pytest -n 4 --maxschedchunk 1 tests/e2e", "make test-aisbench"),
        ("workload", "aisbench"),
    ),
)

# What ``make admit-memcache`` runs. These take the tests that their commands name, whatever stage those belong to.
_ADMIT = "pytest -m 'not search'"
ADMISSION_STAGES = (
    Stage(
        "admit-frames",
        Level.RELEASE,
        1,
        (f"{_ADMIT} tests/e2e/test_warm_pool_real.py -k outlive_crashes",),
        ("e2e",),
    ),
    Stage(
        "admit-races",
        Level.RELEASE,
        8,
        (
            f"{_ADMIT} -n 3 tests/e2e/test_gate_real.py tests/e2e/test_warm_pool_real.py -k 'not outlive_crashes'",
            f"{_ADMIT} {OVERLOAD_TEST} tests/cluster/test_warm_cluster_real.py",
        ),
        ("e2e", "cluster"),
        NAMESPACES,
    ),
    Stage(
        "admit-ssds", Level.RELEASE, 8, (f"{_ADMIT} -n 3 --dist loadscope tests/ssd",), ("ssd",), NAMESPACES
    ),
    Stage(
        "admit-faults",
        Level.RELEASE,
        14,
        (f"{_ADMIT} tests/faults", f"python -m tests.faults --seed {FAULT_SEEDS}"),
        ("faults",),
        NAMESPACES,
    ),
)


def find_stage(suite: str | None, *, marked_release: bool) -> Stage | None:
    """Returns the one stage that runs a test of this suite."""
    for stage in STAGES:
        is_too_early = marked_release and stage.level is not Level.RELEASE
        if suite in stage.suites and not is_too_early:
            return stage
    return None
