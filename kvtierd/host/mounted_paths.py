"""Reads paths that may be on a network mount, such as models and the sources of containers' mounts.

A thread that waits for a mount cannot be cancelled and keeps the daemon from ending, so a child process reads them.
"""

import errno
import os
import sys
from collections.abc import Sequence
from typing import NamedTuple

from kvtierd.base.accounts import file_owner
from kvtierd.base.system_calls import system_call
from kvtierd.errors import HostError
from kvtierd.host import read_path
from kvtierd.host.view import SystemRunner

LOOK_SECONDS = 5.0
MAX_TEXT_BYTES = 1_000_000  # below the runner's limit for output


class PathAnswer(NamedTuple):
    """The status and text of a path. ``error_number`` is 0 if the path could be read."""

    error_number: int
    modified_ns: int
    text: str
    real_path: str  # without links
    is_file: bool = False

    @property
    def is_missing(self) -> bool:
        return self.error_number in {errno.ENOENT, errno.ENOTDIR}


def reader_ids(user: str | None) -> list[int]:
    """Returns the uid, gid and groups that a child takes to read as ``user``; empty if it keeps the caller's."""
    account = file_owner(user)
    return account.ids if account else []


@system_call
async def inspect_path(
    path: str,
    *,
    with_text: bool = False,
    user: str | None = None,
    seconds: float | None = None,
    ids: Sequence[int] = (),
    root: str = "",
) -> PathAnswer:
    """Returns a path's status or error number, and with ``with_text`` its text, as a child process reads them.

    The text is cut at ``MAX_TEXT_BYTES``, and is "" for anything but a regular file.

    Raises ``HostError`` if the path does not answer within ``seconds``, by default ``LOOK_SECONDS``.

    ``ids`` are a uid, gid and groups in place of those of ``user``. ``root`` is the directory that stands for ``/``.
    """
    seconds = seconds or LOOK_SECONDS
    numbers = [MAX_TEXT_BYTES if with_text else 0, *(ids or reader_ids(user))]
    command = [sys.executable, "-I", "-S", read_path.__file__, root, path, *map(str, numbers)]
    result = await SystemRunner().run(command, timeout_seconds=seconds)
    if not result.ok:
        why = f"no answer within {seconds:g} s; check its mount" if result.timed_out else result.describe()
        raise HostError(f"{path} cannot be read: {why}", code="host.path-silent")
    first_line, _, text = result.stdout.partition("\n")
    error_number, modified_ns, is_file, real_path = first_line.split(" ")
    return PathAnswer(
        int(error_number), int(modified_ns), text, os.fsdecode(bytes.fromhex(real_path)), is_file == "1"
    )
