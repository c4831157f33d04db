"""Reads a model's config.json and the quantisation files beside it."""

from __future__ import annotations

import contextlib
import dataclasses
from pathlib import Path
from typing import Any, Final

from kvtierd.base.text_files import read_json, reraise_file_errors
from kvtierd.errors import WorkloadError
from kvtierd.workload.sizing.figures import TokenFigure
from kvtierd.workload.sizing.from_config import Parallelism, figure_of_config

_MAX_CONFIG_BYTES: Final = 16 * 1024 * 1024
_MAX_QUANTISATION_BYTES: Final = 256 * 1024 * 1024  # a line for each tensor of each expert
_QUANTISATION_FILES: Final = ("quant_model_description*.json", "hf_quant_config.json")
_ERROR_CODES: Final = dict.fromkeys(("missing", "unreadable", "too-large"), "sizing.unreadable")


def read_config_figure(
    path: Path, *, spread: Parallelism, dtype: str | None, block_tokens: int | None = None
) -> TokenFigure:
    """Returns the bytes per token by a model's config.json and quantisation files. ``path`` may be the directory.

    The quantisation files are read only if ``dtype`` is ``None`` or "auto".

    Raises:
        WorkloadError: as ``figure_of_config``; ``sizing.unreadable``, ``sizing.config``.
    """
    file = path
    with contextlib.suppress(OSError):  # reading reports it
        file = path / "config.json" if path.is_dir() else path
    notes: list[str] = []
    config = _read_json_object(file, _MAX_CONFIG_BYTES, notes)
    beside = {}
    if (dtype or "auto").lower() == "auto":
        for pattern in _QUANTISATION_FILES:
            matches = sorted(file.parent.glob(pattern))
            if matches:
                beside[matches[0].name] = _read_json_object(matches[0], _MAX_QUANTISATION_BYTES, notes)
    figure = figure_of_config(
        config, spread=spread, dtype=dtype, quantisation_files=beside, block_tokens=block_tokens
    )
    return dataclasses.replace(figure, notes=(*figure.notes, *notes))


def _read_json_object(path: Path, max_bytes: int, notes: list[str]) -> dict[str, Any]:
    """Returns the file's JSON object. Raises ``WorkloadError`` if the file is unreadable or has no object.

    Engines take plain JSON only. A file with a BOM or a greeting is read all the same, and adds a warning to ``notes``.
    """
    with reraise_file_errors(WorkloadError, "sizing.config", _ERROR_CODES):
        document = read_json(path, max_bytes=max_bytes)
    if not isinstance(document, dict):
        raise WorkloadError(
            f"{path} is not a model's configuration: it is not a JSON object",
            hint="give the file as it came with the model",
            code="sizing.config",
        )
    if path.is_file() and not _begins_with_object(path):
        notes.append(
            f"an engine cannot load {path.name} as it is: it needs the JSON alone, in UTF-8 without a BOM"
        )
    return document


def _begins_with_object(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4096).lstrip().startswith(b"{")
