"""Reads the file with the keys of the gateway's clients. Each line is ``KEY`` or ``NAME: KEY``; ``#`` begins a comment."""

from __future__ import annotations

import dataclasses
import hashlib
import re
from collections.abc import Sequence

from kvtierd.base.secrets.files import MIN_SECRET_CHARS, is_secret, read_private_file

MAX_FILE_BYTES = 1024**2
_LINE = re.compile(r"(?:(?P<name>\w[\w .@/-]{0,63}?)\s*(?P<separator>:\s*|\s+))?(?P<key>[^\s:]+)")


@dataclasses.dataclass(frozen=True, slots=True)
class ClientKey:
    """``name`` is "" if the line has none."""

    name: str
    key: str = dataclasses.field(repr=False)


@dataclasses.dataclass(frozen=True, slots=True)
class OldLines:
    """The lines that the file had when only its last word counted. For as long as they are unchanged, that still holds.

    Attributes:
        lines, key: Digests of each line, and of that word.
    """

    lines: Sequence[str] = ()
    key: str = ""

    @classmethod
    def of(cls, text: str) -> OldLines:
        """Returns none for a file that means the same by both rules."""
        words = text.split()
        if len(words) <= 1:
            return cls()
        return cls([digest_key(line) for line in _list_lines(text) if line], digest_key(words[-1]))


def digest_key(key: str) -> str:
    return hashlib.sha256(key.encode(errors="replace")).hexdigest()


def read_client_keys(path: str, old_lines: OldLines) -> list[ClientKey]:
    """Raises ``OSError`` or ``ValueError``, as ``read_secret`` does."""
    return parse_client_keys(read_private_file(path, MAX_FILE_BYTES), old_lines)


def parse_client_keys(text: str, old_lines: OldLines) -> list[ClientKey]:
    """Returns at least one key. Raises ``ValueError``, which names a line by its number and never quotes it."""
    keys: dict[str, ClientKey] = {}
    for number, line in enumerate(_list_lines(text), start=1):
        if line and digest_key(line) in old_lines.lines:
            last_word = line.split()[-1]
            if digest_key(last_word) == old_lines.key and is_secret(last_word):
                keys.setdefault(last_word, ClientKey("", last_word))
        elif content := line.partition("#")[0].strip():
            found = _parse_line(content, number)
            if keys.setdefault(found.key, found).name not in {"", found.name}:
                raise ValueError(f"line {number} has the key of an earlier line under another name")
            keys[found.key] = found
    if not keys:
        raise ValueError("it has no key")
    return list(keys.values())


def find_sleeping_lines(text: str, old_lines: OldLines) -> list[int]:
    """Returns the numbers of the lines that look like a key, but are none because they were none before."""
    return [
        number
        for number, line in enumerate(_list_lines(text), start=1)
        if line and not line.startswith("#") and digest_key(line) in old_lines.lines
        if is_secret(line.split()[-1]) and digest_key(line.split()[-1]) != old_lines.key
    ]


def _list_lines(text: str) -> list[str]:
    return [" ".join(line.split()) for line in text.removeprefix("\ufeff").splitlines()]


def _parse_line(line: str, number: int) -> ClientKey:
    match = _LINE.fullmatch(line)
    if match is None or not is_secret(match["key"]):
        raise ValueError(
            f"line {number} is neither KEY nor NAME: KEY, with a key of at least {MIN_SECRET_CHARS} letters, digits"
            " and -._~+/="
        )
    name = match["name"] or ""
    # Taken the wrong way round, the name would open the gateway and the key would be logged.
    if any(map(is_secret, name.split())) and ":" not in match["separator"]:
        raise ValueError(f"line {number} has two words that could be the key; write NAME: KEY")
    return ClientKey(name, match["key"])
