"""The files of one import: which of them a command means, and in which of them a line is."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Sequence
from pathlib import Path, PurePosixPath
from typing import Final

from kvtierd.command_lines.words import as_written
from kvtierd.importing.found import MAX_FILE_BYTES, unknown_error
from kvtierd.importing.owners import read_given
from kvtierd.importing.service_files import file_or_template

MAX_FILES: Final = 400  # a mark has room for nine digits of a line
_LINES_PER_FILE: Final = 2 * MAX_FILE_BYTES


class GivenFiles:
    """Holds their texts.

    Values and functions travel from one script to another with only their line. So each script is read with a range
    of line numbers of its own, from ``first_line`` on, and ``place`` turns such a number back.

    Attributes:
        paths: Those that the operator has named, each once.
        texts: Of these, and of the scripts that units name.
    """

    def __init__(self, paths: Sequence[Path]) -> None:
        # Instances of a systemd template are links to one file, and differ only in what follows the @.
        distinct = {(os.path.realpath(path), path.name.partition("@")[2]): path for path in paths}
        self.paths = list(distinct.values())
        self.texts: dict[Path, str] = {}
        for path in self.paths:
            self.add(path, read_given(file_or_template(path), max_bytes=MAX_FILE_BYTES))

    def add(self, path: Path, text: str) -> None:
        if len(self.texts) >= MAX_FILES:
            raise unknown_error([f"{path}: at most {MAX_FILES} files are read"])
        if control_character := re.search(r"[\0-\4]", text):
            line = text.count("\n", 0, control_character.start()) + 1
            raise unknown_error([f"{path}:{line}: this is not text"])
        self.texts[path] = text

    def first_line(self, path: Path) -> int:
        if path not in self.texts:
            return 1
        return (list(self.texts).index(path) + 1) * _LINES_PER_FILE + 1

    def place(self, line: int, otherwise: Path) -> str:
        """``FILE:LINE``. A number below all ranges, as of a compose file, is a line of ``otherwise``."""
        number, own_line = divmod(line, _LINES_PER_FILE)
        paths = list(self.texts)
        return f"{paths[number - 1] if 0 < number <= len(paths) else otherwise}:{own_line}"

    def explain(self, error: ValueError, otherwise: Path) -> str:
        """A reader's error with its file, and with the line as that file counts it."""
        text = str(error)
        number = re.search(r"(?<=\bline )[0-9]{1,9}\b", text)
        if number is None:
            return f"{otherwise}: {text}"
        file, _, line = self.place(int(number[0]), otherwise).rpartition(":")
        return f"{file}: {text.replace(number[0], line)}"

    def find(self, name: str, directory: str, *, besides: Collection[Path]) -> Path | None:
        """The given file that a command names. It may be a copy, so the longest equal end of the paths decides.

        Raises:
            ValueError: Several fit equally well.
        """
        named = PurePosixPath(directory, as_written(name))
        equal_parts = {
            path: _equal_last_parts(path, named)
            for path in self.paths
            if path.name == named.name and path not in besides
        }
        best = [path for path, count in equal_parts.items() if count == max(equal_parts.values())]
        if len(best) > 1:
            raise ValueError(f"{as_written(name)} may be {best[0]} or {best[1]}; give only one of them")
        return best[0] if best else None


def _equal_last_parts(path: Path, named: PurePosixPath) -> int:
    backwards = [Path(os.path.normpath(each)).parts[::-1] for each in (path.absolute(), named)]
    count = 0
    for one, other in zip(*backwards, strict=False):
        if one != other:
            break
        count += 1
    return count
