"""A program that hashes every byte of a model's files.

It reads one JSON list from stdin: a ``[path, stamp]`` for each file, and ``[uid, gid, *groups]`` of the user to read as
(empty for the current one). For each piece of a file it prints a JSON line: the file's index, how many of its bytes are
done, and after its last piece its hash. It fails if a file does not have its stamp, unless that is "".

A file's hash is the SHA-256 of its pieces' SHA-256, so that all cores can work on one file. Hashes go into the keys of KV
blocks, and hosts compare them. Another size of pieces needs a new version of identities.
"""

import contextlib
import hashlib
import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor

PIECE_BYTES = 64 * 1024**2
READ_BYTES = 1024**2
THREADS = 16  # hashlib releases the GIL; parallel reads also hide the latency of a network file system
NICENESS = 10  # engines that serve come first


def hash_piece(path: str, stamp: str, offset: int) -> bytes:
    """Returns the SHA-256 of the piece that begins at ``offset``. Raises ``OSError`` if the file has another stamp."""
    digest = hashlib.sha256()
    buffer = memoryview(bytearray(READ_BYTES))
    # Without O_NONBLOCK a pipe would never open.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as file:
        file.seek(offset)
        left_bytes = PIECE_BYTES
        while left_bytes and (read_bytes := file.readinto(buffer[:left_bytes])):
            digest.update(buffer[:read_bytes])
            left_bytes -= read_bytes
        status = os.fstat(file.fileno())  # after the reads, so that a write among them shows
    # The form is that of ``weight_samples``, which this program cannot import.
    if stamp and stamp != f"{status.st_dev}:{status.st_ino}:{status.st_size}:{status.st_ctime_ns}":
        raise OSError(f"{path} has changed")
    return digest.digest()


def print_hashes(files: list[tuple[str, str]], readers: ThreadPoolExecutor) -> None:
    """Hashes the pieces of all files in parallel, and prints the progress in their order."""
    sizes = [os.stat(path).st_size for path, _ in files]  # noqa: PTH116
    pieces_by_file = [
        [readers.submit(hash_piece, path, stamp, offset) for offset in range(0, size_bytes or 1, PIECE_BYTES)]
        for (path, stamp), size_bytes in zip(files, sizes, strict=True)
    ]
    for index, pieces in enumerate(pieces_by_file):
        digest = hashlib.sha256()
        for number, piece in enumerate(pieces, start=1):
            digest.update(piece.result())
            done_bytes = min(number * PIECE_BYTES, sizes[index])
            file_hash = digest.hexdigest() if number == len(pieces) else ""
            print(json.dumps([index, done_bytes, file_hash]), flush=True)


def main() -> None:
    """Reads the request from stdin, becomes its user, and prints the files' hashes."""
    files, ids = json.load(sys.stdin)
    with contextlib.suppress(PermissionError):  # a sandbox may refuse it
        os.nice(NICENESS)
    # The user changes only after the imports, so that the engine's user needs no access to kvtierd's code.
    if ids:
        uid, gid, *groups = ids
        os.setgroups(groups)
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)  # last, because it gives up the right to change groups
    readers = ThreadPoolExecutor(THREADS)
    try:
        print_hashes(files, readers)
    finally:
        readers.shutdown(cancel_futures=True)  # after an error, the other pieces are of no use


if __name__ == "__main__":
    main()
