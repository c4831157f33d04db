"""Splits an engine's options as argparse would, and converts them to ``[engine.args]``. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from kvtierd.plan.engine_profile import EngineOption, EngineProfile


class Options(NamedTuple):
    """An engine's options.

    Attributes:
        values: By long name without the dashes in front. A switch has no values.
        plain: The words that belong to no option, such as a model.
        repeated: The options of which only the last one counts.
    """

    values: dict[str, list[str]]
    plain: list[str]
    repeated: list[str]

    def as_args(self) -> dict[str, Any]:
        """As ``[engine.args]``: a number or table wherever that gives the engine the same value again."""
        return {
            name: True
            if not texts
            else _typed(texts[0])
            if len(texts) == 1
            else [_number(text) for text in texts]
            for name, texts in self.values.items()
        }


def split_options(words: Sequence[str], profile: EngineProfile) -> Options:
    """Reads the words after the program. An option that the profile lacks takes all values that follow it."""
    known = {name: option for option in profile.options for name in option.names}
    options = Options({}, [], [])
    wanted = 0
    values: list[str] = []
    for word in words:
        found = re.fullmatch(r"(-O)=?(\d)|(--?[A-Za-z][\w-]*)(\.[^=\s]*)?(?:=(.*))?", word, re.DOTALL)
        if found is None:
            (values if wanted else options.plain).append(word)
            wanted -= bool(wanted)
            continue
        name, option = _long_name(found[1] or found[3], known)
        name = name + (found[4] or "")
        value = found[2] or found[5]
        if name in options.values:
            options.repeated.append(name)
        values = options.values[name] = [] if value is None else [value]
        wanted = (
            0
            if value is not None
            else 1
            if found[4] and not name.endswith("+")
            else _count(option, len(words))
        )
    return options


def _long_name(written: str, known: dict[str, EngineOption]) -> tuple[str, EngineOption | None]:
    name = written.replace("_", "-")
    if name == "-O" and name not in known:
        return "optimization-level", None
    if name not in known and len(longer := [other for other in known if other.startswith(name)]) == 1:
        name = longer[0]
    if (option := known.get(name)) and not name.startswith("--"):
        name = next((other for other in option.names if other.startswith("--")), name)
    return name.lstrip("-"), option


def _count(option: EngineOption | None, many: int) -> int:
    if option is None or option.count not in {"", "?"}:
        return many
    return int(bool(option.accepts or option.count))


def _typed(text: str) -> Any:
    try:
        value = json.loads(text) if text.lstrip().startswith("{") else None
    except (ValueError, RecursionError):
        value = None
    return value if value and _fits_toml(value) else _number(text)


def _fits_toml(value: Any) -> bool:
    if isinstance(value, dict | list):
        return all(map(_fits_toml, value.values() if isinstance(value, dict) else value))
    return value is not None and not (isinstance(value, int | float) and not abs(value) < 2**63)


def _number(text: str) -> int | float | str:
    if re.fullmatch(r"0|-?[1-9][0-9]{0,17}", text):
        return int(text)
    return float(text) if re.fullmatch(r"-?[0-9]+\.[0-9]+", text) and str(float(text)) == text else text
