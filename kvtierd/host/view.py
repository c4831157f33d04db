"""Access to a host: files under a configurable root, commands through a replaceable runner.

With the default root and runner a ``HostView`` is this host. With a fixture tree and recorded commands it is
any host, so that every reader in this package can be tested for hardware that is not at hand.
"""

import asyncio
import contextlib
import dataclasses
import errno
import os
import platform
import signal
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

from kvtierd.base.accounts import account_for_program
from kvtierd.base.openat import opener
from kvtierd.base.tasks import wait_for_event
from kvtierd.errors import HostError
from kvtierd.plan.inventory import CommandFault

READ_LIMIT_BYTES = 1024 * 1024
OUTPUT_LIMIT_BYTES = 1024 * 1024
# A process in uninterruptible sleep (a broken driver does that) cannot be killed; it is left behind after this.
_REAP_SECONDS = 1.0
_MAX_SYMLINKS = 40
_OWN_ROOT = Path("/")
_INHERITED_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "LANG", "LC_ALL")


@dataclasses.dataclass(frozen=True, slots=True)
class CommandResult:
    """The outcome of a command. ``code`` is ``None`` when it never ended by itself or never started.

    ``error`` says why it could not be started. Output is text with undecodable bytes replaced.
    """

    argv: tuple[str, ...]
    code: int | None = None
    stdout: str = ""
    stderr: str = ""
    timed_out: bool = False
    truncated: bool = False
    error: str = ""
    seconds: float = 0.0
    missing: bool = False

    @classmethod
    def not_installed(cls, argv: tuple[str, ...]) -> CommandResult:
        """Returns the result for a program that does not exist."""
        return cls(argv, error="is not installed, or not on PATH", missing=True)

    @property
    def fault(self) -> CommandFault | None:
        """The kind of failure: "missing", "timeout" or "failed"; ``None`` after a success."""
        if self.ok:
            return None
        if self.missing:
            return "missing"
        return "timeout" if self.timed_out else "failed"

    @property
    def ok(self) -> bool:
        """Whether the command ended with 0 and all of its output was kept."""
        return self.code == 0 and not self.truncated

    def describe(self) -> str:
        """Returns one line with the command's first three words and why it failed; "" after a success."""
        return "" if self.ok else f"{' '.join(self.argv[:3])}: {self.describe_failure()}"

    def describe_failure(self) -> str:
        """Returns why the command failed, in one line; "" after a success."""
        if self.ok:
            return ""
        if self.error:
            return self.error
        if self.timed_out:
            return f"no answer within {self.seconds:.1f} s, killed"
        if self.truncated:
            return f"more output than {OUTPUT_LIMIT_BYTES} bytes, killed"
        output = (self.stderr.strip() or self.stdout.strip()).splitlines()
        how = f"signal {-self.code}" if self.code is not None and self.code < 0 else f"exit {self.code}"
        return f"{how}: {output[-1].strip()[:200]}" if output else how


class CommandRunner(Protocol):
    """Runs an argument list. Never raises for what the command does, always ends within its time limit."""

    async def run(
        self,
        argv: Sequence[str],
        *,
        timeout_seconds: float,
        env: Mapping[str, str] | None = None,
        user: str | None = None,
    ) -> CommandResult:
        """Runs ``argv`` without a shell; ``env`` is the whole environment, ``None`` inherits.

        ``user`` owns the unit that the program belongs to: where we are root it is run as that user
        (``kvtierd.base.accounts.account_for_program``).
        """
        ...


class SystemRunner:
    """The real runner: a child in its own session, killed with everything it started when time is up."""

    async def run(
        self,
        argv: Sequence[str],
        *,
        timeout_seconds: float,
        env: Mapping[str, str] | None = None,
        user: str | None = None,
    ) -> CommandResult:
        """Runs the command as ``CommandRunner.run`` describes, and then kills what is left of its process group.

        It takes at most ``timeout_seconds`` plus one second for the kill.
        """
        started = time.monotonic()
        words = tuple(argv)
        who = ""
        try:
            account = await asyncio.to_thread(account_for_program, words[0], user)
            if account is not None:
                who = f" as {account.name}"
                # Do not leak root's environment to that user.
                env = (
                    {n: v for n, v in os.environ.items() if n in _INHERITED_VARIABLES} if env is None else env
                )
            transport, collector = await asyncio.get_running_loop().subprocess_exec(
                _OutputCollector,
                *words,
                stdin=asyncio.subprocess.DEVNULL,
                env=None if env is None else dict(env),
                cwd="/",
                start_new_session=True,
                **(account.popen_arguments if account else {}),
            )
        except FileNotFoundError:
            return CommandResult.not_installed(words)
        except HostError as exc:
            return CommandResult(words, error=f"cannot be run: {exc.message}")
        except OSError as exc:
            needs = "; that takes CAP_SETUID and CAP_SETGID" if who and exc.errno == errno.EPERM else ""
            return CommandResult(words, error=f"cannot be run{who}: {exc.strerror}{needs}")
        except ValueError as exc:
            return CommandResult(words, error=f"cannot be run: {exc}")
        # From here on this call owns the child. The finally block kills it after success, timeout and cancellation alike.
        # start_new_session has made its pid the id of its process group.
        try:
            timed_out = not await wait_for_event(collector.finished, timeout_seconds)
        finally:
            # The whole session, including orphans of a leader that has exited.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(transport.get_pid(), signal.SIGKILL)
            await wait_for_event(collector.exited, _REAP_SECONDS)
            transport.close()
        return CommandResult(
            words,
            code=None if timed_out or collector.full else transport.get_returncode(),
            stdout=collector.text(1),
            stderr=collector.text(2),
            timed_out=timed_out,
            truncated=collector.full,
            seconds=time.monotonic() - started,
        )


