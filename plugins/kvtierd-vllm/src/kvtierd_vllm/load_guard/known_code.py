"""The files of vLLM and vllm-ascend that the guard relies on, and the contents that it was written for."""

from __future__ import annotations

import hashlib
import importlib.util
from collections.abc import Mapping
from pathlib import Path
from typing import Final

KNOWN_RELEASES: Final = "vllm-ascend 0.13.0rc2 to 0.13.0 with vLLM 0.13.0"
KNOWN_CODE: Final[Mapping[str, tuple[str, ...]]] = {
    "vllm_ascend/distributed/kvpool/ascend_store_connector.py": ("104aee9bd847c007",),
    "vllm_ascend/distributed/kvpool/backend/memcache_backend.py": ("8b3c6c372920596f",),
    "vllm_ascend/distributed/kvpool/config_data.py": ("44eff85f86722c5a",),
    "vllm_ascend/distributed/kvpool/kv_transfer.py": ("941d2a52797c01e0",),
    "vllm_ascend/distributed/kvpool/pool_scheduler.py": ("1c1011a985f4664c", "109cf54c98a61c01"),
    "vllm_ascend/distributed/kvpool/pool_worker.py": ("a323ece9ef6a95aa",),
    "vllm_ascend/worker/model_runner_v1.py": ("7dacdf793e54ae21", "f34ecdcb0f88c9d3", "a6750e8cd2d6ecce"),
    "vllm/distributed/kv_transfer/kv_connector/utils.py": ("97ea7c759ea037e4",),
    "vllm/v1/core/sched/async_scheduler.py": ("30f6ab6d9dfba00c",),
    "vllm/v1/core/sched/scheduler.py": ("11c760f230d4e353",),
    "vllm/v1/outputs.py": ("9da37c1f2e6ed64b",),
    "vllm/v1/worker/kv_connector_model_runner_mixin.py": ("6cf3b07d807e7e64",),
}
"""File -> how its SHA-256 begins in the published wheels, the latest first."""


def unknown_files(fingerprints: Mapping[str, str]) -> list[str]:
    """The files that are missing or differ. ``fingerprints``: file -> its SHA-256."""
    return [file for file, known in KNOWN_CODE.items() if not fingerprints.get(file, "").startswith(known)]


def installed_fingerprints() -> dict[str, str]:
    """The SHA-256 of each of the files that this interpreter has."""
    fingerprints = {}
    for file in KNOWN_CODE:
        package, _, rest = file.partition("/")
        spec = importlib.util.find_spec(package)
        directories = spec.submodule_search_locations if spec else None
        for directory in directories or ():
            path = Path(directory, rest)
            if path.is_file():
                fingerprints[file] = hashlib.sha256(path.read_bytes()).hexdigest()
    return fingerprints
