"""Masks secrets in text and JSON values that are displayed or leave the host. Pure.

``kvtierd.base.secrets.rules`` defines what looks like a secret; the host's known secrets are masked too. In doubt it masks
too much.
"""

import functools
import itertools
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, cast

from kvtierd.base.secrets.files import MASK
from kvtierd.base.secrets.rules import SECRET_FORMS, is_no_secret, is_secret_name
from kvtierd.base.secrets.text import OPTION, mask_named_values

MIN_KNOWN_CHARS: Final = 6

_OPTION: Final = re.compile(OPTION)
_URL_PASSWORD: Final = re.compile(r"://[^/:]*:(.+)@")
_FORMS: Final = [re.compile(form, re.VERBOSE) for form in SECRET_FORMS]


class Redactor:
    """A callable that returns its argument, text or JSON values, with the secrets masked.

    Args:
        known: Secrets that this host holds; masked wherever they occur. Those shorter than six characters would
            match ordinary words, and are masked only as a whole text, in quotes, or after ``=``.
    """

    def __init__(self, known: Iterable[str] = ()) -> None:
        # The longest first, or a secret that begins with another one would be masked only in part.
        words = sorted({form for word in known for form in _written_forms(word)}, key=len, reverse=True)
        self._known = re.compile("|".join(map(_pattern_of_known, words))) if words else None

    def __call__[T](self, value: T) -> T:
        """Returns ``value`` with ``***`` for each secret. In JSON values, names and command lines are understood.

        The result is a copy, in which tuples have become lists. The keys of mappings are never masked.
        """
        # Many units have the same options and variables.
        redact_text = self._redact_text if isinstance(value, str) else functools.cache(self._redact_text)
        return cast("T", _map_strings(value, "", lambda _: MASK, redact_text))

    def finds_known(self, text: str) -> bool:
        """Returns whether one of the known secrets occurs in the text."""
        return self._known is not None and self._known.search(text) is not None

    def _redact_text(self, text: str) -> str:
        if "\0" in text:  # as /proc has command lines and environments
            return "\0".join(self(text.split("\0")))
        if self._known is not None:
            text = self._known.sub(MASK, text)
        for form in _FORMS:
            text = form.sub(_mask_group, text)
        return mask_named_values(text)


redact: Final = Redactor()
"""A redactor that goes by patterns only."""


class SecretIndex:
    """Finds which of many secrets a text holds, where a ``Redactor`` would mask them, in time linear in the text."""

    def __init__(self, secrets: Iterable[str]) -> None:
        self._secrets_by_form: dict[str, set[str]] = {}
        for secret in secrets:
            for form in _written_forms(secret):
                self._secrets_by_form.setdefault(form, set()).add(secret)
        self._lengths_by_head: dict[str, set[int]] = {}
        for form in self._secrets_by_form:
            self._lengths_by_head.setdefault(form[:MIN_KNOWN_CHARS], set()).add(len(form))
        self._head_lengths = {len(head) for head in self._lengths_by_head}

    def find_in(self, text: str) -> set[str]:
        """Returns the secrets that occur in the text, also those that overlap."""
        found: set[str] = set()
        for form in self._secrets_by_form.keys() & self._list_candidates(text):
            if len(form) >= MIN_KNOWN_CHARS or re.search(_pattern_of_known(form), text):
                found |= self._secrets_by_form[form]
        return found

    def _list_candidates(self, text: str) -> Iterator[str]:
        """Yields the parts of the text that have the first characters and the length of a secret's form."""
        for start, head_length in itertools.product(range(len(text)), self._head_lengths):
            for length in self._lengths_by_head.get(text[start : start + head_length], ()):
                yield text[start : start + length]


def _written_forms(secret: str) -> Iterator[str]:
    """Yields a secret as it is, as JSON, Python and a shell quote it, and its parts that are printed alone."""
    if not secret.strip():
        return
    in_json = json.dumps(secret)[1:-1]
    yield from (secret, in_json, json.dumps(in_json)[1:-1], json.dumps(secret, ensure_ascii=False)[1:-1])
    yield from (repr(secret)[1:-1], secret.replace("'", """'"'"'"""))
    parts = [*secret.splitlines(), *_URL_PASSWORD.findall(secret)]
    yield from (part.strip() for part in parts if len(part.strip()) >= MIN_KNOWN_CHARS)


def _pattern_of_known(secret: str) -> str:
    if len(secret) >= MIN_KNOWN_CHARS:
        return re.escape(secret)
    return rf"""\A{re.escape(secret)}\Z|(?<=[="']){re.escape(secret)}(?![^\s"'\\])"""


def secrets_in(value: Any) -> set[str]:
    """Returns the secrets in JSON values, recognised by their field or option names."""
    secret_values = set()

    def collect_and_mask(secret: str) -> str:
        secret_values.add(secret)
        return MASK

    _map_strings(value, "", collect_and_mask, str)
    return secret_values


def _map_strings(
    value: Any, name: str, map_secret: Callable[[str], str], map_text: Callable[[str], str]
) -> Any:
    """Returns a copy of a JSON value with ``map_secret`` applied to secrets and ``map_text`` to other strings.

    ``name`` is the enclosing field or option if that names a secret, else "".
    """
    if isinstance(value, Mapping):
        return {
            key: _map_strings(inner, name or _secret_name_or_empty(str(key)), map_secret, map_text)
            for key, inner in value.items()
        }
    if isinstance(value, list | tuple):
        return _map_list_items(value, name, map_secret, map_text)
    if name and isinstance(value, str | int) and not is_no_secret(name, str(value)):
        return map_secret(str(value))
    return map_text(value) if isinstance(value, str) else value


def _map_list_items(
    items: Iterable[Any], name: str, map_secret: Callable[[str], str], map_text: Callable[[str], str]
) -> list[Any]:
    """Applies ``_map_strings`` to a list, which may be a command line (``["--api-key", "A"]``) or an environment."""
    secret_option = ""  # the option whose values are being read, if it names a secret
    replaced = []
    for item in items:
        word, equals, rest = item.partition("=") if isinstance(item, str) else ("", "", "")
        is_option = _OPTION.match(word) is not None
        is_assignment = equals and re.fullmatch(r"[\w.-]+", word)
        if is_assignment and not name and is_secret_name(word):
            replaced.append(f"{word}={_map_strings(rest, word, map_secret, map_text)}")
        elif name or is_option:
            replaced.append(_map_strings(item, name, map_secret, map_text))
        else:
            replaced.append(_map_strings(item, secret_option, map_secret, map_text))
        if is_option:
            secret_option = "" if equals else _secret_name_or_empty(word)
    return replaced


def _secret_name_or_empty(name: str) -> str:
    return name if is_secret_name(name) else ""


def _mask_group(match: re.Match[str]) -> str:
    """Returns the matched text with ``***`` in place of the group ``secret``."""
    # Every pattern in ``SECRET_FORMS`` must have this group.
    start, end = match.span("secret")
    return match.string[match.start() : start] + MASK + match.string[end : match.end()]
