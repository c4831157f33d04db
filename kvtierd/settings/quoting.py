"""Decides what errors and support bundles may quote of settings that need not be valid. Pure.

A value is quoted if it is valid for a key that kvtierd defines, or is known to be harmless.
"""

import ast
import contextlib
import datetime
import functools
import json
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from pydantic import TypeAdapter
from pydantic.fields import FieldInfo

from kvtierd.base.secrets.files import MASK
from kvtierd.base.secrets.harmless import is_harmless, is_plain_name
from kvtierd.settings.hidden import FREE_SETTINGS, hidden_in_free_setting, mask_free_setting
from kvtierd.settings.locate import Path as KeyPath
from kvtierd.settings.locate import context_after
from kvtierd.settings.schema import field_at, model_of

# Their type takes any text, and only a rule of their table checks it.
_UNCHECKED_SETTINGS: Final = frozenset(
    {"host", "address", "cpus", "image", "mounts", "extra_devices", "endpoints", "prefix", "engine_addresses"}
)
# A table's rule quotes these only after their own type has accepted them.
_NAME_SETTINGS: Final = frozenset({"name", "nodes", "master"})
_MISTYPED_QUANTITY: Final = re.compile(r"-?\d{1,5}(?:[.,]\d{1,3})? ?[A-Za-z]{0,7}")
_BEFORE_COMMENT: Final = re.compile(r"""((?:[^#"']|'[^']*'|"(?:[^"\\]|\\.)*")*)(#.*)?$""")
_QUOTED: Final = re.compile(r"""(?<!\w)(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")""")


def mask_tables(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the parsed content of a settings file, with the mask for each name and value that may be a secret."""
    return dict(_mask_names(_map_doubtful_values(tables, (), mask_free_setting)))


def hidden_in_tables(tables: Mapping[str, Any]) -> list[str]:
    """Returns the values that ``mask_tables`` masks."""
    hidden: list[str] = []
    _map_doubtful_values(tables, (), lambda name, value: hidden.extend(hidden_in_free_setting(name, value)))
    return hidden


def quote_line(lines: list[str], number: int) -> str | None:
    """Returns the line of this number (from 1) in a settings file, with "..." for the text of its comment.

    Returns ``None`` if the line may hold a secret, or cannot be parsed by itself.
    """
    context = context_after(lines[: number - 1])
    if context is None:
        return None
    path, is_in_list = context
    code = _BEFORE_COMMENT.match(lines[number - 1])
    if code is None or not _is_harmless_code(code[1].strip(), path, is_in_list=is_in_list):
        return None
    return f"{code[1]}# ..." if code[2] else code[1]


def _is_harmless_code(code: str, path: KeyPath, *, is_in_list: bool) -> bool:
    """Returns whether a line without its comment may be quoted. ``path`` is the table or list that it is in."""
    if is_in_list:
        code = f"{json.dumps(path[-1])} = [{code}"
        path = path[:-1]
    elif code.startswith("["):
        return is_plain_name(code.strip("[] "))
    for closing in ("", "]"):  # a list may go on in the next line
        with contextlib.suppress(ValueError, RecursionError):
            values = tomllib.loads(code + closing)
            return bool(_mask_names(_map_doubtful_values(values, path, mask_free_setting)) == values)
    return False


def mask_rejected(value: Any) -> Any:
    """Returns a value that its key has rejected, masked whatever that key is: it is not what the key stands for."""
    if isinstance(value, Mapping):
        return _mask_names({key: mask_rejected(inner) for key, inner in value.items()})
    if isinstance(value, list | tuple):
        return [mask_rejected(item) for item in value]
    return value if is_harmless("", value) or _MISTYPED_QUANTITY.fullmatch(str(value)) else MASK


def mask_quoted_input(message: str, rejected: Any) -> str:
    """Returns a validator's message with ``mask_rejected`` applied to what it quotes of a rejected value or table."""
    texts = list(_texts_in(rejected))

    def mask_quotation(match: re.Match[str]) -> str:
        try:
            quoted = ast.literal_eval(match[0])
        except ValueError, SyntaxError:
            return repr(MASK)
        # Single characters are the validator's own: small letters, digits, '.', '_' and '-'.
        is_from_input = any(quoted == text or (len(quoted) > 1 and quoted in text) for text in texts)
        return repr(MASK) if is_from_input and mask_rejected(quoted) == MASK else match[0]

    return _QUOTED.sub(mask_quotation, message) if texts else message


def mask_quoted_names(message: str) -> str:
    """Returns a message of the TOML parser with the mask for each quoted key that is no plain name."""

    def mask_quotation(match: re.Match[str]) -> str:
        quoted = match[0][1:-1]
        is_character = len(quoted) <= len(r"\x00")  # as in: Expected '=' after a key
        return match[0] if is_character or is_plain_name(quoted) else repr(MASK)

    return _QUOTED.sub(mask_quotation, message)


def _texts_in(value: Any) -> Iterator[str]:
    """Yields the texts in a value, and those of its keys that are no plain names."""
    if isinstance(value, Mapping):
        for key, inner in value.items():
            if not is_plain_name(key):
                yield key
            if key not in _NAME_SETTINGS:
                yield from _texts_in(inner)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _texts_in(item)
    elif isinstance(value, str):
        yield value


def _map_doubtful_values(value: Any, path: KeyPath, convert: Callable[[str, Any], Any]) -> Any:
    """Returns a copy in which ``convert`` has replaced each value that is free, invalid or under an unknown key.

    ``convert`` also gets the name by which the value may be judged; "" if its key says nothing about it.
    """
    field, _ = field_at(path)
    name = next((part for part in reversed(path) if isinstance(part, str)), "")
    holds_settings = not path or (field is not None and model_of(field) is not None)
    is_in_free_table = not FREE_SETTINGS.isdisjoint(path)
    if holds_settings and isinstance(value, Mapping):
        return {key: _map_doubtful_values(inner, (*path, key), convert) for key, inner in value.items()}
    if holds_settings and isinstance(value, list):
        return [_map_doubtful_values(item, path, convert) for item in value]
    if field is None or is_in_free_table or name in _UNCHECKED_SETTINGS:
        return convert(name, value)
    return value if _is_valid(field, value) else convert("", value)


def _is_valid(field: FieldInfo, value: Any) -> bool:
    try:
        _adapter_of(field).validate_python(value)
    except ValueError:
        return False
    return True


@functools.cache
def _adapter_of(field: FieldInfo) -> TypeAdapter[Any]:
    return TypeAdapter(field.rebuild_annotation())


def _mask_names(value: Any) -> Any:
    """Returns a copy with the mask for each key that is no plain name, and for TOML's dates and times."""
    if isinstance(value, Mapping):
        return {key if is_plain_name(key) else MASK: _mask_names(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_mask_names(item) for item in value]
    return MASK if isinstance(value, datetime.date | datetime.time) else value
