"""Runs the stages of a level, or the named ones, and ends with one table. Exits 1 if a stage has failed."""

import argparse
import sys

from tests.check.report import render_report
from tests.check.requirements import ROOT, find_missing_packages
from tests.check.runner import interrupt_on_signals, run_stages
from tests.check.stages import STAGES, Level, Stage


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.check", description=__doc__)
    parser.add_argument("stages", nargs="*", type=parse_stage, metavar="STAGE")
    parser.add_argument("--level", choices=[level.name.lower() for level in Level], default="check")
    parser.add_argument("--without", nargs="+", type=parse_stage, default=[], metavar="STAGE")
    parser.add_argument(
        "--missing-packages", action="store_true", help="only list Debian's packages to install"
    )
    options = parser.parse_args()
    named = list(dict.fromkeys(options.stages))
    stages = named or [stage for stage in STAGES if stage.level <= Level[options.level.upper()]]
    stages = [stage for stage in stages if stage not in options.without]
    if options.missing_packages:
        print(*find_missing_packages(each for stage in stages for each in stage.requirements))
        return 0
    interrupt_on_signals()
    results = run_stages(stages, ROOT / ".cache" / "check")
    print(f"\n{render_report(results)}")
    return 1 if any(result.list_failures() for result in results) else 0


def parse_stage(name: str) -> Stage:
    stages = {stage.name: stage for stage in STAGES}
    if name not in stages:
        raise argparse.ArgumentTypeError(f"there is no stage {name}; there are {', '.join(stages)}")
    return stages[name]


if __name__ == "__main__":
    sys.exit(main())
