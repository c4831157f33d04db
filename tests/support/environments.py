"""The cached environments of the real engines, and the generated models that they serve."""

import os
import shutil
import subprocess
from pathlib import Path

from kvtierd_vllm import tiny_model

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvtierd" / "engines"
VLLM_CPU = "vllm-cpu-0.32.0"
VLLM_ASCEND = "vllm-ascend-cpu-0.30"
VLLM_ASCEND_0_13 = "vllm-ascend-cpu-0.13"
# The newest vllm-ascend. make engine-versions puts a version of the package index in its place.
NEWEST_ASCEND = os.environ.get("KVTIERD_TEST_ASCEND", "0.35")
VLLM_ASCEND_0_35 = f"vllm-ascend-cpu-{NEWEST_ASCEND}"
SGLANG = "sglang-cpu-1.0.1"
VLLM_CACHE = CACHE / VLLM_CPU / "cache"  # shared, so that only the first start inspects the model class
# For env.ASCEND_STAND_INS: an engine then uses this checkout's stand-ins, not the copy in the shared cache.
STAND_INS = Path(__file__).parents[2] / "plugins" / "kvtierd-vllm" / "engine-env" / "stand_ins"


def environment(name: str) -> Path:
    """Its directory. A test fails without it: a skip would hide that nothing was tested."""
    directory = CACHE / name
    assert (directory / ".kvtierd-stamp").exists(), f"{directory} is not set up; make test-engines does that"
    return directory


def python_of(name: str) -> Path:
    return environment(name) / "bin" / "python"


def make_model(directory: Path, *, seed: int = 0) -> Path:
    """Puts the tiny model there. Models of different seeds differ in their weights only."""
    cached = CACHE / "models" / f"tiny-{seed}"
    command = [python_of(VLLM_CPU), "-P", tiny_model.__file__, cached, "--seed", str(seed)]
    subprocess.run(command, check=True, timeout=300, stdout=subprocess.DEVNULL)
    return Path(shutil.copytree(cached, directory, dirs_exist_ok=True))


def hub_model(name: str) -> Path:
    """Returns the directory of a model of huggingface.co. It is fetched once, so that no start waits for the network."""
    code = "import sys, huggingface_hub as hub; print(hub.snapshot_download(sys.argv[1], allow_patterns=sys.argv[2:]))"
    command = [python_of(VLLM_CPU), "-c", code, name, "*.json", "*.txt", "*.safetensors"]
    return Path(
        subprocess.run(command, check=True, timeout=900, stdout=subprocess.PIPE, text=True).stdout.strip()
    )
