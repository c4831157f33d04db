"""How long the identity of large models takes: the samples that every start waits for, and the hash of all bytes.

The 200 sampled shards are sparse files in which only the sampled pages have data, so they take about 2 GB of disk. The
hashed ones are full, and take 4 GiB.
"""

import asyncio
import functools
import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.report import Row, report_and_exit
from kvtierd.host.weight_hashes import READ_BYTES, THREADS
from kvtierd.host.weight_samples import SAMPLE_BYTES, SETTLED_SECONDS
from kvtierd.node.stores.identities import READ_SECONDS, IdentityStore
from kvtierd.plan.model import KeyPlan

SHARDS = 200
SHARD_BYTES = 3_500_000_000
TENSORS_IN_A_SHARD = {"dense": 6, "mixture of experts": 450}
FULL_SHARDS = 8
FULL_SHARD_BYTES = 512 * 1024**2
REPEATS = 3


def write_shard(path: Path, tensors: int) -> None:
    """Leaves the file on disk and out of the page cache."""
    size = SHARD_BYTES // tensors
    header = json.dumps(
        {f"t{i}": {"data_offsets": [i * size, (i + 1) * size]} for i in range(tensors)}
    ).encode()
    with path.open("wb", buffering=0) as file:
        data_at = file.write(len(header).to_bytes(8, "little") + header)
        for tensor in range(tensors):
            for within in (0, (size - SAMPLE_BYTES) // 2, size - SAMPLE_BYTES):
                os.pwrite(file.fileno(), os.urandom(SAMPLE_BYTES), data_at + tensor * size + within)
    evict(path)


def evict(path: Path) -> None:
    """Takes the file out of the page cache."""
    with path.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure_samples() -> list[Row]:
    found = []
    for kind, tensors in TENSORS_IN_A_SHARD.items():
        with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:  # /tmp may be memory
            for shard in range(SHARDS):
                write_shard(Path(directory, f"model-{shard:05}.safetensors"), tensors)
            time.sleep(SETTLED_SECONDS)
            identities = IdentityStore(Path(directory), print)
            for when, limit_seconds in (("first start", READ_SECONDS), ("later starts", 1.0)):
                began = time.monotonic()
                identity = asyncio.run(identities.sample(KeyPlan(weights=(directory,)), None))
                seconds = time.monotonic() - began
                what = f"samples of {SHARDS} shards, {SHARDS * tensors:,} tensors ({kind}), {when}"
                holds = bool(identity.weights) and seconds <= limit_seconds
                found.append(Row(what, f"{seconds:.2f} s", f"<= {limit_seconds:g} s", holds))
    return found


def read_plainly(shards: list[Path]) -> None:
    """Reads the files side by side, as the hash does, and does nothing with them."""

    def read_shard(path: Path) -> None:
        buffer = bytearray(READ_BYTES)
        with path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass

    with ThreadPoolExecutor(THREADS) as readers:
        list(readers.map(read_shard, shards))


def time_from_disk(work: Callable[[], object], shards: list[Path]) -> float:
    """Returns the seconds that the work takes with none of the files in the page cache."""
    for shard in shards:
        evict(shard)
    began = time.monotonic()
    work()
    return time.monotonic() - began


def measure_hash() -> list[Row]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        shards = [Path(directory, f"model-{shard}.bin") for shard in range(FULL_SHARDS)]
        for shard in shards:
            shard.write_bytes(os.urandom(FULL_SHARD_BYTES))
        time.sleep(SETTLED_SECONDS)

        def hash_whole(identities: IdentityStore) -> None:
            asyncio.run(identities.hasher.add_hashes(files, None))

        identities = IdentityStore(Path(directory), print)
        files = asyncio.run(identities.sample(KeyPlan(weights=(directory,)), None)).sources.files
        read_seconds, hash_seconds = [], []
        for _ in range(REPEATS):
            identities = IdentityStore(Path(directory), print)  # it has no hashes, since none were saved
            read_seconds.append(time_from_disk(functools.partial(read_plainly, shards), shards))
            hash_seconds.append(time_from_disk(functools.partial(hash_whole, identities), shards))
        again_seconds = time_from_disk(functools.partial(hash_whole, identities), shards)

    total_gb = FULL_SHARDS * FULL_SHARD_BYTES / 1e9
    read_speed = total_gb / statistics.median(read_seconds)
    hash_speed = total_gb / statistics.median(hash_seconds)
    return [
        Row(f"plain read of {total_gb:.1f} GB from the disk", f"{read_speed:.2f} GB/s"),
        Row(f"hash of all their bytes, on {len(os.sched_getaffinity(0))} cores", f"{hash_speed:.2f} GB/s"),
        Row("speed of the hash, as a share of the plain read's", f"{hash_speed / read_speed:.2f}"),
        Row("the hash at later starts", f"{again_seconds:.3f} s", "<= 0.1 s", again_seconds <= 0.1),
    ]


if __name__ == "__main__":
    report_and_exit([*measure_samples(), *measure_hash()])
