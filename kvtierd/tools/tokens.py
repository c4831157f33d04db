"""Loads a model's tokenizer from local files."""

from collections.abc import Callable
from pathlib import Path

from kvtierd.errors import WorkloadError
from kvtierd.tools.optional_imports import import_optional

Encode = Callable[[str], list[int]]
"""Text to token ids, without special tokens."""


def load_tokenizer(path: Path) -> Encode:
    """Loads the tokenizer of a model directory or a ``tokenizer.json``, and returns its encoding function.

    Raises:
        WorkloadError: ``workload.tokenizer``, ``workload.missing-package``.
    """
    tokenizers = import_optional("tokenizers", "count tokens")
    file = path / "tokenizer.json" if path.is_dir() else path
    try:
        tokenizer = tokenizers.Tokenizer.from_file(file).compile()
    except (OSError, ValueError) as error:
        raise WorkloadError(
            f"cannot load the tokenizer {file}",
            why=str(error),
            hint="name the model's directory, or its tokenizer.json; an older model without that file has to be"
            " saved once with transformers' fast tokenizer",
            code="workload.tokenizer",
        ) from None

    def encode(text: str) -> list[int]:
        valid = text.encode("utf-8", "replace").decode()  # the library refuses half a surrogate pair
        # Some files carry the padding and truncation of their training.
        ids: list[int] = tokenizer.encode(valid, add_special_tokens=False, padding=None, truncation=None).ids
        return ids

    return encode
