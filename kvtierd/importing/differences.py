"""Compares an engine's old command with the planned one. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, Literal, NamedTuple

from kvtierd.importing.engine import OWN_VARIABLES, EngineTable
from kvtierd.plan.environment import is_search_path
from kvtierd.plan.model import UnitSpec

_OF_THE_ENVIRONMENT: Final = (
    "a unit inherits no variable, so kvtierd sets what CANN, MemCache and Python need"
)
_VARIABLES: Final = {
    **OWN_VARIABLES,
    **dict.fromkeys(
        ("HOME", "HF_HOME", "MODELSCOPE_CACHE", "PYTHONUSERBASE"),
        "the engine gets a home for its compile caches",
    ),
}


class Difference(NamedTuple):
    """An option or variable that the plan changes. A key within JSON is ``OPTION.KEY``; ``None`` is absent."""

    kind: Literal["option", "variable"]
    name: str
    old: str | None
    new: str | None
    reason: str


def planned_env(unit: UnitSpec) -> dict[str, str]:
    """The variables that kvtierd gives to the engine itself, also within a container."""
    inside = (re.fullmatch(r"--env=(\w+)=(.*)", word, re.DOTALL) for word in unit.argv)
    return unit.env | {match[1]: match[2] for match in inside if match}


def differences(
    engine: EngineTable, options: Mapping[str, list[str]], env: Mapping[str, str]
) -> Iterator[Difference]:
    """What differs in the planned ``options`` and ``env``."""
    reasons = engine.imported.reasons
    old = _flat(engine.imported.options)
    new = _flat(options)
    for name in (name for name in old | new if old.get(name) != new.get(name)):
        reason = (
            _reason(name, reasons) or "the installed version of the engine needs it so; see the plan's notes"
        )
        yield Difference("option", name, old.get(name), new.get(name), reason)
    old_env = engine.found.env
    for name in (name for name in {**old_env, **env} if old_env.get(name) != env.get(name)):
        reason = _VARIABLES.get(name) or _reason(name, reasons) or _OF_THE_ENVIRONMENT
        if is_search_path(name) and name in old_env and name not in _VARIABLES:
            reason = "your directories stand beside those of CANN and MemCache"
        yield Difference("variable", name, old_env.get(name), env.get(name), reason)


def _reason(name: str, reasons: Mapping[str, str]) -> str:
    """Returns the reason whose key is the longest prefix of the name; "" if there is none."""
    prefixes = [prefix for prefix in reasons if name.startswith(prefix)]
    if not prefixes:
        return ""
    return reasons[max(prefixes, key=len)]


def _flat(options: Mapping[str, list[str]]) -> dict[str, str]:
    """One text for each option, or for each key of one that holds a JSON object."""
    flat: dict[str, str] = {}
    for name, values in options.items():
        try:
            is_object = len(values) == 1 and values[0].lstrip().startswith("{")
            flat |= _leaves(name, json.loads(values[0]) if is_object else " ".join(values))
        except (ValueError, RecursionError):
            flat[name] = values[0]
    return flat


def _leaves(name: str, value: Any) -> dict[str, str]:
    if isinstance(value, list) and any(isinstance(item, dict) for item in value):
        value = dict(enumerate(value))
    if isinstance(value, dict):
        return {
            leaf: text for key, item in value.items() for leaf, text in _leaves(f"{name}.{key}", item).items()
        }
    return {name: value if isinstance(value, str) else json.dumps(value)}
