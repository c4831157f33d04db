"""Reads and replaces the top-level fields of a JSON object, without building objects for their values. Pure.

A parsed body takes up to a hundred times its size, and seconds of time. Here a value stays the text that it is.
"""

import codecs
import itertools
import json
import re
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypedDict

import msgspec

Text = bytes | memoryview
"""A piece of JSON in UTF-8."""

type Passes[T] = Generator[None, None, T]
"""Work that yields before each pass over a text, so that its caller can let others run. ``finish`` does it at once."""

MAX_MEMBERS: Final = 10_000
REPLACED_BYTES: Final = 4 * 1024**2  # in one pass
MAX_SMALL_BYTES: Final = 65_536
_BEFORE_VALUE: Final = re.compile(rb'\s*+[{,]\s*+(?P<name>"(?:[^"\\]++|\\.)*+")\s*+:\s*+')
# What Python's parser takes and msgspec refuses, and for each a text of the same length that it takes.
_EXTENSIONS: Final = (
    (b"NaN", b"100"),
    (b"Infinity", b"10000000"),
    (rb"\ud", rb"\u1"),
    (rb"\uD", rb"\u1"),
)


def finish[T](passes: Passes[T]) -> T:
    try:
        while True:
            next(passes)
    except StopIteration as end:
        result: T = end.value
        return result


class Member(NamedTuple):
    """One field of an object: its name, and the offsets of its text."""

    name: str
    start: int
    value_start: int
    end: int


class FieldReader:
    """Finds the fields of these names. Of two with one name the last counts, as for the engines."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = tuple(dict.fromkeys(names))
        fields = TypedDict("fields", dict.fromkeys(self._names, msgspec.Raw), total=False)  # type: ignore[misc]
        self._decode: Callable[[Text], Any] = msgspec.json.Decoder(fields).decode

    def read(self, text: Text) -> dict[str, memoryview]:
        """Returns the texts of those that are there and not null. Raises ``ValueError`` unless it is a JSON object."""
        return finish(self.read_in_passes(text))

    def read_in_passes(self, text: Text) -> Passes[dict[str, memoryview]]:
        return without_nulls((yield from self.read_with_nulls(text)))

    def read_with_nulls(self, text: Text) -> Passes[dict[str, memoryview]]:
        yield
        try:
            return {name: memoryview(value) for name, value in self._decode(text).items()}
        except msgspec.DecodeError, RecursionError:
            members = yield from list_members(text)
        view = memoryview(text)
        return {each.name: view[each.value_start : each.end] for each in members if each.name in self._names}


def without_nulls(fields: Mapping[str, memoryview]) -> dict[str, memoryview]:
    return {name: value for name, value in fields.items() if not starts_with(value, b"null")}


def starts_with(value: Text, start: bytes) -> bool:
    return bytes(value[: len(start)]) == start


def to_utf8(body: bytes) -> bytes:
    """Returns JSON in any of its encodings as UTF-8 without a BOM. Raises ``ValueError``."""
    if body.startswith(b'{"'):
        return body
    encoding = json.detect_encoding(body)
    if encoding.startswith("utf-8"):
        return body.removeprefix(codecs.BOM_UTF8)
    return body.decode(encoding, "surrogatepass").encode("utf-8", "surrogatepass")


def parse_small(value: Text | None) -> Any:
    """Returns the parsed value of an option; ``None`` if it is missing, or too large or malformed to be one."""
    if value is None or len(value) > MAX_SMALL_BYTES:
        return None
    try:
        return json.loads(bytes(value))
    except ValueError, RecursionError:
        return None


class _Key:
    """It equals no other, so that a dictionary keeps fields that have the same name."""


def list_members(text: Text) -> Passes[list[Member]]:
    """Returns all fields in their order. Raises ``ValueError`` unless it is a JSON object with at most ``MAX_MEMBERS``."""
    keys = itertools.count(1)

    def make_key(_: type, __: object) -> _Key:
        if next(keys) > MAX_MEMBERS:
            raise ValueError(f"it has more than {MAX_MEMBERS:,} fields")
        return _Key()

    strict_text = yield from _replace_extensions(text)
    yield
    try:
        values = msgspec.json.decode(strict_text, type=dict[_Key, msgspec.Raw], dec_hook=make_key)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    members = []
    end = 0
    for value in values.values():
        before = _BEFORE_VALUE.match(text, end)
        assert before is not None
        end = before.end() + len(value)
        members.append(Member(json.loads(before["name"]), before.start("name"), before.end(), end))
    return members


def _replace_extensions(text: Text) -> Passes[bytearray]:
    strict_text = bytearray(text)
    overlap_bytes = max(len(extension) for extension, _ in _EXTENSIONS)
    for start in range(0, len(text), REPLACED_BYTES):
        yield
        span = slice(start, start + REPLACED_BYTES + overlap_bytes)
        piece = strict_text[span]
        for extension, replacement in _EXTENSIONS:
            piece = piece.replace(extension, replacement)
        strict_text[span] = piece
    return strict_text


def replace_fields(text: Text, members: Sequence[Member], changes: Mapping[str, Text | None]) -> list[Text]:
    """Returns the object in pieces, with these fields at its end. ``None`` removes one. All others keep their bytes."""
    view = memoryview(text)
    pieces: list[Text] = []
    for member in members:
        if member.name not in changes:
            pieces += (b",", view[member.start : member.end])
    pieces += _encode_members(changes)
    return [b"{", *pieces[1:], b"}"]


def append_fields(text: bytes, changes: Mapping[str, Text | None]) -> list[Text]:
    """Does the same without a pass over the text, for an object that has some fields, and none of these."""
    return [memoryview(text)[: text.rindex(b"}")], b"".join([*_encode_members(changes), b"}"])]


def _encode_members(changes: Mapping[str, Text | None]) -> list[Text]:
    """Each has a comma before it."""
    pieces: list[Text] = []
    for name, value in changes.items():
        if value is not None:
            pieces += (b",", b'"%b":' % name.encode(), value)
    return pieces
