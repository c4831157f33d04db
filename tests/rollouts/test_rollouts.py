"""Runs the transcripts and some fixed seeds, and shows that the judge can object."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.rollouts.mutants import MUTANTS

DIRECTORY = Path(__file__).parent
TRANSCRIPTS = sorted(DIRECTORY.glob("transcripts/*.txt"))
SEEDS = range(10, 22)

pytestmark = pytest.mark.timeout(600)


def simulate(*arguments):
    command = [sys.executable, "-m", "tests.rollouts", "--verbose", *map(str, arguments)]
    return subprocess.run(command, cwd=DIRECTORY.parents[1], capture_output=True, text=True)


def assert_holds(result):
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("file", TRANSCRIPTS, ids=lambda file: file.stem)
def test_transcript(file):
    assert_holds(simulate("--script", file))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_seed_breaks_no_invariant(seed):
    assert_holds(simulate("--seed", seed))


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.rule)
def test_a_mutant_still_fits_the_source(mutant):
    assert mutant.mutated_code().co_freevars == mutant.function.__code__.co_freevars
    assert mutant.transcript in {file.stem for file in TRANSCRIPTS}


def test_a_seed_gives_the_same_trace_again():
    first, second = (simulate("--seed", SEEDS[1]).stdout.partition("1 runs")[0] for _ in range(2))
    assert "[daemon.started]" in first
    assert first == second


def test_an_unmet_expectation_fails_the_run_and_prints_its_script(tmp_path):
    script = tmp_path / "forced.txt"
    script.write_text(
        "layout a=m1,m2\nrestart a m1 --force\nrestart a m2 --force\nwait 5\nexpect-never-below m 1\n"
    )
    result = simulate("--script", script)
    assert result.returncode == 1
    assert "forced breaks expectation: " in result.stdout
    assert "    restart a m2 --force\n" in result.stdout
    assert "forced breaks 1" not in result.stdout, "the operator has forced both stops"