class _OutputCollector(asyncio.SubprocessProtocol):
    """Keeps the first ``OUTPUT_LIMIT_BYTES`` of each stream.

    ``finished`` is set when the process has ended and its output is complete, or when it exceeds the limit (``full``).
    """

    def __init__(self) -> None:
        # By file descriptor: 1 is stdout and 2 is stderr.
        self._data = {1: bytearray(), 2: bytearray()}
        self.full = False
        self.exited = asyncio.Event()
        self.finished = asyncio.Event()

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        buffer = self._data[fd]
        free_bytes = OUTPUT_LIMIT_BYTES - len(buffer)
        buffer += data[:free_bytes]
        if len(data) > free_bytes:
            self.full = True
            self.finished.set()

    def process_exited(self) -> None:
        self.exited.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.finished.set()

    def text(self, fd: int) -> str:
        return self._data[fd].decode("utf-8", "replace")


class HostView:
    """Reads files and runs commands on a live or recorded host.

    Args:
        root: Where its ``/`` is. Symbolic links below it are followed as if it were ``/``.
        runner: How commands are run there.
        machine: Its architecture as ``uname -m`` says it; by default what its kernel says, else this machine's.
    """

    def __init__(
        self, root: Path = Path("/"), runner: CommandRunner | None = None, *, machine: str | None = None
    ) -> None:
        self.root = root
        self.runner: CommandRunner = runner if runner is not None else SystemRunner()
        self._machine = machine

    @property
    def live(self) -> bool:
        """Whether this is the running host itself, so that system calls answer for it too."""
        return self.root == _OWN_ROOT

    @property
    def machine(self) -> str:
        """The architecture, such as ``aarch64`` or ``x86_64``. ``uname -i`` is not asked: it often says ``unknown``."""
        if self._machine:
            return self._machine
        # The kernel has this file since 6.1.
        return self.text("/proc/sys/kernel/arch") or platform.machine()

    def path(self, name: str) -> Path:
        """Returns the local path of an absolute name on the host; below another root, with links resolved inside it.

        Raises:
            OSError: too many symbolic links.
        """
        if self.live:
            return Path(name)
        # A stack of the parts still to resolve, with the next one at its end. done has those resolved so far.
        pending = [part for part in name.split("/") if part not in ("", ".")][::-1]
        done: list[str] = []
        links = 0
        while pending:
            part = pending.pop()
            if part == "..":
                done = done[:-1]
                continue
            here = self.root.joinpath(*done, part)
            if not here.is_symlink():
                done.append(part)
                continue
            links += 1
            if links > _MAX_SYMLINKS:
                raise OSError(f"{name}: too many symbolic links")
            target = str(here.readlink())
            if target.startswith("/"):
                done = []
            pending.extend([piece for piece in target.split("/") if piece not in ("", ".")][::-1])
        return self.root.joinpath(*done)

    def read(self, name: str) -> str:
        """Returns a file's text, at most ``READ_LIMIT_BYTES``, with undecodable bytes replaced.

        Raises:
            OSError: it cannot be read.
        """
        # In the kernel's own file systems no user can put a link.
        safe_opener = opener if self.live and not name.startswith(("/proc/", "/sys/")) else None
        with open(self.path(name), "rb", opener=safe_opener) as file:
            return file.read(READ_LIMIT_BYTES).decode("utf-8", "replace")

    def text(self, name: str) -> str | None:
        """Returns a file's text without surrounding blanks; ``None`` when it cannot be read."""
        try:
            return self.read(name).strip()
        except OSError:
            return None

    def integer(self, name: str) -> int | None:
        """Returns a file's content as an integer; ``None`` when it cannot be read or parsed."""
        text = self.text(name)
        try:
            return None if text is None else int(text)
        except ValueError:
            return None

    def names(self, directory: str) -> list[str]:
        """Returns the sorted names in a directory; empty when the directory is missing or may not be read."""
        try:
            return sorted(entry.name for entry in self.path(directory).iterdir())
        except OSError:
            return []

    def exists(self, name: str) -> bool:
        """Returns whether the path exists and this process may see it."""
        try:
            return self.path(name).exists()
        except OSError:
            return False
