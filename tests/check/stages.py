"""The stages of ``.ci/run``, ``make check`` and ``make check-release``, in the order in which they run."""

from __future__ import annotations

import enum
import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from tests.check.requirements import AS_ROOT, GUEST_PYTHON, HISTORY, MICROMAMBA, OUTSIDE_TMP, Requirement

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
    """

    name: str
    level: Level
    usual_minutes: int
    commands: tuple[str, ...]
    suites: tuple[str, ...] = ()
    requirements: tuple[Requirement, ...] = ()

    @property
    def deadline_seconds(self) -> float:
        return 60 * max(MIN_DEADLINE_MINUTES, DEADLINE_FACTOR * self.usual_minutes)

    @property
    def allows_skips(self) -> bool:
        """CI's stages run without privileges too. In any other stage, a skip would hide an untested promise."""
        return self.level is Level.CI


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
# One node and three. Each seed aims at every kind of recovery, so one fault that misses leaves no count at zero.
FAULT_SEEDS = "897 2742"
NAMESPACES = (AS_ROOT, "ip", "nft")
RELEASES = (HISTORY, "git")
GUEST = (AS_ROOT, GUEST_PYTHON, "mmdebstrap", "systemd-nspawn", *RELEASES)
PACKAGE_TOOLS = ("ip", "runc", "rpm", "rpmlint", "lintian", "debsig-verify", "gpg", "ar")

STAGES = (
    Stage("lint", Level.CI, 2, ("make lint",)),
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
    Stage("simulations", Level.CI, 6, ("make test-slow",), ("slow",), RELEASES),
    Stage("node", Level.CI, 11, ("make test-e2e",), ("e2e",), RELEASES),
    Stage(
        "monitoring",
        Level.CHECK,
        3,
        ("pytest -n 2 --dist loadfile tests/observe",),
        ("observe",),
        ("prometheus", "promtool", "chromium", "chromedriver"),
    ),
    Stage(
        "cluster",
        Level.CHECK,
        20,
        (
            f"pytest -n 3 --dist loadfile tests/cluster tests/etcd tests/gateway tests/e2e --ignore {HOP_TESTS}",
            f"pytest {HOP_TESTS}",
        ),
        ("cluster", "gateway"),
        (*NAMESPACES, *RELEASES),
    ),
    Stage(
        "faults",
        Level.CHECK,
        11,
        ("pytest tests/faults", f"python -m tests.faults --seed {FAULT_SEEDS}"),
        ("faults",),
        NAMESPACES,
    ),
    Stage("systemd", Level.CHECK, 12, ("make test-systemd",), ("systemd",), GUEST),
    Stage(
        "engines",
        Level.CHECK,
        6,
        (
            "python plugins/kvtierd-vllm/engine-env/setup_ascend.py",
            "python plugins/kvtierd-sglang/engine-env/setup.py",
            "pytest tests/engines",
        ),
        ("engines",),
        ("g++",),
    ),
    Stage("round-steps", Level.RELEASE, 20, ("python -m tests.round_steps",), (), RELEASES),
    Stage(
        "long-simulations",
        Level.RELEASE,
        75,
        ("make sim", "make sim-mutants", "make sim-rollouts", "make sim-policy"),
    ),
    Stage("fault-search", Level.RELEASE, 70, ("make test-faults",), ("faults",), (*NAMESPACES, *RELEASES)),
    Stage(
        "cluster-matrix",
        Level.RELEASE,
        60,
        ("python -m tests.support.etcd_lab", "make test-cluster"),
        ("cluster",),
        (*NAMESPACES, *RELEASES),
    ),
    Stage(
        "gateway-matrix", Level.RELEASE, 45, ("make test-gateway",), ("gateway",), (*NAMESPACES, *RELEASES)
    ),
    Stage(
        "systemd-matrix",
        Level.RELEASE,
        55,
        ("make test-systemd",),
        ("systemd",),
        (*GUEST, OUTSIDE_TMP, MICROMAMBA),
    ),
    Stage("engines-matrix", Level.RELEASE, 55, ("make test-engines",), ("engines",), ("g++",)),
    Stage("guide", Level.RELEASE, 60, ("make test-guide",), ("guide",)),
    Stage("workload", Level.RELEASE, 20, ("make test-workload",), ("workload",)),
    Stage("conf", Level.RELEASE, 10, ("make test-conf",), ("conf",), (AS_ROOT, "ip")),
    Stage("memcache-versions", Level.RELEASE, 15, ("make test-memcache-versions",), ("versions",)),
    Stage("ssd", Level.RELEASE, 15, ("make test-ssd",), ("ssd",), (AS_ROOT,)),
    Stage("aisbench", Level.RELEASE, 10, ("make test-aisbench",), ("aisbench",)),
    Stage("host", Level.RELEASE, 40, ("make test-host",), ("host",), GUEST),
    Stage(
        "packages",
        Level.RELEASE,
        25,
        ("make test-packages",),
        ("packaging",),
        (AS_ROOT, GUEST_PYTHON, MICROMAMBA, "mmdebstrap", *PACKAGE_TOOLS),
    ),
    Stage(
        "aarch64",
        Level.RELEASE,
        15,
        ("make test-aarch64",),
        ("aarch64",),
        (AS_ROOT, GUEST_PYTHON, "mmdebstrap", "qemu-system-aarch64", "cpio"),
    ),
    Stage("endurance", Level.RELEASE, 65, ("make test-endurance",), (), NAMESPACES),
)


def find_stage(suite: str | None, *, marked_release: bool) -> Stage | None:
    """Returns the one stage that runs a test of this suite."""
    for stage in STAGES:
        is_too_early = marked_release and stage.level is not Level.RELEASE
        if suite in stage.suites and not is_too_early:
            return stage
    return None
