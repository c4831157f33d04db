"""A program that fingerprints a model's files from samples. It prints path, name, stamp and fingerprint of each."""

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
MAX_HEADER_BYTES = 100_000_000  # the limit of the safetensors format
LARGE_BYTES = 64 * 1024**2  # such a file may hold weights, whatever its name
SETTLED_SECONDS = 2.0  # a younger file can change again without getting another ctime
# Tokenizers, chat templates and sampling defaults change which tokens there are, not the KV of given tokens.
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
    data_at = 8 + int.from_bytes(os.pread(file, 8, 0), "little")
    header = os.pread(file, data_at, 0) if data_at <= min(size_bytes, MAX_HEADER_BYTES) else b""
    try:
        offsets = [t["data_offsets"] for name, t in json.loads(header[8:]).items() if name != "__metadata__"]
        spans = sorted((data_at + begin, end - begin) for begin, end in offsets)
        samples = 3
    except (ValueError, LookupError, TypeError, AttributeError):
        spans = [(0, size_bytes)]
        samples = 1024
    digest = hashlib.sha256(b"%d " % size_bytes + header)
    for begin, length in spans:
        last = max(0, length - SAMPLE_BYTES)
        steps = min(samples - 1, last // SAMPLE_BYTES + 1)  # a short span is read whole
        for step in range(steps + 1):
            digest.update(os.pread(file, min(length, SAMPLE_BYTES), begin + last * step // steps))
    return digest.hexdigest()[:32]


def read(path: Path, known: dict[str, str]) -> tuple[str, str]:
    """The stamp and the fingerprint of a file. The stamp changes with the file, and is "" if that is not certain."""
    # Opening makes NFS ask its server for the attributes. Without O_NONBLOCK a pipe would never open.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        status = os.fstat(file.fileno())
        stamp = f"{status.st_dev}:{status.st_ino}:{status.st_size}:{status.st_ctime_ns}"
        settled = abs(time.time() - status.st_ctime) >= SETTLED_SECONDS
        return stamp if settled else "", known.get(stamp) or fingerprint(file.fileno(), status.st_size)


if __name__ == "__main__":
    paths, known, ids = json.load(sys.stdin)
    if ids:  # only now, so that the engine's user needs no access to kvtierd's code
        os.setgroups(ids[2:])
        os.setresgid(ids[1], ids[1], ids[1])
        os.setresuid(ids[0], ids[0], ids[0])
    with ThreadPoolExecutor(16) as readers:  # a network file system is slow for each read, not for all
        for path in paths:
            files = model_files(Path(path))
            for file, found in zip(files, readers.map(lambda f: read(f, known), files), strict=True):
                print(json.dumps([path, str(file.relative_to(path)), *found]), flush=True)
