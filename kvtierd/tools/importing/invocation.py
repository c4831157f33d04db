"""A command on its way from a file, through wrappers and containers, to an engine."""

import dataclasses
import posixpath
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, Self

from kvtierd.command_lines.unknown_parts import as_written, find_unknown_parts
from kvtierd.tools.importing.found_engine import FoundEngine

MAX_RECORDED_ITEMS: Final = 60
MAX_SHOWN_CHARS: Final = 80


@dataclasses.dataclass(frozen=True, slots=True)
class Invocation(FoundEngine):
    """A command that may turn out to be an engine. What it has collected matters only then.

    Attributes:
        dropped: What is not taken over, with its place.
        lost_variables: Variables that a wrapper has removed, with that wrapper's name.
        faults: What stops the import. Each begins with its place.
        is_conditional: Whether it runs only under a condition.
        depth: The number of wrappers, shells and containers around it.
        assumed_directory: What ``$PWD`` is taken to be in a script that it starts, if ``directory`` is not known.
    """

    dropped: Mapping[str, str] = dataclasses.field(default_factory=dict)
    lost_variables: Mapping[str, str] = dataclasses.field(default_factory=dict)
    faults: tuple[str, ...] = ()
    is_conditional: bool = False
    depth: int = 0
    assumed_directory: str = ""

    @property
    def program(self) -> str:
        """The base name of the first word; only ``NAME=`` if that word is an assignment."""
        word = as_written(self.argv[0]) if self.argv else ""
        misplaced_assignment = re.match(r"\w+=", word)  # its value may be a secret
        return misplaced_assignment[0] if misplaced_assignment else posixpath.basename(word)

    @property
    def file(self) -> Path:
        """The file that contains the command."""
        return Path(self.where.rpartition(":")[0])

    def with_source(self, file: Path) -> Self:
        """Returns a copy with the file added to ``sources``, unless it is there already."""
        return dataclasses.replace(self, sources=tuple(dict.fromkeys((*self.sources, file))))

    def absolute_path(self, name: str) -> str:
        """Resolves a path against the command's directory; returns "" if the result is not known."""
        if find_unknown_parts(name):
            return ""
        path = posixpath.join(self.directory, name)
        return posixpath.normpath(path) if path.startswith("/") else ""

    def with_argv(self, argv: Iterable[str]) -> Self:
        return dataclasses.replace(self, argv=tuple(argv))

    def with_dropped(self, *words: str) -> Self:
        """Returns a copy that lists these words in ``dropped``, as one item that is not taken over.

        ``argv`` does not change. Items beyond ``MAX_RECORDED_ITEMS`` are summed up as one.
        """
        text = as_written(" ".join(word for word in words if word))
        if len(self.dropped) >= MAX_RECORDED_ITEMS:
            text = "further commands"
        if text in self.dropped:
            return self
        return dataclasses.replace(self, dropped={**self.dropped, text: self.where})

    def with_remark(self, text: str) -> Self:
        """Returns a copy with one more remark, prefixed with the command's place."""
        return dataclasses.replace(self, remarks=(*self.remarks, f"{self.where}: {text}"))

    def with_faults(self, *faults: str) -> Self:
        """Returns a copy with these faults appended, up to ``MAX_RECORDED_ITEMS`` in all."""
        return dataclasses.replace(self, faults=(*self.faults, *faults)[:MAX_RECORDED_ITEMS])

    def with_setting(self, key: str, value: object) -> Self:
        return dataclasses.replace(self, settings={**self.settings, key: value})

    def with_directory(self, name: str) -> Self:
        """Returns a copy as after ``cd name``; the directory is "" if its absolute path is not known."""
        return dataclasses.replace(self, directory=self.absolute_path(name), assumed_directory="")

    def with_user(self, user: str) -> Self:
        """Returns a copy that runs as this user; on the host, root is stored as "".

        In a container that sets docker's ``--user``, since the field ``user`` is who runs docker's client.
        """
        if self.container is None:
            return dataclasses.replace(self, user="" if user in {"root", "0"} else user)
        others = [option for option in self.container.options if option[0] != "user"]
        container = dataclasses.replace(self.container, options=(*others, ("user", user)))
        return dataclasses.replace(self, container=container)

    def without_variables(self, names: Iterable[str]) -> Self:
        """Returns a copy without these variables, noting in ``lost_variables`` that this program removed them."""
        lost = dict.fromkeys((name for name in names if name in self.env), self.program)
        env = {name: value for name, value in self.env.items() if name not in lost}
        return dataclasses.replace(self, env=env, lost_variables={**self.lost_variables, **lost})

    def variables_removed_by(self, wrapper: str) -> list[str]:
        """Returns the names of the variables that the wrapper has removed and nothing has set again."""
        return [name for name, by in self.lost_variables.items() if by == wrapper and name not in self.env]

    def all_remarks(self) -> tuple[str, ...]:
        """Returns ``remarks`` plus remarks on the removed variables and dropped items, without duplicates."""
        remarks = list(self.remarks)
        for wrapper in dict.fromkeys(self.lost_variables.values()):
            names = self.variables_removed_by(wrapper)
            if names:
                remarks.append(f"not taken over, since {wrapper} does not pass them on: {', '.join(names)}")
        items_by_file: dict[str, list[str]] = {}
        for text, where in self.dropped.items():
            file, _, line = where.rpartition(":")
            shown = text if len(text) <= MAX_SHOWN_CHARS else f"{text[:MAX_SHOWN_CHARS]}..."
            if line.isdecimal():
                items_by_file.setdefault(file, []).append(f"{shown} (line {line})")
            else:
                items_by_file.setdefault(where, []).append(shown)
        remarks += [
            f"not taken over from {file}: {', '.join(items)}" for file, items in items_by_file.items()
        ]
        return tuple(dict.fromkeys(remarks))
