"""Reads a model's ``model.safetensors``, in float32."""

from __future__ import annotations

import json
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
