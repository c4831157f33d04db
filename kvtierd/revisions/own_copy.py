"""Finds what an operator's copy of the settings would undo, and brings the copy up to date. Pure."""

import difflib
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from kvtierd.settings.syntax import SyntaxFault, parse_toml

_Key = tuple[str, ...]


class _Edit(NamedTuple):
    """These lines stand in place of the base's from ``start`` up to ``end``."""

    start: int
    end: int
    lines: tuple[str, ...]


def find_undone_keys(base: str, newest: str, own: str, *, is_way_back: bool = False) -> list[str]:
    """Returns the settings that the cluster has changed since ``base``, and in which the copy has not followed.

    With ``is_way_back``, ``base`` was withdrawn. Any other value than the bad one is then a correction.
    """
    before, now, mine = map(_flatten, (base, newest, own))
    changed = [key for key in before | now if before.get(key) != now.get(key)]
    if is_way_back:
        undone = [key for key in changed if mine.get(key) == before.get(key)]
    else:
        undone = [key for key in changed if mine.get(key) != now.get(key)]
    tables = {key[:-1] for key in undone}
    return sorted(".".join(key) for key in undone if key not in tables)


def count_differences(one: str, other: str) -> int:
    """Counts the settings with other values."""
    return len(find_undone_keys(one, other, one))


def may_predate(own: str, text: str, changes: Iterable[str]) -> bool:
    """Returns whether the copy differs from a revision's text in a setting that one of its ``changes`` names."""
    # The line "engine" only lists the engines' names, and each new one has lines of its own.
    changed = {line.partition(": ")[0] for line in changes} - {"engine"}
    differing = find_undone_keys(own, text, own)
    return any(f"{key}.".startswith(f"{name}.") for key in differing for name in changed)


def merge_edits(base: str, newest: str, own: str) -> str | None:
    """Returns ``newest`` with the copy's edits of ``base``; ``None`` if both have changed the same lines or settings."""
    lines = base.splitlines()
    merged: list[str] = []
    position = 0
    for start, end, new_lines in sorted({*_list_edits(lines, newest), *_list_edits(lines, own)}):
        if start < position:
            return None
        merged += [*lines[position:start], *new_lines]
        position = end
    text = "".join(f"{line}\n" for line in (*merged, *lines[position:]))
    # Lines that fit together can still put a key into another table, or set it twice.
    has_both = not find_undone_keys(base, newest, text) and not find_undone_keys(base, own, text)
    return text if has_both and not isinstance(parse_toml(text.removeprefix("\ufeff")), SyntaxFault) else None


def _list_edits(lines: Sequence[str], text: str) -> Iterator[_Edit]:
    new_lines = text.splitlines()
    for kind, start, end, new_start, new_end in difflib.SequenceMatcher(None, lines, new_lines).get_opcodes():
        if kind != "equal":
            yield _Edit(start, end, tuple(new_lines[new_start:new_end]))


def _flatten(text: str) -> dict[_Key, object]:
    tables = parse_toml(text.removeprefix("\ufeff"))
    return {} if isinstance(tables, SyntaxFault) else dict(_list_values((), tables))


def _list_values(key: _Key, value: object) -> Iterator[tuple[_Key, object]]:
    """Engines and peers go by their names."""
    if isinstance(value, list) and value and all(isinstance(each, dict) and "name" in each for each in value):
        value = {str(each["name"]): each for each in value}
    if isinstance(value, dict):
        yield key, "a table"  # an empty one, such as [gateway], means something too
        for name, inner in value.items():
            yield from _list_values((*key, name), inner)
    else:
        yield key, value
