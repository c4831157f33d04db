"""Compares an engine's old command with the planned one. Pure."""

import re
from collections.abc import Iterator, Mapping
from typing import Final, Literal, NamedTuple

from kvtierd.command_lines.options import flatten_options
from kvtierd.plan.environment import is_search_path
from kvtierd.plan.model import UnitSpec
from kvtierd.tools.importing.engine import MANAGED_VARIABLES, EngineTable

_DEFAULT_VARIABLE_REASON: Final = (
    "a unit inherits no variable, so kvtierd sets what CANN, MemCache and Python need"
)
_REASON_BY_VARIABLE: Final = {
    **MANAGED_VARIABLES,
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
    """Returns the variables that kvtierd gives the engine: the unit's own, and a container's ``--env`` options."""
    inside = (re.fullmatch(r"--env=(\w+)=(.*)", word, re.DOTALL) for word in unit.argv)
    return unit.env | {match[1]: match[2] for match in inside if match}


def find_differences(
    engine: EngineTable, options: Mapping[str, list[str]], env: Mapping[str, str]
) -> Iterator[Difference]:
    """Yields each option and variable that differs between the old command and the planned ``options`` and ``env``."""
    reasons = engine.imported.reasons
    old = flatten_options(engine.imported.options)
    new = flatten_options(options)
    for name in (name for name in old | new if old.get(name) != new.get(name)):
        reason = (
            _find_reason(name, reasons)
            or "the installed version of the engine needs it so; see the plan's notes"
        )
        yield Difference("option", name, old.get(name), new.get(name), reason)
    old_env = engine.found.env
    for name in (name for name in {**old_env, **env} if old_env.get(name) != env.get(name)):
        reason = _REASON_BY_VARIABLE.get(name) or _find_reason(name, reasons) or _DEFAULT_VARIABLE_REASON
        if is_search_path(name) and name in old_env and name not in _REASON_BY_VARIABLE:
            reason = "your directories stand beside those of CANN and MemCache"
        yield Difference("variable", name, old_env.get(name), env.get(name), reason)


def _find_reason(name: str, reasons: Mapping[str, str]) -> str:
    """Returns the reason whose key is the longest prefix of the name; "" if there is none."""
    prefixes = [prefix for prefix in reasons if name.startswith(prefix)]
    if not prefixes:
        return ""
    return reasons[max(prefixes, key=len)]
