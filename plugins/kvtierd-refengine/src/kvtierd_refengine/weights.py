"""Reads and writes a model's ``model.safetensors``, in float32."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from kvtierd_refengine.model import FloatArray

FILE = "model.safetensors"


def read_tensors(directory: Path) -> dict[str, FloatArray]:
    """Returns the file's float32 tensors by name; none if the file is missing, since a model may be just a name."""
    if not (directory / FILE).exists():
        return {}
    data = (directory / FILE).read_bytes()
    data_at = 8 + int.from_bytes(data[:8], "little")
    tensors = {}
    for name, entry in json.loads(data[8:data_at]).items():
        if entry.get("dtype") == "F32":
            begin, end = entry["data_offsets"]
            tensors[name] = np.frombuffer(data[data_at + begin : data_at + end], "<f4").reshape(
                entry["shape"]
            )
    return tensors


def write_tensors(directory: Path, tensors: Mapping[str, FloatArray]) -> None:
    """Writes the float32 tensors to ``model.safetensors``, replacing that file and creating its directory if needed."""
    header = {}
    data = b""
    for name, tensor in tensors.items():
        offsets = [len(data), len(data) + tensor.nbytes]
        header[name] = {"dtype": "F32", "shape": tensor.shape, "data_offsets": offsets}
        data += tensor.tobytes()
    text = json.dumps(header).encode()
    directory.mkdir(parents=True, exist_ok=True)
    (directory / FILE).write_bytes(len(text).to_bytes(8, "little") + text + data)
