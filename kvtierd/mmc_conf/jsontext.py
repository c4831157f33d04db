"""Parses a flat JSON object with the line and column of every key, and explains syntax errors.

``json`` keeps no positions and silently drops the first of two equal keys, so the outer object is taken apart here
and only the values are left to it.
"""

import json
import re
from bisect import bisect_right
from dataclasses import dataclass
from typing import Any

from kvtierd.mmc_conf.parse import describe_odd_character, escape_for_message
from kvtierd.mmc_conf.problems import ConfProblem
from kvtierd.mmc_conf.values import QUOTES

MAX_JSON_BYTES = 1024 * 1024
_MAX_MEMBERS = 1000
_SPACE = re.compile(r"[ \t\r\n]*")
_DECODER = json.JSONDecoder()


@dataclass(frozen=True, slots=True)
class JsonMember:
    """One name and value of a JSON object, with its position. ``line`` and ``column`` count from 1."""

    name: str
    value: Any
    line: int
    column: int


class _JsonError(Exception):
    def __init__(self, position: int, code: str, message: str, hint: str) -> None:
        super().__init__(message)
        self.position = position
        self.code = code
        self.message = message
        self.hint = hint


def parse_json_object(data: bytes) -> tuple[tuple[JsonMember, ...], tuple[ConfProblem, ...]]:
    """Returns a JSON object's members in order and no problem, or no members and the first problem. Never raises."""
    text = _decode(data)
    if isinstance(text, ConfProblem):
        return (), (text,)
    starts = [0, *(match.end() for match in re.finditer("\n", text))]

    def line_and_column(position: int) -> tuple[int, int]:
        line = bisect_right(starts, position)
        return line, position - starts[line - 1] + 1

    try:
        members = _parse_members(text)
    except _JsonError as error:
        line, column = line_and_column(error.position)
        return (), (ConfProblem(line, None, error.code, error.message, error.hint, column=column),)
    return tuple(JsonMember(name, value, *line_and_column(position)) for name, value, position in members), ()


def _decode(data: bytes) -> str | ConfProblem:
    """Returns the UTF-8 text, or the problem with the file's size or encoding."""
    if len(data) > MAX_JSON_BYTES:
        hint = "a configuration has a few hundred bytes: is this the right file?"
        return ConfProblem(None, None, "file-too-big", f"the file has {len(data)} bytes", hint)
    if data.startswith(b"\xef\xbb\xbf"):
        message = "the file begins with a byte order mark; SGLang refuses it"
        return ConfProblem(1, None, "bom", message, "save the file as UTF-8 without a byte order mark")
    try:
        text = data.decode("utf-8")
    except UnicodeDecodeError as error:
        line = data[: error.start].count(b"\n") + 1
        message = f"byte 0x{data[error.start]:02x} is not UTF-8; SGLang refuses the file"
        return ConfProblem(line, None, "encoding", message, "save the file as UTF-8")
    if "\x00" in text:
        line = text[: text.index("\x00")].count("\n") + 1
        message = "the file contains NUL bytes: it is not UTF-8 text"
        return ConfProblem(line, None, "encoding", message, "save the file as UTF-8")
    return text


def _skip_whitespace(text: str, position: int) -> int:
    match = _SPACE.match(text, position)
    return match.end() if match else position


def _parse_members(text: str) -> list[tuple[str, Any, int]]:
    """Returns the name, value and name's offset of each member. Raises ``_JsonError`` at the first mistake."""
    members: list[tuple[str, Any, int]] = []
    position = _skip_whitespace(text, 0)
    if text[position : position + 1] != "{":
        raise _unexpected_text_error(text, position, "an object: the file must begin with {")
    position = _skip_whitespace(text, position + 1)
    if text[position : position + 1] == "}":
        _expect_end(text, position + 1)
        return members
    while True:
        key_position = position
        if text[position : position + 1] != '"':
            if text[position : position + 1] == "}":
                raise _JsonError(
                    text.rindex(",", 0, position),
                    "json-trailing-comma",
                    "there is a comma after the last entry",
                    "remove the comma before }",
                )
            raise _unexpected_text_error(text, position, 'a key in double quotes (")')
        name, position = _parse_value(text, position)
        position = _skip_whitespace(text, position)
        if text[position : position + 1] != ":":
            raise _unexpected_text_error(text, position, "a colon after the key")
        value, position = _parse_value(text, _skip_whitespace(text, position + 1))
        members.append((name, value, key_position))
        if len(members) > _MAX_MEMBERS:
            raise _JsonError(
                position,
                "too-many",
                f"the object has more than {_MAX_MEMBERS} entries",
                "is this the right file?",
            )
        position = _skip_whitespace(text, position)
        match text[position : position + 1]:
            case ",":
                position = _skip_whitespace(text, position + 1)
            case "}":
                _expect_end(text, position + 1)
                return members
            case _:
                raise _unexpected_text_error(text, position, "a comma or }")


def _parse_value(text: str, position: int) -> tuple[Any, int]:
    """Returns the JSON value at ``position`` and the offset after it, or raises ``_JsonError``."""
    if not text[position : position + 1]:
        raise _unexpected_text_error(text, position, "a value")
    try:
        return _DECODER.raw_decode(text, position)
    except json.JSONDecodeError as error:
        if text[position] == '"':
            raise _JsonError(
                error.pos, "json", f"the text is not JSON: {error.msg}", 'close the string with "'
            ) from None
        raise _unexpected_text_error(text, error.pos, "a value") from None
    except RecursionError:
        raise _JsonError(position, "json", "the value is nested too deeply", "write a plain value") from None
    except ValueError as error:  # an integer with thousands of digits
        raise _JsonError(
            position, "json", f"the value cannot be read: {error}", "write a smaller number"
        ) from None


def _expect_end(text: str, position: int) -> None:
    """Raises ``_JsonError`` if anything but whitespace follows ``position``."""
    position = _skip_whitespace(text, position)
    if position != len(text):
        raise _unexpected_text_error(text, position, "the end of the file")


def _unexpected_text_error(text: str, position: int, expected: str) -> _JsonError:
    """Returns the error for what stands at ``position``, naming comments, wrong quotes and Python's constants."""
    rest = text[position : position + 2]
    if rest in {"//", "/*"} or rest[:1] == "#":
        mark = rest if rest[:1] == "/" else "#"
        return _JsonError(
            position,
            "json-comment",
            f"JSON has no comments ({mark}); SGLang refuses the file",
            "remove the comment",
        )
    if rest[:1] in set(QUOTES) - {'"', "`"}:
        return _JsonError(
            position,
            "json-quotes",
            "JSON strings have straight double quotes",
            f'write " in place of {rest[0]}',
        )
    for wrong, right in (("True", "true"), ("False", "false"), ("None", "null")):
        if text.startswith(wrong, position):
            return _JsonError(position, "json", f"{wrong} is Python, not JSON", f"write {right}")
    if odd := describe_odd_character(rest[:1]):
        return _JsonError(
            position, "json", f"expected {expected}, found {odd}", "type it again in plain ASCII"
        )
    shown = f"{escape_for_message(text[position : position + 20])!r}" if rest else "the end of the file"
    return _JsonError(
        position, "json", f"expected {expected}, found {shown}", "the file must be one JSON object"
    )
