"""Finds the files that an engine's options name, such as a draft model, a chat template or adapters."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

# Options that name a place to write to, or the path of a URL.
_NOT_READ: Final = re.compile(
    r"(^|[-_.])(download|logs?|cache|output|save|dump|record|trace|profiler|storage|root|prefix(es)?|endpoints?|name)"
    r"($|[-_.])"
)
# These are the image's own, whatever the host has there.
_OF_THE_IMAGE: Final = re.compile(r"/(usr|lib|lib64|bin|sbin|proc|sys|dev|vllm-workspace|sgl-workspace)(/|$)")


def option_paths(args: Mapping[str, Any]) -> tuple[str, ...]:
    """The absolute paths that the engine reads: whole values, those within JSON, and ``NAME=PATH``."""
    return tuple(dict.fromkeys(path for path in _paths(args) if not _OF_THE_IMAGE.match(path)))


def _paths(value: Any) -> Iterator[str]:
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from () if _NOT_READ.search(str(key)) else _paths(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _paths(item)
    elif isinstance(value, str) and value.startswith(("{", "[")):
        try:
            yield from _paths(json.loads(value))
        except (ValueError, RecursionError):
            return
    elif isinstance(value, str) and (match := re.fullmatch(r"(?:[^=/]+=|@)?(/[^\x00-\x1f]+)", value)):
        yield match[1]
