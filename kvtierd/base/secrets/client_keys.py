"""Reads the file with the keys of the gateway's clients.

Each line is ``KEY`` or ``NAME: KEY``, and then perhaps ``batch``, ``cache=NAME`` and ``models=NAME,NAME``. ``#`` begins
a comment.
"""

import dataclasses
import functools
import hashlib
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from kvtierd.base.secrets.files import MIN_SECRET_CHARS, is_secret, read_private_file

MAX_FILE_BYTES = 16 * 1024**2
_NAME = r"\w[\w .@/-]{0,63}?"
_LINE = re.compile(rf"(?:(?P<name>{_NAME})\s*(?P<separator>:\s*|\s+))?(?P<key>[^\s:]+)")
_COMMENT = re.compile(r"(?:^| )#.*")
_OPTION = re.compile(r"batch|cache=\w[\w.@/-]{0,63}|models=[^,]+(?:,[^,]+)*")
_WORD = re.compile(r"[a-z]*+(?:[A-Z]++[a-z]{3,}+)*+[A-Z]*+\d{0,4}|k8s")
_BASE64_WITH_PADDING = re.compile(r"[A-Za-z0-9+/]+={1,2}")
_UNSPEAKABLE = re.compile(r"[b-df-hj-np-tv-xz]{6}|[aeiou]{4}", re.IGNORECASE)


@dataclasses.dataclass(frozen=True, slots=True)
class ClientKey:
    """One line.

    Attributes:
        name: That of its team; "" if the line has none.
        cache: The team whose cache it uses in place of its own; "" for none.
        models: The only ones that it opens; none means all.
    """

    name: str
    key: str = dataclasses.field(repr=False)
    is_batch: bool = False
    cache: str = ""
    models: frozenset[str] = frozenset()

    @property
    def options(self) -> list[str]:
        """The words after the key, in one spelling."""
        words = ["batch"] if self.is_batch else []
        words += [f"cache={self.cache}"] if self.cache else []
        words += [f"models={','.join(sorted(self.models))}"] if self.models else []
        return words


class KeyFile(NamedTuple):
    """A file's keys.

    Attributes:
        doubts: A sentence for each line that can be read in two ways, and so opens nothing. kvtierd refuses a file
            with one. A gateway that has to start with it serves the other keys, since 0.7.0 took such lines.
    """

    keys: Sequence[ClientKey]
    doubts: Sequence[str] = ()


class _DoubtError(ValueError):
    pass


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


def read_client_keys(path: str, old_lines: OldLines) -> KeyFile:
    """Raises ``OSError`` or ``ValueError``, as ``read_secret`` does."""
    return parse_client_keys(read_private_file(path, MAX_FILE_BYTES), old_lines)


def parse_client_keys(text: str, old_lines: OldLines) -> KeyFile:
    """Finds at least one key. Raises ``ValueError``, which names a line by its number and never quotes it."""
    return _parse_file(text, frozenset(old_lines.lines), old_lines.key)


@functools.lru_cache(maxsize=1)  # a retired gateway asks for each request
def _parse_file(text: str, old_digests: frozenset[str], old_key_digest: str) -> KeyFile:
    lines = _list_lines(text)
    contents = [_COMMENT.sub("", line) for line in lines]
    has_several = sum(map(_has_letters, contents)) > 1
    keys: dict[str, ClientKey] = {}
    doubts = []
    for number, (line, content) in enumerate(zip(lines, contents, strict=True), start=1):
        if line and old_digests and digest_key(line) in old_digests:
            last_word = line.split()[-1]
            if digest_key(last_word) == old_key_digest and is_secret(last_word) and _has_letters(last_word):
                keys.setdefault(last_word, ClientKey("", last_word))
        elif _has_letters(content):
            try:
                _add_key(keys, _parse_line(content, may_be_heading=has_several))
            except _DoubtError as doubt:
                doubts.append(f"line {number} {doubt}")
            except ValueError as error:
                raise ValueError(f"line {number} {error}") from None
    if not keys:
        raise ValueError(doubts[0] if doubts else "it has no key")
    return KeyFile(tuple(keys.values()), tuple(doubts))


