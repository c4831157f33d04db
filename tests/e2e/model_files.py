"""Small model directories."""

import json

from kvtierd_refengine.model import PRESETS, Model
from kvtierd_refengine.weights import FILE


def write_model(directory, *, tuned=False):
    """The fine-tune differs in one tensor, and has the same shapes and file size."""
    tensors = Model(PRESETS["tiny"], block_size=64, max_tokens=64).tensors()
    if tuned:
        tensors["layers.0.qkv"] = tensors["layers.0.qkv"][::-1]
    write_tensors(directory, tensors)


def write_tensors(directory, tensors):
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
