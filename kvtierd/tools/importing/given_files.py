"""The files of one import: which of them a command means, and in which of them a line is."""

import os
import re
from collections.abc import Collection, Sequence
from pathlib import Path, PurePosixPath
from typing import Final

from kvtierd.command_lines.unknown_parts import as_written
from kvtierd.tools.importing.found_engine import MAX_FILE_BYTES, unknown_input_error
from kvtierd.tools.importing.owners import read_given_file
from kvtierd.tools.importing.service_files import file_or_template

MAX_FILES: Final = 400  # a mark has room for nine digits of a line
_LINES_PER_FILE: Final = 2 * MAX_FILE_BYTES


class GivenFiles:
    """The paths and texts of the files of one import. The constructor reads them.

    Values and functions travel from one script to another with only their line. So each script is read with a range
    of line numbers of its own, from ``first_line`` on, and ``format_place`` turns such a number back.

    Attributes:
        paths: The files that the operator has named, each once.
        texts: The texts of these files, and of the scripts that units name.
    """

    def __init__(self, paths: Sequence[Path]) -> None:
        # Instances of a systemd template are links to one file, and differ only in what follows the @.
        distinct = {(os.path.realpath(path), path.name.partition("@")[2]): path for path in paths}
        self.paths = list(distinct.values())
        self.texts: dict[Path, str] = {}
        for path in self.paths:
            self.add(path, read_given_file(file_or_template(path), max_bytes=MAX_FILE_BYTES))

    def add(self, path: Path, text: str) -> None:
        """Stores a file's text. Raises ``KvtierError`` (``import.unknown``) for too many files or binary content."""
        if len(self.texts) >= MAX_FILES:
            raise unknown_input_error([f"{path}: at most {MAX_FILES} files are read"])
        if control_character := re.search(r"[\0-\4]", text):
            line = text.count("\n", 0, control_character.start()) + 1
            raise unknown_input_error([f"{path}:{line}: this is not text"])
        self.texts[path] = text

    def first_line(self, path: Path) -> int:
        """Returns the start of the file's own range of line numbers; 1 for a file that is not stored."""
        if path not in self.texts:
            return 1
        return (list(self.texts).index(path) + 1) * _LINES_PER_FILE + 1

    def format_place(self, line: int, default_file: Path) -> str:
        """Returns ``FILE:LINE`` for a number in one of the files' ranges.

        A number below all ranges, as of a compose file, is a line of ``default_file``.
        """
        number, own_line = divmod(line, _LINES_PER_FILE)
        paths = list(self.texts)
        return f"{paths[number - 1] if 0 < number <= len(paths) else default_file}:{own_line}"

    def format_error(self, error: ValueError, default_file: Path) -> str:
        """Returns ``FILE: MESSAGE`` for a parser's error, with the line number as that file counts it."""
        text = str(error)
        number = re.search(r"(?<=\bline )[0-9]{1,9}\b", text)
        if number is None:
            return f"{default_file}: {text}"
        file, _, line = self.format_place(int(number[0]), default_file).rpartition(":")
        return f"{file}: {text.replace(number[0], line)}"

    def find(self, name: str, directory: str, *, exclude: Collection[Path]) -> Path | None:
        """Returns the given file that a command names; ``None`` if no file has that base name.

        The given file may be a copy, so the longest common end of the paths decides.

        Raises:
            ValueError: Several fit equally well.
        """
        named = PurePosixPath(directory, as_written(name))
        equal_parts = {
            path: _count_common_trailing_parts(path, named)
            for path in self.paths
            if path.name == named.name and path not in exclude
        }
        best = [path for path, count in equal_parts.items() if count == max(equal_parts.values())]
        if len(best) > 1:
            raise ValueError(f"{as_written(name)} may be {best[0]} or {best[1]}; give only one of them")
        return best[0] if best else None


def _count_common_trailing_parts(path: Path, named: PurePosixPath) -> int:
    backwards = [Path(os.path.normpath(each)).parts[::-1] for each in (path.absolute(), named)]
    count = 0
    for one, other in zip(*backwards, strict=False):
        if one != other:
            break
        count += 1
    return count
