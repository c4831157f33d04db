"""Runs stages one after the other, each within its deadline. A failed stage does not stop the next."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests.check.outcomes import read_outcomes
from tests.check.report import StageResult
from tests.check.requirements import ROOT, explain_unmet
from tests.check.stages import Stage, build_argv

CLEAN_UP_SECONDS = 120.0  # for an interrupted pytest to end its nodes and guests
POLL_SECONDS = 0.1
INTERRUPTED = "interrupted"


def run_stages(stages: Sequence[Stage], directory: Path) -> list[StageResult]:
    """Returns a result for every stage, also after Ctrl-C. The stages' output is kept in ``directory``."""
    directory.mkdir(parents=True, exist_ok=True)
    unmet = {stage.name: explain_unmet(stage.requirements) for stage in stages}
    for name, lines in unmet.items():
        for advice in lines:  # now, and not an hour later
            print(f"{name} will fail: {advice}", flush=True)
    results: list[StageResult] = []
    for number, stage in enumerate(stages, start=1):
        if any(INTERRUPTED in result.errors for result in results):
            results.append(StageResult(stage, errors=["not run"]))
        elif unmet[stage.name]:
            results.append(StageResult(stage, errors=unmet[stage.name]))
        else:
            print(f"\n== {number}/{len(stages)} {stage.name}, usually {stage.usual_minutes} min", flush=True)
            results.append(_run_stage(stage, directory))
    return results


def _run_stage(stage: Stage, directory: Path) -> StageResult:
    log = directory / f"{stage.name}.log"
    log.write_bytes(b"")
    outcomes = directory / f"{stage.name}.jsonl"
    outcomes.unlink(missing_ok=True)
    pytest_arguments = [f"--stage={stage.name}", f"--outcomes={outcomes}"]
    started = time.monotonic()
    errors = []
    for command in stage.commands:
        argv = build_argv(command, pytest_arguments)
        try:
            exit_code = _run_command(argv, log, started + stage.deadline_seconds)
        except KeyboardInterrupt:
            errors.append(INTERRUPTED)
            break
        except TimeoutError:
            errors.append(f"did not end within {stage.deadline_seconds / 60:g} min: {command}")
            break
        except OSError as error:
            errors.append(f"cannot run {command}: {error}")
        else:
            if exit_code:
                errors.append(f"exit code {exit_code}: {command}")
    return StageResult(stage, time.monotonic() - started, read_outcomes(outcomes), errors, log)


def _run_command(argv: list[str], log: Path, deadline: float) -> int:
    """Returns the exit code, and shows the output meanwhile. Raises ``TimeoutError`` at the deadline."""
    # A file and not a pipe, which a leaked daemon would keep open.
    with log.open("ab") as output, log.open("rb") as unshown:
        unshown.seek(0, os.SEEK_END)
        process = subprocess.Popen(
            argv, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
        try:
            while process.poll() is None:
                if time.monotonic() > deadline:
                    raise TimeoutError
                _show(unshown.read())
                time.sleep(POLL_SECONDS)
        except BaseException:
            _interrupt(process)
            raise
        finally:
            _show(unshown.read())
    return process.returncode


def _show(output: bytes) -> None:
    sys.stdout.buffer.write(output)
    sys.stdout.buffer.flush()


def _interrupt(process: subprocess.Popen[bytes]) -> None:
    """Sends Ctrl-C, at which pytest tears its fixtures down, and kills what has not ended in time."""
    with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
        os.killpg(process.pid, signal.SIGINT)
        process.wait(CLEAN_UP_SECONDS)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
