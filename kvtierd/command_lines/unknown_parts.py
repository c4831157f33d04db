"""Words with parts that cannot be known. Pure.

A *mark* stands in a word for a part such as ``$(hostname)``, and encodes its line and reason. It travels through
variables like other text, so it matters only if it reaches a command that somebody asks about.
"""

import re
from typing import Final, NamedTuple

NOT_SET: Final = "is not set in the file"
IS_ARGUMENT: Final = "is an argument of the script"
MISSING_ARGUMENT: Final = "is empty, since the script gets fewer arguments"
OWN_ADDRESS: Final = "going by this host's addresses; another host needs an import of its own"
NOT_READ: Final = "is an expansion that is not read"
PASTE_ARTIFACT: Final = re.compile(r"[\xa0\u200b\u202f\u3000\x1b]|^[\u2013\u2014\u2018\u2019\u201c\u201d]")
"""What a word processor or web page makes of blanks, hyphens and quotes."""
_MAX_FIELD_CHARS: Final = 200
# A mark is the fields of an UnknownPart, with separators between them and an edge on either side.
MARK_EDGE: Final = "\0"
_SEPARATOR: Final = "\1"
_ESCAPE: Final = "\4"
_MARK: Final = re.compile(r"\x00([0-9]{1,9})\x01([^\x00\x01]*)\x01([^\x00\x01]*)\x01([01])\x00")
_ESCAPES: Final = {code: f"{_ESCAPE}{code:02x}" for code in range(128) if not re.match(r"[\w/.-]", chr(code))}


class UnknownPart(NamedTuple):
    """A part of a file whose value cannot be known, such as ``UnknownPart(4, "$1", IS_ARGUMENT)``."""

    line: int
    text: str
    why: str
    cuts_short: bool = False  # a shell would end the command here

    def to_mark(self) -> str:
        """Returns the fields encoded as a mark, a text that can stand within a word.

        A mark has no blanks or quotes, so it stays whole if ``sh -c`` reads the word again.
        """
        fields = (
            str(self.line),
            _encode_field(as_written(self.text)),
            _encode_field(self.why),
            f"{self.cuts_short:d}",
        )
        return MARK_EDGE + _SEPARATOR.join(fields) + MARK_EDGE


class UnknownWords(str):
    """A word with a mark that may stand for any number of words, so that the positions after it are unknown too."""

    __slots__ = ()


def _encode_field(text: str) -> str:
    """Returns the text cut to ``_MAX_FIELD_CHARS``, with blanks and the shell's special characters escaped."""
    return re.sub(r"\s", " ", text[:_MAX_FIELD_CHARS]).translate(_ESCAPES)


def _decode_field(field: str) -> str:
    return re.sub(_ESCAPE + "([0-9a-f]{2})", lambda match: chr(int(match[1], 16)), field)


def is_known(*words: str) -> bool:
    """Returns whether none of the words has the mark of an unknown part."""
    return not any(MARK_EDGE in word for word in words)


def first_mark(word: str) -> str:
    """Returns the word's first mark, still encoded, to pass on to what is derived from it; "" if it has none."""
    match = _MARK.search(word)
    return match[0] if match else ""


def find_unknown_parts(word: str) -> list[UnknownPart]:
    """Returns the unknown parts that the word's marks encode, in order."""
    return [
        UnknownPart(int(line), _decode_field(text), _decode_field(why), cuts_short == "1")
        for line, text, why, cuts_short in _MARK.findall(word)
    ]


def as_written(word: str) -> str:
    """Returns the word with each mark replaced by the text that the file has there, such as ``$(hostname)``."""
    return _MARK.sub(lambda match: _decode_field(match[2]), word)
