"""Small model directories."""

from kvtierd_refengine.model import PRESETS, Model
from kvtierd_refengine.weights import write_tensors


def write_model(directory, *, tuned=False):
    """The fine-tune differs in one tensor, and has the same shapes and file size."""
    tensors = Model(PRESETS["tiny"], block_size=64, max_tokens=64).tensors()
    if tuned:
        tensors["layers.0.qkv"] = tensors["layers.0.qkv"][::-1]
    write_tensors(directory, tensors)
