"""Runs a command as a transient service of systemd, without handing it any file descriptor.

``systemd-run --pipe`` would send our pipes over the system bus, which SELinux's policy forbids for a service. So systemd
itself opens files for the command's environment and output, in a directory that only root can enter.
"""

import asyncio
import contextlib
import dataclasses
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from kvtierd.base.accounts import account_for_program
from kvtierd.errors import HostError
from kvtierd.host.environment_file import ENVIRONMENT_FILE_MODE, format_environment_file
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
        """Runs the command as a transient service, as ``CommandRunner.run`` describes.

        Without ``env`` the command inherits only this process's search paths.
        """
        words = tuple(argv)
        program = shutil.which(words[0], path=(env or {}).get("PATH"))
        if program is None:
            return CommandResult.not_installed(words)
        try:
            account = await asyncio.to_thread(account_for_program, words[0], user)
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
        try:
            environment = format_environment_file(env)
        except ValueError as error:
            return CommandResult(words, error=f"cannot be run: {error}")
        arguments = [word.replace("$", "$$") for word in words[1:]]  # systemd would expand variables
        try:
            with _command_files(environment) as files:
                options = ["--quiet", "--wait", "--collect", f"--unit={files.service}"]
                options += [
                    f"--property={text}" for text in (*properties, *files.properties, *self._properties)
                ]
                start = ["systemd-run", *options, "--", program, *arguments]
                result = _with_output(await self._run_and_wait(start, files, timeout_seconds), files)
        except OSError as error:
            return CommandResult(words, error=f"needs to write to {COMMANDS_DIRECTORY}: {error.strerror}")
        return dataclasses.replace(result, argv=words)

    async def _run_and_wait(
        self, start: Sequence[str], files: _CommandFiles, timeout_seconds: float
    ) -> CommandResult:
        """Returns the result of systemd-run; stops the service on a timeout, a cancellation or too much output."""
        may_still_run = True
        waiting = asyncio.create_task(self._runner.run(start, timeout_seconds=timeout_seconds))
        try:
            while not waiting.done():
                if files.is_output_too_long():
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
            f"EnvironmentFile={self.environment}",
            "StandardInput=null",
            f"StandardOutput=append:{self.stdout}",  # since systemd 240
            f"StandardError=append:{self.stderr}",
        )

    def is_output_too_long(self) -> bool:
        return any(file.stat().st_size > OUTPUT_LIMIT_BYTES for file in (self.stdout, self.stderr))


@contextlib.contextmanager
def _command_files(environment: bytes) -> Iterator[_CommandFiles]:
    """Yields private files with ``environment`` and for the output, and removes them after the block.

    Their directory's name begins with this process's id. The files of killed callers are removed first.
    """
    COMMANDS_DIRECTORY.mkdir(mode=0o700, parents=True, exist_ok=True)
    _remove_files_of_killed_callers()
    directory = Path(tempfile.mkdtemp(prefix=f"{os.getpid()}-", dir=COMMANDS_DIRECTORY))
    try:
        files = _CommandFiles(directory)
        files.environment.touch(mode=ENVIRONMENT_FILE_MODE)
        files.environment.write_bytes(environment)
        for file in (files.stdout, files.stderr):
            file.touch(mode=0o600)
        yield files
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _remove_files_of_killed_callers() -> None:
    for directory in COMMANDS_DIRECTORY.iterdir():
        pid, _, _ = directory.name.partition("-")
        if not Path("/proc", pid).exists():
            shutil.rmtree(directory, ignore_errors=True)


def _with_output(result: CommandResult, files: _CommandFiles) -> CommandResult:
    """Returns systemd-run's result with the command's output from the files.

    Output above the limit is truncated, and the exit code is then ``None``.

    systemd-run ends with the command's exit code, and prints only complaints of its own.
    """
    if result.error:
        return dataclasses.replace(result, error=f"needs systemd-run, which {result.error}")
    stdout = _read_up_to_output_limit(files.stdout)
    stderr = _read_up_to_output_limit(files.stderr) + result.stderr
    if result.code in _EXITS_WITHOUT_OUTPUT and not (stdout or stderr):
        stderr = f"systemd cannot open the files in {COMMANDS_DIRECTORY}"
    truncated = files.is_output_too_long()
    code = None if truncated else result.code
    return dataclasses.replace(result, code=code, stdout=stdout, stderr=stderr, truncated=truncated)


def _read_up_to_output_limit(path: Path) -> str:
    with path.open("rb") as file:
        return file.read(OUTPUT_LIMIT_BYTES).decode("utf-8", "replace")
