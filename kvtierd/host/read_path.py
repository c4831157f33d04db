"""A program that inspects one path, so that a mount that hangs blocks only this process.

Its arguments are a root directory or "", the path, how many bytes to read at most, and optionally the uid, gid and groups
to read as. It prints a line with the error number (0 for none), the time of the last change in nanoseconds, 1 for a
regular file and the real path in hexadecimal, and then the file's content.
"""

import os
import stat
import sys


def read(path: str, max_bytes: int, own_descriptors: int) -> tuple[os.stat_result, bytes]:
    """Returns the path's status and, of a regular file, up to ``max_bytes``.

    ``own_descriptors`` is the open /proc/self/fd.
    """
    descriptor = os.open(path, os.O_PATH)  # opens no pipe and no device
    status = os.fstat(descriptor)
    if not max_bytes or not stat.S_ISREG(status.st_mode):
        return status, b""
    with os.fdopen(os.open(str(descriptor), os.O_RDONLY, dir_fd=own_descriptors), "rb") as file:
        return status, file.read(max_bytes)


def main() -> None:
    """Takes the root directory and user that the arguments name, and prints the path's status line and content."""
    root, path, max_bytes, *ids = sys.argv[1:]
    own_descriptors = os.open("/proc/self/fd", os.O_PATH)  # another root has another /proc
    if root:
        try:
            os.chroot(root)  # so that a link in a container does not lead to a file of the host
            os.chdir("/")
        except PermissionError:
            path = root + path
    if path.startswith("/"):
        os.chdir("/")  # or a user's link to /proc/self/cwd would lead into the caller's directory
    if ids:
        uid, gid, *groups = map(int, ids)
        os.setgroups(groups)
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)  # last, because it gives up the right to change groups
    try:
        status, content = read(path, int(max_bytes), own_descriptors)
    except OSError as error:
        print(error.errno, 0, 0, "")
    else:
        real_path = os.fsencode(os.path.realpath(path)).hex().encode()
        is_file = stat.S_ISREG(status.st_mode)
        sys.stdout.buffer.write(b"0 %d %d %s\n%s" % (status.st_mtime_ns, is_file, real_path, content))


if __name__ == "__main__":
    main()
