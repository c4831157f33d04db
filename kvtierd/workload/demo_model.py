"""Turns the name of the demo's model into a directory, as ``plan`` advises operators to."""

import subprocess
from pathlib import Path
from typing import Final

from kvtierd.errors import KvtierError

DOWNLOAD_SECONDS: Final = 1800
# For the engine's interpreter, which has the hub's client. Repositories often hold further formats of the weights.
_PROGRAM: Final = """
import sys, huggingface_hub
print(huggingface_hub.snapshot_download(sys.argv[1], ignore_patterns=["*/*", "*.onnx", "*.gguf", "*.h5", "*.msgpack"]))
"""


def fetch_model(python: Path, model: str) -> Path:
    """Returns the model's directory. A name is downloaded into the hub's cache, unless it is there.

    Raises:
        KvtierError: ``demo.no-model``.
    """
    if Path(model).is_dir():
        return Path(model).absolute()
    command = [str(python.absolute()), "-I", "-c", _PROGRAM, model]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=DOWNLOAD_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        raise _no_model_error(model, f"the download took over {DOWNLOAD_SECONDS} s") from None
    except OSError as error:
        raise _no_model_error(model, f"{python}: {error.strerror}") from None
    if done.returncode or not done.stdout.strip():
        errors = [line for line in done.stderr.splitlines() if "Error: " in line]
        raise _no_model_error(model, errors[-1] if errors else f"{python} exited with {done.returncode}")
    return Path(done.stdout.splitlines()[-1])


def _no_model_error(model: str, why: str) -> KvtierError:
    return KvtierError(
        f"{model} is no directory, and cannot be downloaded from huggingface.co",
        why=why,
        hint="name a directory with --model, or a mirror in HF_ENDPOINT",
        code="demo.no-model",
    )
