"""Takes one step at a time out of a copy of the daemon's round, and says whether the step's test notices.

Each test first runs on an unchanged copy, since its failure proves nothing unless it passes there.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree as ET

from tests.round_steps.steps import TABLE, TEST_OF_STEP, without_step
from tests.support.releases import CHECKOUT, install

# The package is imported first, since pytest puts the checkout at the front of the path.
RUN_PYTEST = "import sys, kvtierd, pytest; sys.exit(pytest.main())"
MAX_OUTPUT_CHARS = 6000


class Run(NamedTuple):
    """``outcome`` is "passed", "failed", or "broken" if the test has not reached a verdict of its own."""

    outcome: str
    seconds: float
    reason: str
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
        began_seconds = time.monotonic()
        done = subprocess.run(
            [python, "-c", RUN_PYTEST, *options, f"{CHECKOUT}/{test}"],
            cwd=directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        outcome, reason = read_outcome(report)
        return Run(outcome, time.monotonic() - began_seconds, reason, done.stdout)


def read_outcome(report: Path) -> tuple[str, str]:
    """Returns the outcome in pytest's JUnit report of one test, and the first line of a failure."""
    cases = ET.parse(report).findall(".//testcase") if report.exists() else []
    if len(cases) != 1 or any(child.tag in {"error", "skipped"} for child in cases[0]):
        return "broken", ""
    failure = cases[0].find("failure")
    if failure is None:
        return "passed", ""
    return "failed", failure.get("message", "").partition("\n")[0]


def verdict(control: Run, mutated: Run) -> str:
    if control.outcome != "passed":
        return "NOT noticed (the test does not pass with the step)"
    if mutated.outcome == "broken":
        return "NOT noticed (the test did not run)"
    return "noticed" if mutated.outcome == "failed" else "NOT noticed"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.round_steps", description=__doc__)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"default: all of {', '.join(TEST_OF_STEP)}")
    parser.add_argument("--processes", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--how", action="store_true", help="also say how each test fails")
    arguments = parser.parse_args()
    if unknown := [step for step in arguments.steps if step not in TEST_OF_STEP]:
        parser.error(f"no such step: {', '.join(unknown)}")
    steps = arguments.steps or list(TEST_OF_STEP)
    missed = 0
    with ThreadPoolExecutor(arguments.processes) as threads:
        controls: dict[str, Future[Run]] = {}
        mutations: dict[str, Future[Run]] = {}
        for step in steps:
            test = TEST_OF_STEP[step]
            if test not in controls:
                controls[test] = threads.submit(run_test, test)
            mutations[step] = threads.submit(run_test, test, step)
        for step, mutation in mutations.items():
            test = TEST_OF_STEP[step]
            control = controls[test].result()
            mutated = mutation.result()
            result = verdict(control, mutated)
            print(f"{step}  {test}  {result}  {mutated.seconds:.0f} s", flush=True)
            if arguments.how:
                print(f"# passes in {control.seconds:.0f} s with the step; {mutated.reason}", flush=True)
            if result != "noticed":
                missed += 1
                unexpected = mutated if control.outcome == "passed" else control
                print(unexpected.output[-MAX_OUTPUT_CHARS:], file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
