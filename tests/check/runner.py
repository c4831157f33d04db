"""Runs stages, each within its deadline. A failed stage does not stop the next."""

import collections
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
# A tenth of the others' share of a busy processor. With less, the time limits of the stage's tests would run out.
BACKGROUND_NICENESS = 10


def run_stages(stages: Sequence[Stage], directory: Path) -> list[StageResult]:
    """Returns a result for every stage, also after Ctrl-C. The stages' output is kept in ``directory``."""
    directory.mkdir(parents=True, exist_ok=True)
    results: dict[Stage, StageResult] = {}
    for stage in stages:
        if unmet := explain_unmet(stage.requirements):
            results[stage] = StageResult(stage, errors=unmet)
            for advice in unmet:  # now, and not an hour later
                print(f"{stage.name} will fail: {advice}", flush=True)
    for group in group_stages([stage for stage in stages if stage not in results]):
        results |= {result.stage: result for result in _run_side_by_side(group, directory)}
        if any(INTERRUPTED in result.errors for result in results.values()):
            break
    return [results.get(stage) or StageResult(stage, errors=["not run"]) for stage in stages]


def group_stages(stages: Sequence[Stage]) -> list[list[Stage]]:
    """Returns the stages that run at the same time: one, followed by those that run beside it."""
    names = {stage.name for stage in stages}
    return [
        [stage, *(other for other in stages if other.runs_beside == stage.name)]
        for stage in stages
        if stage.runs_beside not in names
    ]


def _run_side_by_side(stages: Sequence[Stage], directory: Path) -> list[StageResult]:
    runs = [_StageRun(stage, directory, in_background=stage is not stages[0]) for stage in stages]
    try:
        # The output of one stage is shown at a time, while all go on.
        for shown in runs:
            print(f"\n== {shown.stage.name}, usually {shown.stage.usual_minutes} min", flush=True)
            while not shown.has_ended:
                for run in runs:
                    run.advance()
                shown.show_new_output()
                time.sleep(POLL_SECONDS)
            shown.show_new_output()
    except KeyboardInterrupt:
        for run in runs:
            run.stop(INTERRUPTED)
    return [run.read_result() for run in runs]


class _StageRun:
    """Runs a stage's commands one after the other, as ``advance`` is called."""

    def __init__(self, stage: Stage, directory: Path, *, in_background: bool) -> None:
        self.stage = stage
        self._in_background = in_background
        self._log = directory / f"{stage.name}.log"
        self._log.write_bytes(b"")
        self._shown_bytes = 0
        self._outcomes = directory / f"{stage.name}.jsonl"
        self._outcomes.unlink(missing_ok=True)
        self._commands = collections.deque(stage.commands)  # the first is the one that runs
        self._process: subprocess.Popen[bytes] | None = None
        self._errors: list[str] = []
        self._started_at = time.monotonic()
        self._ended_at = self._started_at

    @property
    def has_ended(self) -> bool:
        return not self._commands

    def advance(self) -> None:
        """Starts the next command, notices the end of the present one, or stops it at the deadline."""
        if self.has_ended:
            return
        command = self._commands[0]
        if self._process is None:
            self._start(command)
        elif (exit_code := self._process.poll()) is not None:
            self._finish_command(f"exit code {exit_code}: {command}" if exit_code else "")
        elif time.monotonic() > self._started_at + self.stage.deadline_seconds:
            self.stop(f"did not end within {self.stage.deadline_seconds / 60:g} min: {command}")

    def stop(self, reason: str) -> None:
        """Ends the present command and leaves out the others. Does nothing to a stage that has ended."""
        if self.has_ended:
            return
        if self._process is not None:
            _interrupt(self._process)
        self._finish_command(reason)
        self._commands.clear()

    def show_new_output(self) -> None:
        with self._log.open("rb") as log:
            log.seek(self._shown_bytes)
            self._shown_bytes += sys.stdout.buffer.write(log.read())
        sys.stdout.buffer.flush()

    def read_result(self) -> StageResult:
        outcomes = read_outcomes(self._outcomes)
        return StageResult(self.stage, self._started_at, self._ended_at, outcomes, self._errors, self._log)

    def _start(self, command: str) -> None:
        argv = build_argv(command, [f"--stage={self.stage.name}", f"--outcomes={self._outcomes}"])
        # A file and not a pipe, which a leaked daemon would keep open.
        with self._log.open("ab") as output:
            try:
                self._process = subprocess.Popen(
                    argv,
                    cwd=ROOT,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                    preexec_fn=_lower_priority if self._in_background else None,  # noqa: PLW1509 - there is no thread
                )
            except OSError as error:
                self._finish_command(f"cannot run {command}: {error}")

    def _finish_command(self, error: str) -> None:
        self._commands.popleft()
        self._process = None
        self._ended_at = time.monotonic()
        if error:
            self._errors.append(error)


def _lower_priority() -> None:
    os.nice(BACKGROUND_NICENESS)
    # With autogroups, the kernel shares the processors out among sessions first, and each has a niceness of its own.
    with contextlib.suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(BACKGROUND_NICENESS))


def _interrupt(process: subprocess.Popen[bytes]) -> None:
    """Sends Ctrl-C, at which pytest tears its fixtures down, and kills what has not ended in time."""
    with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
        os.killpg(process.pid, signal.SIGINT)
        process.wait(CLEAN_UP_SECONDS)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def interrupt_on_signals() -> None:
    """Makes SIGTERM and SIGHUP act like Ctrl-C. A stage has a session of its own, and would outlive the runner."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
        signal.signal(signal.SIGHUP, signal.default_int_handler)
