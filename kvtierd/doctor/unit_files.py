"""Parses systemd unit files and drop-ins to find each effective value and the file that sets it.

systemd's own answer (``systemctl show``) does not say which file a value is from, and says nothing of a unit that
is not loaded.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from kvtierd.host.view import HostView

DIRECTORIES: Final = (
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
)
"""In order of precedence: a file overrides those of the same name in later directories."""
TRUE: Final = frozenset({"1", "yes", "y", "true", "t", "on"})


class Assignment(NamedTuple):
    """One ``key=value`` line of a unit file."""

    file: str
    section: str
    key: str
    value: str


class Unit(NamedTuple):
    """A unit's own file (``None``: there is none), and everything that it and its drop-ins set."""

    file: str | None
    drop_ins: tuple[str, ...]
    assignments: tuple[Assignment, ...]

    def last(self, key: str) -> Assignment | None:
        """The effective assignment of a single-valued key. An empty value resets it to the default."""
        matching = [a for a in self.assignments if a.key == key]
        return matching[-1] if matching and matching[-1].value else None

    def all(self, key: str) -> tuple[Assignment, ...]:
        """The effective assignments of a list-valued key: those after the last empty one."""
        matching = [a for a in self.assignments if a.key == key]
        empty = max((i for i, a in enumerate(matching) if not a.value), default=-1)
        return tuple(matching[empty + 1 :])


def read_unit(view: HostView, name: str, drop_in_directories: Iterable[str] = ()) -> Unit:
    """The unit of this name, with its drop-ins; ``drop_in_directories`` are further ones (``kvtier-.service.d``)."""
    file = next((f"{d}/{name}" for d in DIRECTORIES if view.exists(f"{d}/{name}")), None)
    drop_ins: dict[str, str] = {}
    for directory in DIRECTORIES:
        for below in (*drop_in_directories, f"{name}.d"):
            for entry in view.names(f"{directory}/{below}"):
                if entry.endswith(".conf"):
                    drop_ins.setdefault(entry, f"{directory}/{below}/{entry}")
    ordered = tuple(path for _, path in sorted(drop_ins.items()))
    paths = (file, *ordered) if file else ordered
    assignments = []
    for path in paths:
        assignments += parse(path, view.text(path) or "")
    return Unit(file, ordered, tuple(assignments))


def parse(file: str, text: str) -> list[Assignment]:
    """Parses the assignments of one file and skips other lines. A trailing backslash continues a line."""
    section = ""
    assignments = []
    for line in map(str.strip, re.sub(r"\\\n\s*", " ", text).splitlines()):
        if line.startswith(("#", ";")):
            continue
        if match := re.fullmatch(r"\[([^\]]+)\]", line):
            section = match[1]
        elif "=" in line:
            key, _, value = line.partition("=")
            assignments.append(Assignment(file, section, key.strip(), value.strip()))
    return assignments


def is_on(assignment: Assignment | None) -> bool:
    """Whether a boolean option is set to true."""
    return assignment is not None and assignment.value.lower() in TRUE
