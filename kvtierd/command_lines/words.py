"""Words with parts that cannot be known. Pure.

A *mark* stands in a word for a part such as ``$(hostname)``, and holds its line and reason. It travels through
variables like other text, so it matters only if it reaches a command that somebody asks about.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

NOT_SET: Final = "is not set in the file"
IS_ARGUMENT: Final = "is an argument of the script"
MISSING_ARGUMENT: Final = "is empty, since the script gets fewer arguments"
NOT_READ: Final = "is an expansion that is not read"
PASTE_MARK: Final = re.compile(r"[\xa0\u200b\u202f\u3000\x1b]|^[\u2013\u2014\u2018\u2019\u201c\u201d]")
"""What a word processor or web page makes of blanks, hyphens and quotes."""
_MAX_FIELD_CHARS: Final = 200
# A mark is the fields of an Unknown, with separators between them and an edge on either side.
MARK_EDGE: Final = "\0"
_SEPARATOR: Final = "\1"
_ESCAPE: Final = "\4"
_MARK: Final = re.compile(r"\x00([0-9]{1,9})\x01([^\x00\x01]*)\x01([^\x00\x01]*)\x01([01])\x00")
_ESCAPES: Final = {code: f"{_ESCAPE}{code:02x}" for code in range(128) if not re.match(r"[\w/.-]", chr(code))}


class Unknown(NamedTuple):
    """A part of a file whose value cannot be known, such as ``Unknown(4, "$1", "is an argument of the script")``."""

    line: int
    text: str
    why: str
    cuts_short: bool = False  # a shell would end the command here

    def mark(self) -> str:
        """Encodes it as a part of a word, without blanks or quotes: it stays whole if ``sh -c`` reads the word again."""
        fields = (str(self.line), _encode(as_written(self.text)), _encode(self.why), f"{self.cuts_short:d}")
        return MARK_EDGE + _SEPARATOR.join(fields) + MARK_EDGE


class UnknownWords(str):
    """A word with a mark that may stand for any number of words, so that the positions after it are unknown too."""

    __slots__ = ()


def _encode(text: str) -> str:
    return re.sub(r"\s", " ", text[:_MAX_FIELD_CHARS]).translate(_ESCAPES)


def _decode(field: str) -> str:
    return re.sub(_ESCAPE + "([0-9a-f]{2})", lambda match: chr(int(match[1], 16)), field)


def is_known(*words: str) -> bool:
    """Whether none of the words has a mark."""
    return not any(MARK_EDGE in word for word in words)


def first_mark(word: str) -> str:
    """The mark to pass on to what is derived from this word; empty if it has none."""
    match = _MARK.search(word)
    return match[0] if match else ""


def unknowns(word: str) -> list[Unknown]:
    """What is not known of a word."""
    return [
        Unknown(int(line), _decode(text), _decode(why), cuts_short == "1")
        for line, text, why, cuts_short in _MARK.findall(word)
    ]


def as_written(word: str) -> str:
    """The word with its unknown parts as the file has them."""
    return _MARK.sub(lambda match: _decode(match[2]), word)
