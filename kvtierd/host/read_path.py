"""A program that looks at one path, so that a mount that hangs holds up only this process.

Its arguments are the path, how many bytes to read at most, and optionally the uid, gid and groups to read as. It prints
a line with the error number (0 for none), the time of the last change in nanoseconds and the real path in hexadecimal,
and then the file's content.
"""

from __future__ import annotations

import os
import stat
import sys
from pathlib import Path


def read(path: str, max_bytes: int) -> tuple[int, bytes]:
    """The time of the last change, and the content if it is a regular file."""
    descriptor = os.open(path, os.O_PATH)  # opens no pipe and no device
    status = os.fstat(descriptor)
    if not max_bytes or not stat.S_ISREG(status.st_mode):
        return status.st_mtime_ns, b""
    with Path(f"/proc/self/fd/{descriptor}").open("rb") as file:
        return status.st_mtime_ns, file.read(max_bytes)


def main() -> None:
    path, max_bytes, *ids = sys.argv[1:]
    if ids:
        uid, gid, *groups = map(int, ids)
        os.setgroups(groups)
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)  # last, because it gives up the right to change groups
    try:
        modified_ns, content = read(path, int(max_bytes))
    except OSError as error:
        print(error.errno, 0, "")
    else:
        real_path = os.fsencode(os.path.realpath(path)).hex().encode()
        sys.stdout.buffer.write(b"0 %d %s\n%s" % (modified_ns, real_path, content))


if __name__ == "__main__":
    main()
