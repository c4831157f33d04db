"""Whether the pool guard, the proof of hits and ``verify`` hold on a new vllm-ascend: ``make engine-versions``.

    guard_check.py [PACKAGE==VERSION ...]

It installs the newest version on the package index, and those that are named, and runs the tests of real engines on
them. Other words are passed over, so that it takes the words of ``versions.py``. Exit status: 0 they hold; 1 they do not.
"""

import argparse
import os
import subprocess
import sys
from typing import Final

import versions
from packaging.version import Version

PACKAGE: Final = "vllm-ascend"
OLDEST: Final = Version("0.34.0.dev0")  # earlier ones have a V1 runner, and stand-ins of their own
ROOT: Final = versions.HERE.parents[1]
SET_UP: Final = ROOT / "plugins/kvtierd-vllm/engine-env/setup_ascend.py"
TESTS: Final = ("test_stand_ins.py", "test_recipes.py", "test_scheduler_lookup.py", "test_guard_table.py")
TRIAL_SECONDS: Final = 2 * 3600


def why_not_proven(version: Version) -> str | None:
    """Sets the version up and runs its tests, which print what they find."""
    if subprocess.run([sys.executable, SET_UP, str(version)], check=False, timeout=TRIAL_SECONDS).returncode:
        return "it cannot be set up for a CPU"
    files = [f"tests/engines/{name}" for name in TESTS]
    tests = subprocess.run(
        [sys.executable, "-m", "pytest", *files, "-k", str(version)],
        check=False,
        cwd=ROOT,
        env=os.environ | {"KVTIERD_TEST_ASCEND": str(version)},
        timeout=TRIAL_SECONDS,
    )
    return "its tests have failed" if tests.returncode else None


def main() -> int:
    """See the text at the top."""
    parser = argparse.ArgumentParser(description="Try the pool guard on new versions of vllm-ascend.")
    parser.add_argument("words", nargs="*", metavar="PACKAGE==VERSION")
    words = parser.parse_args().words
    named = {Version(word.partition("==")[2]) for word in words if word.startswith(f"{PACKAGE}==")}
    status = 0
    for version in sorted(named | {max(versions.in_index(PACKAGE))}):
        if version < OLDEST:
            print(
                f"{PACKAGE} {version}: the guard is not tried here on versions before {OLDEST.base_version}"
            )
            continue
        print(f"{PACKAGE} {version}: trying the pool guard under a daemon", flush=True)
        reason = why_not_proven(version)
        print(f"{PACKAGE} {version}: {reason or 'the guard, the proof and verify hold'}")
        if reason:
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
