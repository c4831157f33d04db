"""Runs a test on a copy of the daemon, whole or without one step of its round, and judges the pair."""

import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree as ET

from tests.round_steps.steps import TABLE, without_step
from tests.support.releases import CHECKOUT, install

# The package is imported first, since pytest puts the checkout at the front of the path.
RUN_PYTEST = "import sys, kvtierd, pytest; sys.exit(pytest.main())"


class Run(NamedTuple):
    """``outcome`` is "passed", "failed", or "broken" if the test has not reached a verdict of its own."""

    outcome: str
    output: str


def run_test(test: str, missing_step: str | None = None) -> Run:
    """Runs the test on a copy of the package.

    The copy gets an interpreter of its own, which the daemons inherit. PYTHONPATH would not do, since tests set that.
    """
    with tempfile.TemporaryDirectory(prefix="kvtierd-round-") as name:
        directory = Path(name)
        shutil.copytree(CHECKOUT / "kvtierd", directory / "kvtierd")
        (directory / "plugins").symlink_to(CHECKOUT / "plugins")
        if missing_step is not None:
            (directory / TABLE).write_text(without_step((directory / TABLE).read_text(), missing_step))
        python = install(directory, directory / "environment")
        report = directory / "report.xml"
        options = ["-p", "no:cacheprovider", "--tb=short", f"--junitxml={report}", f"--basetemp={name}/tmp"]
        done = subprocess.run(
            [python, "-c", RUN_PYTEST, *options, f"{CHECKOUT}/{test}"],
            cwd=directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        return Run(read_outcome(report), done.stdout)


def read_outcome(report: Path) -> str:
    """Returns the outcome in pytest's JUnit report of one test."""
    cases = ET.parse(report).findall(".//testcase") if report.exists() else []
    if len(cases) != 1 or any(child.tag in {"error", "skipped"} for child in cases[0]):
        return "broken"
    return "passed" if cases[0].find("failure") is None else "failed"


def verdict(control: Run, mutated: Run) -> str:
    if control.outcome != "passed":
        return "NOT noticed (the test does not pass with the step)"
    if mutated.outcome == "broken":
        return "NOT noticed (the test did not run)"
    return "noticed" if mutated.outcome == "failed" else "NOT noticed"
