"""Writes a file into a user's directory from a child process that runs as that user.

The user can replace any path there with a symlink at any time, so root must not write itself. The child imports its
code before it drops privileges, so the user needs no read access to it.
"""

import os
import subprocess
import sys
from pathlib import Path

import kvtierd
from kvtierd.base.accounts import Account
from kvtierd.base.files import write_atomic
from kvtierd.errors import KvtierError, StateError

_IMPORT_ROOT = str(Path(kvtierd.__file__).parent.parent)
_BOOT = "import sys; sys.path.append(sys.argv[1]); from kvtierd.node.write_as import main; main()"
TIMEOUT_SECONDS = 20.0


def write_as(account: Account, path: str, data: bytes, *, mode: int) -> None:
    """Writes the file atomically from a child process that runs as ``account``. Only root can call this.

    Raises:
        StateError: The user cannot write there, or the child was killed or took too long.
    """
    who = (*account.owner, *account.popen_arguments["extra_groups"])
    command = [sys.executable, "-I", "-S", "-c", _BOOT, _IMPORT_ROOT, path, str(mode), *map(str, who)]
    try:
        done = subprocess.run(command, input=data, capture_output=True, timeout=TIMEOUT_SECONDS, check=False)
        why = _describe_failure(done) if done.returncode else ""
    except (OSError, subprocess.TimeoutExpired) as error:
        why = str(error)
    if why:
        raise StateError(
            f"{path} cannot be written as {account.name}",
            why=why.splitlines()[-1],
            hint="check owner and mode of its directories, and that the host has free memory",
            code="state.not-writable",
        )


def _describe_failure(done: subprocess.CompletedProcess[bytes]) -> str:
    """Returns why the child has failed. The text is never empty, even if the child wrote nothing."""
    if done.returncode < 0:
        return f"the writing process was killed by signal {-done.returncode}"
    error_output = done.stderr.decode(errors="replace").strip()
    return error_output or f"the writing process exited with {done.returncode}"


def main() -> None:
    """Drops privileges and writes stdin to the file. Arguments: import root, path, mode, uid, gid and groups."""
    path = sys.argv[2]
    mode, uid, gid, *groups = map(int, sys.argv[3:])
    data = sys.stdin.buffer.read()
    os.setgroups(groups)
    os.setresgid(gid, gid, gid)
    os.setresuid(uid, uid, uid)
    try:
        write_atomic(path, data, mode=mode)
    except KvtierError as error:
        sys.exit(error.why or error.message)
