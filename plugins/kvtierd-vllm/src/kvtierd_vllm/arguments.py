"""Validates ``[engine.args]`` and converts them to vLLM's command line. No I/O.

vLLM takes ``max-model-len`` and ``max_model_len`` as the same option; kvtierd passes the operator's spelling on and
compares the spelling with dashes. Booleans are ``--x`` and ``--no-x``, tables become JSON, lists several values.
"""

import json
import re
from collections.abc import Collection, Mapping
from typing import Any, Final

from kvtierd.plugin_api import EngineContext, Remarks

_OPTION_NAME: Final = re.compile(r"[A-Za-z](?:[A-Za-z0-9]|[-_.](?=[A-Za-z0-9]))+")

# Options that kvtierd sets, each with a hint on what to write instead.
MANAGED_OPTIONS: Final[Mapping[str, str]] = {
    "model": "write model = ... in [[engine]]",
    "model-tag": "write model = ... in [[engine]]",
    "host": "write host = ... in [[engine]]",
    "port": "write port = ... in [[engine]]",
    "uds": "kvtierd talks to engines over TCP: write host and port in [[engine]]",
    "kv-transfer-config": "kvtierd writes it; its options go under [engine.args.kv-transfer], as kvtierctl import shows",
}


def canonical_name(key: str) -> str:
    """Returns the option's name in lower case with dashes: ``max_num-seqs`` -> ``max-num-seqs``.

    What follows a dot (an entry of a table) stays as it is.
    """
    name, dot, rest = key.partition(".")
    return name.replace("_", "-").lower() + dot + rest


def with_canonical_names(args: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a copy of the arguments, keyed by canonical name."""
    return {canonical_name(key): value for key, value in args.items()}


def options_in_effect(context: EngineContext) -> dict[str, Any]:
    """Returns the options of the engine's ``config`` file and of its args, which win, by canonical name."""
    return context.file_args | with_canonical_names(context.args)


def read_table(args_by_name: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Returns the entries of an option that is written as a table, as JSON or with dots; nested keys have dots.

    A value that is no JSON object gives no entries. The planner reports that.
    """
    table = args_by_name.get(name)
    if isinstance(table, str):
        try:
            table = json.loads(table)
        except ValueError, RecursionError:
            table = None
    dotted = {
        key.partition(".")[2]: value for key, value in args_by_name.items() if key.startswith(f"{name}.")
    }
    return _flatten_table({**table, **dotted} if isinstance(table, Mapping) else dotted)


def _flatten_table(table: Mapping[str, Any]) -> dict[str, Any]:
    entries: dict[str, Any] = {}
    for key, value in table.items():
        if isinstance(value, Mapping):
            entries |= {f"{key}.{inner}": item for inner, item in _flatten_table(value).items()}
        else:
            entries[key] = value
    return entries


def read_count(
    args_by_name: Mapping[str, Any], name: str, remarks: Remarks, default: int = 1, *, minimum: int = 1
) -> int:
    """Returns the named argument, an integer or a string of digits, as an integer; the default if absent.

    Any other value, or one below ``minimum``, adds a refusal and gives the default.
    """
    value = args_by_name.get(name, default)
    if isinstance(value, str) and value.isascii() and value.isdigit():
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        remarks.refuse(
            "engine.bad-argument", f"args.{name} is {value!r}, not a whole number from {minimum} up"
        )
        return default
    return value


def render_args(
    args: Mapping[str, Any], remarks: Remarks, *, handled: Collection[str] = ()
) -> tuple[str, ...]:
    """Returns the arguments as words of vLLM's command line, in order; false becomes ``--no-KEY``.

    An invalid, repeated or managed argument adds a refusal and is left out.

    Args:
        args: the operator's ``[engine.args]``.
        remarks: where refusals go.
        handled: options (with dashes) that the driver has dealt with itself; they are left out.
    """
    argv: list[str] = []
    spellings: dict[str, str] = {}
    for key, value in args.items():
        name = canonical_name(key)
        if name in spellings:
            remarks.refuse(
                "engine.argument-twice", f"args.{key} and args.{spellings[name]} are the same option"
            )
            continue
        spellings[name] = key
        if name in handled:
            continue
        if name in MANAGED_OPTIONS:
            remarks.refuse("engine.owned-argument", f"kvtierd sets --{name} itself", MANAGED_OPTIONS[name])
        elif not _OPTION_NAME.fullmatch(key):
            remarks.refuse("engine.bad-argument", f"args.{key} is not the name of an option of vLLM")
        else:
            argv += _render_option(key, value, remarks)
    return tuple(argv)


def compact_json(value: object) -> str:
    """Returns the value as JSON without blanks, with non-ASCII text unescaped."""
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def _render_option(key: str, value: Any, remarks: Remarks) -> list[str]:
    """Returns the command-line words of one option. An unusable value adds a refusal and gives no words.

    A boolean becomes ``--KEY`` or ``--no-KEY``, a list of scalars one word each, and a table or other list JSON.
    """
    if isinstance(value, bool):
        return [f"--{key}" if value else f"--no-{key}"]
    if isinstance(value, list | tuple) and value and all(_is_scalar(v) for v in value):
        return [f"--{key}", *(str(v) for v in value)]
    if isinstance(value, Mapping | list | tuple):
        try:
            text = compact_json(value)
        except (TypeError, ValueError) as error:
            remarks.refuse("engine.bad-argument", f"args.{key} has no form in JSON: {error}")
            return []
    elif _is_scalar(value):
        text = str(value)
    else:
        remarks.refuse(
            "engine.bad-argument", f"args.{key} is {value!r}", "leave the key out, or give it a value"
        )
        return []
    # A value with a dash in front would be taken for the next option.
    return [f"--{key}={text}"] if text.startswith("-") else [f"--{key}", text]


def _is_scalar(value: object) -> bool:
    """Returns whether the value is a string or a number, and no boolean."""
    return isinstance(value, str | int | float) and not isinstance(value, bool)
