"""Runs a command as a transient service of systemd, without handing it any file descriptor.

``systemd-run --pipe`` would send our pipes over the system bus, which SELinux's policy forbids for a service. So systemd
itself opens files for the command's environment and output, in a directory that only root can enter.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import re
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from kvtierd.base.accounts import runs_as
from kvtierd.errors import HostError
from kvtierd.host.view import OUTPUT_LIMIT_BYTES, CommandResult, CommandRunner

# Whatever [paths] runtime says: this is where both sandboxed services may write.
COMMANDS_DIRECTORY = Path("/run/kvtierd/commands")
_SEARCH_PATHS = ("PATH", "LD_LIBRARY_PATH")
_SIZE_POLL_SECONDS = 0.05
_STOP_SECONDS = 2.0
_EXITS_WITHOUT_OUTPUT = (209, 222)  # systemd's EXIT_STDOUT and EXIT_STDERR


class ServiceRunner:
    """A ``CommandRunner`` whose commands are services.

    Args:
        runner: Runs systemd's own tools.
        properties: Of each service, as ``Name=value``.
    """

    def __init__(self, runner: CommandRunner, properties: Sequence[str] = ()) -> None:
        self._runner = runner
        self._properties = properties

    async def run(
        self,
        argv: Sequence[str],
        *,
        timeout_seconds: float,
        env: Mapping[str, str] | None = None,
        user: str | None = None,
    ) -> CommandResult:
        """See ``CommandRunner.run``. Without ``env`` the command inherits only our search paths."""
        words = tuple(argv)
        program = shutil.which(words[0], path=(env or {}).get("PATH"))
        if program is None:
            return CommandResult.not_installed(words)
        try:
            account = await asyncio.to_thread(runs_as, words[0], user)
        except HostError as error:
            return CommandResult(words, error=f"cannot be run: {error.message}")
        properties = [
            f"Description=kvtierd runs {Path(program).name}",
            "LogLevelMax=err",  # or the journal gets two lines for each command
            f"RuntimeMaxSec={timeout_seconds + 1:.3f}",  # in case we are killed before our own deadline
            "TimeoutStopSec=1",
        ]
        if account:
            uid, gid = account.owner
            properties += [f"User={uid}", f"Group={gid}"]
        if env is None:
            env = {name: os.environ[name] for name in _SEARCH_PATHS if name in os.environ}
        arguments = [word.replace("$", "$$") for word in words[1:]]  # systemd would expand variables
        try:
            with _command_files(env) as files:
                options = ["--quiet", "--wait", "--collect", f"--unit={files.service}"]
                options += [
                    f"--property={text}" for text in (*properties, *files.properties, *self._properties)
                ]
                start = ["systemd-run", *options, "--", program, *arguments]
                result = _with_output(await self._wait_for(start, files, timeout_seconds), files)
        except OSError as error:
            return CommandResult(words, error=f"needs to write to {COMMANDS_DIRECTORY}: {error.strerror}")
        return dataclasses.replace(result, argv=words)

    async def _wait_for(
        self, start: Sequence[str], files: _CommandFiles, timeout_seconds: float
    ) -> CommandResult:
        """Runs systemd-run until the service ends, the time is over or its output is too long."""
        may_still_run = True
        waiting = asyncio.create_task(self._runner.run(start, timeout_seconds=timeout_seconds))
        try:
            while not waiting.done():
                if files.is_too_long():
                    return CommandResult(tuple(start))
                await asyncio.wait([waiting], timeout=_SIZE_POLL_SECONDS)
            result = waiting.result()
            may_still_run = result.timed_out
            return result
        finally:
            waiting.cancel()
            await asyncio.wait([waiting])
            # The service outlives systemd-run, and would go on filling files that nobody watches.
            if may_still_run:
                stop = ["systemctl", "stop", "--no-block", files.service]
                await self._runner.run(stop, timeout_seconds=_STOP_SECONDS)


class _CommandFiles:
    """The files of one command, and the name and properties of the service that uses them."""

    def __init__(self, directory: Path) -> None:
        self.service = f"run-kvtierd-{directory.name}.service"
        self.environment = directory / "environment"
        self.stdout = directory / "stdout"
        self.stderr = directory / "stderr"
        self.properties = (
            f"EnvironmentFile={self.environment}",  # every user can read a service's Environment=
            "StandardInput=null",
            f"StandardOutput=append:{self.stdout}",  # since systemd 240
            f"StandardError=append:{self.stderr}",
        )

    def is_too_long(self) -> bool:
        return any(file.stat().st_size > OUTPUT_LIMIT_BYTES for file in (self.stdout, self.stderr))


@contextlib.contextmanager
def _command_files(env: Mapping[str, str]) -> Iterator[_CommandFiles]:
    """Private files for the time of the block, in a directory whose name begins with our process id."""
    COMMANDS_DIRECTORY.mkdir(mode=0o700, parents=True, exist_ok=True)
    _remove_files_of_killed_callers()
    directory = Path(tempfile.mkdtemp(prefix=f"{os.getpid()}-", dir=COMMANDS_DIRECTORY))
    try:
        files = _CommandFiles(directory)
        for file in (files.environment, files.stdout, files.stderr):
            file.touch(mode=0o600)
        assignments = "".join(f'{name}="{_escaped(value)}"\n' for name, value in env.items())
        files.environment.write_text(assignments, encoding="utf-8", errors="surrogateescape")
        yield files
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _remove_files_of_killed_callers() -> None:
    for directory in COMMANDS_DIRECTORY.iterdir():
        pid, _, _ = directory.name.partition("-")
        if not Path("/proc", pid).exists():
            shutil.rmtree(directory, ignore_errors=True)


def _with_output(of_systemd_run: CommandResult, files: _CommandFiles) -> CommandResult:
    """The command's result: systemd-run ends with its exit code, and prints only complaints of its own."""
    if of_systemd_run.error:
        return dataclasses.replace(of_systemd_run, error=f"needs systemd-run, which {of_systemd_run.error}")
    stdout = _beginning(files.stdout)
    stderr = _beginning(files.stderr) + of_systemd_run.stderr
    if of_systemd_run.code in _EXITS_WITHOUT_OUTPUT and not (stdout or stderr):
        stderr = f"systemd cannot open the files in {COMMANDS_DIRECTORY}"
    truncated = files.is_too_long()
    code = None if truncated else of_systemd_run.code
    return dataclasses.replace(of_systemd_run, code=code, stdout=stdout, stderr=stderr, truncated=truncated)


def _beginning(path: Path) -> str:
    with path.open("rb") as file:
        return file.read(OUTPUT_LIMIT_BYTES).decode("utf-8", "replace")


def _escaped(value: str) -> str:
    return re.sub(r'["\\`$]', r"\\\g<0>", value)
