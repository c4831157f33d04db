"""Runs all that the reuse gate relies on against a given MemCache, and ends with "admit" or the reasons against.

The candidate gets the name of a release that is admitted already, so that the daemons turn the gate on for it.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from kvtierd.base import memcache_home
from kvtierd.mmc_conf.versions import GATED_VERSIONS
from tests.check.report import StageResult, render_report
from tests.check.requirements import ROOT, explain_unmet
from tests.check.runner import interrupt_on_signals, run_stages
from tests.check.stages import ADMISSION_STAGES
from tests.support.interpreters import memcache_python_with, own_python_with
from tests.versions.wheels import pip_install

DIRECTORY = ROOT / ".cache" / "admit"
DISTRIBUTIONS = ("memcache_hybrid", "memfabric_hybrid")
ADMITTED_NAME = max(GATED_VERSIONS)
MODULE_SUFFIX = f".cpython-{memcache_home.PYTHON_VERSION.replace('.', '')}-{os.uname().machine}-linux-gnu.so"
_VERSION_FIELD = re.compile(r"^Version: (.*)$", re.MULTILINE)


class CandidateError(Exception):
    """The candidate cannot be tried. The text says why, and what to do."""


def copy_candidate(sources: Sequence[str], target: Path) -> None:
    """Fills ``target`` from pip's requirements, wheel files, or one directory in which both packages are installed."""
    if len(sources) == 1 and Path(sources[0]).is_dir():
        for name in DISTRIBUTIONS:
            for directory in Path(sources[0]).glob(f"{name}*/"):
                shutil.copytree(directory, target / directory.name, symlinks=True)
        return
    try:
        pip_install(sources, target)
    except subprocess.SubprocessError:
        raise CandidateError(f"pip cannot install {' '.join(sources)}; its reason is above") from None


def rename_candidate(packages: Path) -> str:
    """Gives both packages the admitted name, and returns MemCache's own version."""
    versions = []
    for name in DISTRIBUTIONS:
        metadata = next(packages.glob(f"{name}-*.dist-info/METADATA"), None)
        if metadata is None:
            raise CandidateError(f"{name} is missing: give MemCache together with its own MemFabric")
        text = metadata.read_text(encoding="utf-8")
        versions.append(_VERSION_FIELD.findall(text)[0])
        metadata.write_text(_VERSION_FIELD.sub(f"Version: {ADMITTED_NAME}", text, count=1), encoding="utf-8")
    if not any(packages.glob(f"memcache_hybrid/*{MODULE_SUFFIX}")):
        raise CandidateError(
            f"it has no module *{MODULE_SUFFIX}, so it is for another Python or processor:"
            f" run this on its processor, with its wheels for Python {memcache_home.PYTHON_VERSION}"
        )
    return versions[0]


def run_until_failure() -> list[StageResult]:
    """Leaves out the stages after a failed one: with other frames, they would only wait for their deadlines."""
    results: list[StageResult] = []
    for stage in ADMISSION_STAGES:
        results += run_stages([stage], DIRECTORY)
        if results[-1].list_failures():
            break
    return results


def render_verdict(version: str, results: Sequence[StageResult]) -> str:
    failures = [failure for result in results for failure in result.list_failures()]
    table = render_report(results, again=None)
    if failures:
        reasons = "".join(f"\n  {failure}" for failure in failures)
        return f"{table}\n\ndo not admit MemCache {version}:{reasons}"
    return (
        f'{table}\n\nTo use the gate with it now, write [pool] admitted_memcache = ["{version}"].'
        f" To admit it for everybody, add it to GATED_VERSIONS in kvtierd/mmc_conf/versions.py.\n\nadmit MemCache {version}"
    )


def main() -> NoReturn:
    parser = argparse.ArgumentParser(prog="python -m tests.versions.admit", description=__doc__)
    parser.add_argument("sources", nargs="+", metavar="SOURCE", help=copy_candidate.__doc__)
    parser.add_argument(
        "--installed", action="store_true", help=argparse.SUPPRESS
    )  # SOURCE is then its version
    options = parser.parse_args()
    if options.installed:
        interrupt_on_signals()
        results = run_until_failure()
        print(f"\n{render_verdict(options.sources[0], results)}")
        sys.exit(1 if any(result.list_failures() for result in results) else 0)
    needed = tuple(each for stage in ADMISSION_STAGES for each in stage.requirements)
    if unmet := explain_unmet(tuple(dict.fromkeys(needed))):
        parser.error("; ".join(unmet))
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    try:
        copy_candidate(options.sources, DIRECTORY / "packages")
        version = rename_candidate(DIRECTORY / "packages")
    except CandidateError as error:
        parser.error(str(error))
    # The tests find MemCache's environment in the one that they run in.
    memcache_python_with(DIRECTORY / "memcache", DIRECTORY / "packages")
    python = own_python_with(DIRECTORY / "venv", memcache=DIRECTORY / "memcache")
    os.execv(python, [python, "-m", "tests.versions.admit", "--installed", version])


if __name__ == "__main__":
    main()
