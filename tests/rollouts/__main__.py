"""The simulation's command line. It exits with 1 if a run has broken an invariant."""

import argparse
import collections
import itertools
import os
import random
import signal
import sys
import textwrap
import time
from pathlib import Path


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.rollouts", description=__doc__)
    parser.add_argument("--seed", type=int, help="the first seed; default: a random one")
    amount = parser.add_mutually_exclusive_group()
    amount.add_argument("--count", type=int, default=1, help="how many seeds to run")
    amount.add_argument("--minutes", type=float, help="run further seeds for so long")
    amount.add_argument("--script", type=Path, nargs="+", metavar="FILE", help="run these scripts instead")
    amount.add_argument(
        "--mutants", nargs="*", metavar="WORD", help="take out each rule, or those with a word in their name"
    )
    parser.add_argument("--revisions", action="store_true", help="draw scripts with revisions from the seeds")
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--verbose", action="store_true", help="print each trace")
    parser.add_argument(
        "--shrink", action="store_true", help="print the shortest script found for each failure"
    )
    return parser.parse_args()


def choose_seeds(arguments):
    first_seed = random.randrange(10**9) if arguments.seed is None else arguments.seed
    if arguments.minutes is None:
        return range(first_seed, first_seed + arguments.count)
    deadline_seconds = time.monotonic() + arguments.minutes * 60
    return itertools.takewhile(lambda _: time.monotonic() < deadline_seconds, itertools.count(first_seed))


def main():
    arguments = parse_arguments()
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order of sets must be the same in every run
        command = [sys.executable, "-m", "tests.rollouts", *sys.argv[1:]]
        os.execve(sys.executable, command, os.environ | {"PYTHONHASHSEED": "0"})
    from tests.rollouts.revision_scripts import draw_revision_script
    from tests.rollouts.runner import run_scripts, shrink
    from tests.rollouts.scripts import Script, draw_script

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the runs' processes and files go too
    if arguments.mutants is not None:
        sys.exit(0 if are_mutants_noticed(arguments.mutants, arguments.processes) else 1)
    if arguments.script:
        scripts = [Script.parse(file.read_text(), file.stem) for file in arguments.script]
    else:
        scripts = map(draw_revision_script if arguments.revisions else draw_script, choose_seeds(arguments))
    runs_by_violation = collections.defaultdict(list)
    cpu_seconds = []
    for outcome in run_scripts(scripts, arguments.processes):
        cpu_seconds.append(outcome.cpu_seconds)
        for name in outcome.violations:
            runs_by_violation[name].append(outcome.script.name)
        report(
            shrink(outcome) if arguments.shrink and outcome.violations else outcome, verbose=arguments.verbose
        )
    print(f"{len(cpu_seconds)} runs, {sum(cpu_seconds) / len(cpu_seconds):.1f} s of CPU each")
    for name, runs in sorted(runs_by_violation.items()):
        print(f"{name}: broken in {len(runs)}, namely {', '.join(runs)}")
    sys.exit(1 if runs_by_violation else 0)


def are_mutants_noticed(words, processes):
    """Prints a line for each mutant. A crash of the daemon does not count as noticing."""
    from tests.rollouts.mutants import MUTANTS
    from tests.rollouts.runner import run_scripts
    from tests.rollouts.scripts import Script
    from tests.rollouts.world.world import INTERNAL_ERROR

    def yield_scripts_with_mutant_applied():
        """The runner forks a script's process before it asks for the next script, so each inherits one mutant."""
        for mutant in MUTANTS:
            if words and not any(word in mutant.rule for word in words):
                continue
            file = Path(__file__).parent / "transcripts" / f"{mutant.transcript}.txt"
            with mutant.applied():
                yield Script.parse(file.read_text(), mutant.rule)

    invariants = {mutant.rule: mutant.invariant for mutant in MUTANTS}
    all_noticed = True
    for outcome in run_scripts(yield_scripts_with_mutant_applied(), processes):
        is_noticed = bool(outcome.violations) and INTERNAL_ERROR not in outcome.violations
        is_noticed &= invariants[outcome.script.name] in {"", *outcome.violations}
        all_noticed &= is_noticed
        print(
            f"{'noticed' if is_noticed else 'MISSED '}  {outcome.script.name}: {', '.join(outcome.violations)}",
            flush=True,
        )
    return all_noticed


def report(outcome, *, verbose):
    if verbose:
        print("\n".join(outcome.trace_lines))
    for name, text in outcome.violations.items():
        print(f"{outcome.script.name} breaks {name}: {text}")
    if outcome.violations:
        print(textwrap.indent(str(outcome.script), "    "), flush=True)


main()