def _add_key(keys: dict[str, ClientKey], found: ClientKey) -> None:
    earlier = keys.get(found.key, found)
    if earlier.name not in {"", found.name}:
        raise ValueError("has the key of an earlier line under another name")
    if earlier.options != found.options:
        raise ValueError("has the key of an earlier line with other words")
    keys[found.key] = found


def find_sleeping_lines(text: str, old_lines: OldLines) -> list[int]:
    """Returns the numbers of the lines that look like a key, but are none because they were none before."""
    numbers = []
    for number, line in enumerate(_list_lines(text), start=1):
        if not line or line.startswith("#"):
            continue
        last_word = line.split()[-1]
        is_unchanged = digest_key(line) in old_lines.lines
        was_the_key = digest_key(last_word) == old_lines.key
        if is_unchanged and is_secret(last_word) and not was_the_key:
            numbers.append(number)
    return numbers


def _list_lines(text: str) -> list[str]:
    return [" ".join(line.split()) for line in text.removeprefix("\ufeff").splitlines()]


def _parse_line(line: str, *, may_be_heading: bool) -> ClientKey:
    line, options = _split_options(line)
    line, mark, _ = line.partition("#")
    match = _LINE.fullmatch(line.strip())
    if match is None or not is_secret(match["key"]):
        raise ValueError(
            f"is neither KEY nor NAME: KEY, with a key of at least {MIN_SECRET_CHARS} letters, digits and -._~+/=;"
            " after it may come batch, cache=NAME and models=NAME,NAME"
        )
    name = match["name"] or ""
    key = match["key"]
    has_colon = ":" in (match["separator"] or "")
    # Taken the wrong way round, the name would open the gateway and the key would be logged.
    if any(map(is_secret, name.split())) and not has_colon:
        raise ValueError("has two words that could be the key; write NAME: KEY")
    if is_secret(name) and not _reads_as_words(name) and _reads_as_words(key):
        raise _DoubtError("seems to have its key before its name; write NAME: KEY")
    if mark:
        raise _DoubtError("has a # in its key; use a key without one, or put a space before a comment")
    variable, _, value = key.partition("=")
    if (
        is_secret(value)
        and _reads_as_words(variable)
        and _has_letters(variable)
        and not value.startswith("=")
    ):
        raise _DoubtError("looks like NAME=KEY; write NAME: KEY")
    if may_be_heading and not has_colon and not options and _reads_as_words(key):
        raise _DoubtError("looks like a heading; put # before it, or if it is a key, write NAME: KEY")
    return ClientKey(name, key, **options)


def _split_options(line: str) -> tuple[str, dict[str, Any]]:
    """Returns the line up to its key, and the fields of a ``ClientKey`` that the words after it set."""
    words = line.split(" ")
    options: dict[str, Any] = {}
    while len(words) > 1 and _OPTION.fullmatch(words[-1]):
        option, _, value = words.pop().partition("=")
        if option == "batch":
            options["is_batch"] = True
        elif option in options:
            raise ValueError(f"has {option}= twice")
        else:
            options[option] = frozenset(value.split(",")) if option == "models" else value
    return " ".join(words), options


def _has_letters(line: str) -> bool:
    """A divider has none, nor digits."""
    return any(map(str.isalnum, line))


def _reads_as_words(text: str) -> bool:
    """Tells what people write, such as ``ml-platform-team2``, from what a generator draws."""
    if text.startswith("sk-") or _BASE64_WITH_PADDING.fullmatch(text):
        return False
    parts = re.split(r"[\W_]+", text)
    return all(_WORD.fullmatch(part) and not _UNSPEAKABLE.search(part) for part in parts)
