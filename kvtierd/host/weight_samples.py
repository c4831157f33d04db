"""A program that fingerprints a model's files from samples.

It reads one JSON list from stdin: the models' paths, earlier fingerprints by stamp, and ``[uid, gid, *groups]`` of the
user to read as (empty for the current one). For each file it prints a JSON line: path, name, stamp and fingerprint.

Fingerprints go into the keys of KV blocks. If the sampling changes, engines no longer find the blocks stored before.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SAMPLE_BYTES = 4096
LENGTH_BYTES = 8  # a safetensors file has the length of its JSON header, then the header, then the tensors
MAX_HEADER_BYTES = 100_000_000  # the limit of the safetensors format
LARGE_BYTES = 64 * 1024**2  # such a file may hold weights, whatever its name
SETTLED_SECONDS = 2.0  # a younger file can change again without getting another ctime
# Tokenizers, chat templates and sampling defaults change which tokens there are, not the KV of given tokens.
# So config.json and adapter_config.json match, and tokenizer_config.json and generation_config.json do not.
_MODEL_FILE = re.compile(
    r".*\.(safetensors|bin|pth?|gguf|py|index\.json)|(?!generation|tokenizer).*config\.json|(quant|params).*\.json"
)


def model_files(path: Path) -> list[Path]:
    """The files that decide what a model computes; none if the path does not exist."""
    if not path.is_dir():
        return [path] if path.is_file() else []
    files = [f for f in (*path.iterdir(), *path.glob("[!.]*/*.safetensors")) if not f.name.startswith(".")]
    return [
        f for f in files if _MODEL_FILE.fullmatch(f.name) or (f.is_file() and f.stat().st_size >= LARGE_BYTES)
    ]


def fingerprint(file: int, size_bytes: int) -> str:
    """A hash of the start, middle and end of every tensor of a safetensors file, or of 1,024 places in another."""
    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)  # read-ahead would fetch much of the file
    data_at = LENGTH_BYTES + int.from_bytes(os.pread(file, LENGTH_BYTES, 0), "little")
    header_fits = data_at <= min(size_bytes, MAX_HEADER_BYTES)
    header = os.pread(file, data_at, 0) if header_fits else b""
    try:
        tensors = json.loads(header[LENGTH_BYTES:])
        offsets = [tensor["data_offsets"] for name, tensor in tensors.items() if name != "__metadata__"]
        spans = sorted((data_at + begin, end - begin) for begin, end in offsets)
        samples = 3
    except (ValueError, LookupError, TypeError, AttributeError):  # it is not a safetensors file
        spans = [(0, size_bytes)]
        samples = 1024
    digest = hashlib.sha256(b"%d " % size_bytes + header)
    for begin, length in spans:
        last_offset = max(0, length - SAMPLE_BYTES)
        steps = min(samples - 1, last_offset // SAMPLE_BYTES + 1)  # a short span is read whole
        for step in range(steps + 1):
            position = begin + last_offset * step // steps
            digest.update(os.pread(file, min(length, SAMPLE_BYTES), position))
    return digest.hexdigest()[:32]


def read(path: Path, fingerprints_by_stamp: dict[str, str]) -> tuple[str, str]:
    """The stamp and the fingerprint of a file. The stamp changes with the file, and is "" if that is not certain."""
    # Opening makes NFS ask its server for the attributes. Without O_NONBLOCK a pipe would never open.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        status = os.fstat(file.fileno())
        stamp = f"{status.st_dev}:{status.st_ino}:{status.st_size}:{status.st_ctime_ns}"
        settled = abs(time.time() - status.st_ctime) >= SETTLED_SECONDS
        digest = fingerprints_by_stamp.get(stamp) or fingerprint(file.fileno(), status.st_size)
    if not settled:
        return "", digest
    return stamp, digest


def main() -> None:
    paths, fingerprints_by_stamp, ids = json.load(sys.stdin)
    # The user changes only after the imports, so that the engine's user needs no access to kvtierd's code.
    if ids:
        uid, gid, *groups = ids
        os.setgroups(groups)
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)  # last, because it gives up the right to change groups
    with ThreadPoolExecutor(16) as readers:  # parallel reads hide the latency of a network file system
        for path in paths:
            files = model_files(Path(path))
            results = readers.map(lambda file: read(file, fingerprints_by_stamp), files)
            for file, (stamp, digest) in zip(files, results, strict=True):
                print(json.dumps([path, str(file.relative_to(path)), stamp, digest]), flush=True)


if __name__ == "__main__":
    main()
