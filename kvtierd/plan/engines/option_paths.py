"""Finds the files that an engine's options name, such as a draft model, a chat template or adapters."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

# Options and JSON keys whose value is a place to write to (download-dir), the path of a URL (root-path) or a name
# (served-model-name). Only whole words count: log_dir matches, and logits-processors does not.
_NON_INPUT_OPTION: Final = re.compile(
    r"(^|[-_.])(download|logs?|cache|output|save|dump|record|trace|profiler|storage|root|prefix(es)?|endpoints?|name)"
    r"($|[-_.])"
)
# These are the image's own, whatever the host has there: /usr/share/x matches, and /library does not.
_IMAGE_PATH: Final = re.compile(r"/(usr|lib|lib64|bin|sbin|proc|sys|dev|vllm-workspace|sgl-workspace)(/|$)")
# /models/draft, sql=/adapters/sql, or @/etc/l3.yaml, with which SGLang reads an option's value from a file.
_PATH_VALUE: Final = re.compile(r"(?:[^=/]+=|@)?(?P<path>/[^\x00-\x1f]+)")


def option_paths(args: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the absolute paths that the engine reads, except those in an image's own directories.

    They are whole values, texts within JSON, ``NAME=PATH`` and ``@PATH``.
    """
    return tuple(dict.fromkeys(path for path in _find_input_paths(args) if not _IMAGE_PATH.match(path)))


def is_input_option(name: str) -> bool:
    """Returns whether, by its name, a path in this option or JSON key is one that the engine reads."""
    return not _NON_INPUT_OPTION.search(name)


def _find_input_paths(value: Any) -> Iterator[str]:
    """Yields the absolute paths in a value and its nested tables, lists and JSON, under input options only."""
    if isinstance(value, Mapping):
        for key, item in value.items():
            if is_input_option(str(key)):
                yield from _find_input_paths(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _find_input_paths(item)
    elif isinstance(value, str) and value.startswith(("{", "[")):
        try:
            yield from _find_input_paths(json.loads(value))
        except ValueError, RecursionError:
            return
    elif isinstance(value, str) and (match := _PATH_VALUE.fullmatch(value)):
        yield match["path"]
