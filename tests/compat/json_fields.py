"""The fields of a JSON document: a path for each, with the types that were seen there."""

import re
from typing import Any

NAME = re.compile(r"[a-z][a-z0-9_]*|L[123]|\d+[mh]")
WORDS = {bool: "boolean", int: "number", float: "number", str: "string", list: "list", dict: "object"}


def json_fields(*documents: Any) -> dict[str, list[str]]:
    """Of several documents together. ``null`` says nothing of a type; ``*`` stands for keys that are data."""
    found: dict[str, set[str]] = {}

    def look(value: Any, path: str) -> None:
        types = found.setdefault(path or "(whole)", set())
        if value is not None:
            types.add(WORDS[type(value)])
        if isinstance(value, list):
            for one in value:
                look(one, f"{path}[]")
        elif isinstance(value, dict):
            for name, one in value.items():
                look(one, f"{path}.{name if NAME.fullmatch(name) else '*'}".lstrip("."))

    for document in documents:
        look(document, "")
    return {path: sorted(types) for path, types in found.items()}
