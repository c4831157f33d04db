"""How long finding the identity of large models takes before a start, with nothing cached and with all cached.

The 200 shards are sparse files in which only the pages that are sampled have data, so they take about 2 GB of disk.
"""

from __future__ import annotations

import asyncio
import json
import os
import tempfile
import time
from pathlib import Path

from bench.report import Row, report_and_exit
from kvtierd.host.weight_samples import SAMPLE_BYTES, SETTLED_SECONDS
from kvtierd.node.stores.identities import READ_SECONDS, IdentityStore
from kvtierd.plan.model import KeyPlan

SHARDS = 200
SHARD_BYTES = 3_500_000_000
TENSORS_IN_A_SHARD = {"dense": 6, "mixture of experts": 450}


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
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def rows() -> list[Row]:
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
                what = f"identity of {SHARDS} shards, {SHARDS * tensors:,} tensors ({kind}), {when}"
                holds = bool(identity.weights) and seconds <= limit_seconds
                found.append(Row(what, f"{seconds:.2f} s", f"<= {limit_seconds:g} s", holds))
    return found


if __name__ == "__main__":
    report_and_exit(rows())
