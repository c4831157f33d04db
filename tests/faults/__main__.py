"""Searches for an order of faults that breaks the pool's promises. See README.md."""

import argparse
import contextlib
import itertools
import random
import signal
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from tests.faults import report, search
from tests.faults.release import product_of
from tests.faults.schedule import Schedule, draw


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.faults", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="begin no further seed after this time")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--first-seed", type=int, help="count up from this seed; default: a random one")
    choice.add_argument("--seed", type=int, nargs="+", help="run only these seeds")
    choice.add_argument("--schedule", type=Path, nargs="+", help="run only these files")
    parser.add_argument("--release", metavar="COMMIT", help="run the product of this commit")
    parser.add_argument("--verbose", action="store_true", help="print each fault and recovery")
    return parser.parse_args()


def choose_schedules(arguments: argparse.Namespace) -> Iterable[tuple[str, Schedule]]:
    if arguments.schedule:
        return [(file.stem, Schedule.parse(file.read_text())) for file in arguments.schedule]
    deadline = time.monotonic() + 60 * arguments.minutes
    first_seed = random.randrange(10**9) if arguments.first_seed is None else arguments.first_seed
    in_time = itertools.takewhile(lambda _: time.monotonic() < deadline, itertools.count(first_seed))
    return ((f"seed {seed}", draw(seed)) for seed in arguments.seed or in_time)


def main() -> int:
    arguments = parse_arguments()
    schedules = choose_schedules(arguments)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes end too
    outcomes = []
    with product_of(arguments.release) if arguments.release else contextlib.nullcontext():
        for name, schedule in schedules:
            outcomes.append(search.run(name, schedule, verbose=arguments.verbose))
            print(report.describe(outcomes[-1]), flush=True)
    print(f"\n{report.table(outcomes)}")
    zeros = [name for name, count in report.count_evidence(outcomes).items() if not count]
    is_search = not arguments.schedule and len(arguments.seed or ()) != 1  # else something is run again
    if zeros and is_search:
        print(f"FAILED: there were no {', no '.join(zeros)}")
        return 1
    return int(any(outcome.failure for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main())
