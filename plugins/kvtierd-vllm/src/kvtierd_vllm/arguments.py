"""Validates ``[engine.args]`` and converts them to vLLM's command line. No I/O.

vLLM takes ``max-model-len`` and ``max_model_len`` as the same option; kvtierd passes the operator's spelling on and
compares the spelling with dashes. Booleans are ``--x`` and ``--no-x``, tables become JSON, lists several values.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from typing import Any, Final

from kvtierd.plugin_api import EngineContext, Remarks

_KEY: Final = re.compile(r"[A-Za-z](?:[A-Za-z0-9]|[-_.](?=[A-Za-z0-9]))+")

# Options that kvtierd sets, each with a hint on what to write instead.
OWNED: Final[Mapping[str, str]] = {
    "model": "write model = ... in [[engine]]",
    "model-tag": "write model = ... in [[engine]]",
    "host": "write host = ... in [[engine]]",
    "port": "write port = ... in [[engine]]",
    "uds": "kvtierd talks to engines over TCP: write host and port in [[engine]]",
    "kv-transfer-config": "kvtierd writes it; its options go under [engine.args.kv-transfer], as kvtierctl import shows",
}


def canonical(key: str) -> str:
    """``max_num-seqs`` -> ``max-num-seqs``; what follows a dot (a key inside a table) stays as it is."""
    name, dot, rest = key.partition(".")
    return name.replace("_", "-").lower() + dot + rest


def by_name(args: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments keyed by canonical name."""
    return {canonical(key): value for key, value in args.items()}


def options_in_effect(context: EngineContext) -> dict[str, Any]:
    """Returns the options of the engine's ``config`` file and of its args, which win, by canonical name."""
    return context.file_args | by_name(context.args)


def count_of(
    args_by_name: Mapping[str, Any], name: str, remarks: Remarks, default: int = 1, *, minimum: int = 1
) -> int:
    """A whole number from the arguments; a wrong one is refused and counts as the default."""
    value = args_by_name.get(name, default)
    if isinstance(value, str) and value.isascii() and value.isdigit():
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        remarks.refuse(
            "engine.bad-argument", f"args.{name} is {value!r}, not a whole number from {minimum} up"
        )
        return default
    return value


def command_line(
    args: Mapping[str, Any], remarks: Remarks, *, handled: Collection[str] = ()
) -> tuple[str, ...]:
    """vLLM's options for these arguments, in their order.

    Args:
        args: the operator's ``[engine.args]``.
        remarks: where refusals go.
        handled: options (with dashes) that the driver has dealt with itself.
    """
    argv: list[str] = []
    spellings: dict[str, str] = {}
    for key, value in args.items():
        name = canonical(key)
        if name in spellings:
            remarks.refuse(
                "engine.argument-twice", f"args.{key} and args.{spellings[name]} are the same option"
            )
            continue
        spellings[name] = key
        if name in handled:
            continue
        if name in OWNED:
            remarks.refuse("engine.owned-argument", f"kvtierd sets --{name} itself", OWNED[name])
        elif not _KEY.fullmatch(key):
            remarks.refuse("engine.bad-argument", f"args.{key} is not the name of an option of vLLM")
        else:
            argv += _option(key, value, remarks)
    return tuple(argv)


def compact_json(value: object) -> str:
    """JSON without blanks, non-ASCII text as it is."""
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def _option(key: str, value: Any, remarks: Remarks) -> list[str]:
    if isinstance(value, bool):
        return [f"--{key}" if value else f"--no-{key}"]
    if isinstance(value, list | tuple) and value and all(_is_scalar(v) for v in value):
        return [f"--{key}", *(str(v) for v in value)]
    if isinstance(value, Mapping | list | tuple) and value:
        try:
            text = compact_json(value)
        except (TypeError, ValueError) as error:
            remarks.refuse("engine.bad-argument", f"args.{key} has no form in JSON: {error}")
            return []
    elif _is_scalar(value) and value != "":
        text = str(value)
    else:
        remarks.refuse(
            "engine.bad-argument", f"args.{key} is {value!r}", "leave the key out, or give it a value"
        )
        return []
    # A value with a dash in front would be taken for the next option.
    return [f"--{key}={text}"] if text.startswith("-") else [f"--{key}", text]


def _is_scalar(value: object) -> bool:
    return isinstance(value, str | int | float) and not isinstance(value, bool)
