"""Parses an engine's YAML file of options, and finds those in it that change KV."""

import json
import re
from collections.abc import Collection, Iterable
from typing import Any

MAX_PARSED_CHARS = 65_536
MAX_DEPTH = 20


def kv_options_in(text: str, names: Collection[str]) -> dict[str, Any]:
    """Parses YAML and returns the options that are among ``names``, abbreviate one, or are a key within one.

    NAME.KEY is a key of a table. An option with the value "auto" is left out.

    A file that is not understood counts whole, as ``{"": text}``, since any part of it may change KV.
    """
    try:
        options = parse_option_file(text)
    except ValueError:
        return {"": text}
    flat: dict[str, Any] = {}
    for written, value in options.items():
        option, dot, key = written.partition(".")
        name = option.replace("_", "-") + dot + key
        if isinstance(value, dict):
            flat |= {f"{name}.{inner}": item for inner, item in value.items()}
        elif value != "auto":
            flat[name] = value
    return {
        name: value for name, value in flat.items() if any(_can_mean_option(name, full) for full in names)
    }


def paths_in_options(options: dict[str, Any]) -> list[str]:
    """Returns the absolute paths in the values, such as those of adapters: PATH, NAME=PATH, or a text in JSON."""
    return re.findall(r'["=](/[^"\\]+)', json.dumps(options, sort_keys=True, ensure_ascii=False))


def _can_mean_option(written: str, full: str) -> bool:
    """Returns whether ``written`` is the option ``full`` or an abbreviation, and names no other ``.KEY``."""
    written_option, _, written_key = written.partition(".")
    option, _, key = full.partition(".")
    is_other_key = bool(key and written_key) and key != written_key
    return option.startswith(written_option) and not is_other_key


def parse_option_file(text: str) -> dict[str, Any]:
    """Returns the options as JSON values, typed as by the engines' YAML reader: ``yes`` is true, ``010`` is 8.

    Raises:
        ValueError: It is no such file, or too large. The message quotes no value, since any may be a secret.
    """
    import yaml  # late, since few engines have such a file

    if len(text) > MAX_PARSED_CHARS:
        raise ValueError(f"it has more than {MAX_PARSED_CHARS:,} characters")
    try:
        is_bounded = _is_bounded(yaml.parse(text, yaml.SafeLoader))
        options = json.loads(json.dumps(yaml.safe_load(text), default=str)) if is_bounded else None
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        problem = re.sub(r"(alias|tag|handle) ['\"].*", r"\1", error.problem or "")
        raise ValueError(f"line {line} is not YAML: {problem}") from None
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise ValueError(f"line {line} has a control character; save the file as plain UTF-8") from None
    # PyYAML lets these through from its conversions, as for the date 2026-13-01.
    except ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError:
        raise ValueError("it has a date, number or tag that YAML cannot convert; put it in quotes") from None
    if not is_bounded:
        raise ValueError("it is nested too deeply, or its aliases make it too large")
    if not isinstance(options, dict | None):
        raise ValueError("it is not made of lines such as port: 8000")
    return options or {}


def _is_bounded(events: Iterable[Any]) -> bool:
    """Returns whether a YAML document is small and shallow enough, also with its aliases written out."""
    import yaml

    size = 0
    anchor_sizes: dict[str | None, int] = {}
    open_collections = []  # the anchor of each, and the size before it
    for event in events:
        size += 1
        if isinstance(event, yaml.AliasEvent):
            size += anchor_sizes.get(event.anchor, 0)
        elif isinstance(event, yaml.ScalarEvent):
            size += len(event.value)
            anchor_sizes[event.anchor] = len(event.value)
        elif isinstance(event, yaml.CollectionStartEvent):
            open_collections.append((event.anchor, size))
            anchor_sizes[event.anchor] = MAX_PARSED_CHARS  # an alias within its own anchor has no end
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, size_before = open_collections.pop()
            anchor_sizes[anchor] = size - size_before
        if size > MAX_PARSED_CHARS or len(open_collections) > MAX_DEPTH:
            return False
    return True
