"""Whether what was offered still works: adding is free, taking away and changing are not.

A surface is made of mappings (of names), lists (of words: each may stay, more may come) and single values. A value that is
not there is ``None``.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

LEAST = {"min", "min_length", "min_items"}
MOST = {"max", "max_length", "max_items"}


class Break(NamedTuple):
    """One thing that is gone or changed: its place, and what happened to it."""

    what: str
    how: str

    def __str__(self) -> str:
        return f"{self.what}: {self.how}"


def breaks(old: Any, new: Any, place: tuple[str, ...] = ()) -> Iterator[Break]:
    """Everything for which those who used the old surface have to change something."""
    what = " > ".join(place)
    if isinstance(old, dict) and isinstance(new, dict):
        for name in sorted(old.keys() | new.keys()):
            before, after = old.get(name), new.get(name)
            if before is None and isinstance(after, dict):
                if after.get("required"):
                    yield Break(" > ".join((*place, name)), "is new and required")
            elif name == "default":
                if before != after and not old.get("required"):
                    yield Break(" > ".join((*place, name)), f"was {before!r}, is {after!r}")
            elif not (before is None and isinstance(after, list)):
                yield from breaks(before, after, (*place, name))
    elif isinstance(old, dict | list) and new is None:
        yield Break(what, "is gone")
    elif isinstance(old, list) and isinstance(new, list):
        if gone := [str(word) for word in old if word not in new]:
            yield Break(what, f"no longer has {', '.join(gone)}")
    elif old != new and not _wider(place[-1], old, new):
        yield Break(what, f"was {old!r}, is {new!r}")


def _wider(name: str, old: Any, new: Any) -> bool:
    """Whether a rule has only become laxer."""
    if name == "required":
        return not new
    if name in LEAST | MOST:
        return new is None or (old is not None and (new < old if name in LEAST else new > old))
    return name == "pattern" and new is None
