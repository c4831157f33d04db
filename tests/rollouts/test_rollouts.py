"""Runs the transcripts and some fixed seeds, and shows that the judge can object."""

import multiprocessing
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

import kvtierd
from tests.rollouts.mutants import MUTANTS
from tests.rollouts.revision_scripts import SETTLE, draw_revision_script
from tests.rollouts.revision_steps import RevisionSteps
from tests.rollouts.runner import run_script
from tests.rollouts.scripts import Script, draw_script

DIRECTORY = Path(__file__).parent
TRANSCRIPTS = sorted(DIRECTORY.glob("transcripts/*.txt"))
SEEDS = (*range(10, 22), 990907854)  # the last corrects a setting while a restart for new weights is halted

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def simulator():
    """One process that imports the daemon for all runs. The order of its sets is that of the command line's."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as started:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONHASHSEED", "0")
            # tests/round_steps imports a changed copy of the daemon, which the checkout must not hide from the process.
            patch.syspath_prepend(Path(kvtierd.__file__).parents[1])
            started.submit(int).result()  # the first task starts the process
        yield started


def simulate(*arguments):
    command = [sys.executable, "-m", "tests.rollouts", "--verbose", *map(str, arguments)]
    return subprocess.run(command, cwd=DIRECTORY.parents[1], capture_output=True, text=True)


def assert_holds(outcome):
    assert outcome.violations == {}, "\n".join([*outcome.trace_lines, str(outcome.script)])


@pytest.mark.parametrize("file", TRANSCRIPTS, ids=lambda file: file.stem)
def test_transcript(simulator, file):
    assert_holds(simulator.submit(run_script, Script.parse(file.read_text(), file.stem)).result())


@pytest.mark.parametrize("seed", SEEDS)
def test_a_seed_breaks_no_invariant(simulator, seed):
    assert_holds(simulator.submit(run_script, draw_script(seed)).result())


def test_drawn_scripts_with_revisions_can_be_kept_as_transcripts_and_have_known_steps():
    for script in map(draw_revision_script, range(200)):
        assert Script.parse(str(script), script.name) == script
        names = {line.split()[0].replace("-", "_") for line in script.steps if line != SETTLE}
        assert names <= set(dir(RevisionSteps))


@pytest.mark.search
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.rule)
def test_its_transcript_notices_a_mutant(mutant):
    result = simulate("--mutants", mutant.rule)
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"noticed  {mutant.rule}:" in result.stdout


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
