"""Puts a systemd service together from its file and drop-ins, or from the output of ``systemctl cat``. Blocking."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvtierd.command_lines.unit_file import Assignment, Unit, parse
from kvtierd.doctor.unit_files import DIRECTORIES
from kvtierd.importing.found import read_named

MAX_NAMED_FILES: Final = 32
MAX_UNIT_LINES: Final = 2000
MAX_UNIT_CHARS: Final = 128 * 1024
# systemctl set-property writes into the first two.
SYSTEM_DIRECTORIES: Final = ("/etc/systemd/system.control", "/run/systemd/system.control", *DIRECTORIES)
_FIRST_SIGN: Final = re.compile(r"^[ \t]*+(\[(Unit|Service)\][ \t]*$|ExecStart=)", re.MULTILINE)
# What systemctl cat prints above each file.
_UNIT_HEADING: Final = re.compile(r"\s*+# (/\S{1,1000}\.service)[ \t]*\n")
_DROP_IN_HEADING: Final = re.compile(r"^(?=# /\S+\.conf[ \t]*$)", re.MULTILINE)


class ServiceFiles(NamedTuple):
    """A service as systemd would load it.

    Attributes:
        name: Such as ``chat@a.service``; "" if neither the file's name nor its heading tells.
        directory: Where systemd has found it, as far as that is known.
    """

    unit: Unit
    name: str
    directory: Path
    remarks: list[str]


def is_unit(path: Path, text: str) -> bool:
    """Whether this is a unit or a drop-in, and not a script that writes one."""
    if path.suffix == ".service":
        return True
    if sign := _FIRST_SIGN.search(text):
        before = re.sub(r"(?m)^[ \t]*+[#;].*", "", text[: sign.start()])
        return re.search(r"""<<|['"]|\|\n""", before) is None
    return False


def writes_unit(script: str) -> bool:
    return _FIRST_SIGN.search(script) is not None


def is_drop_in(path: Path, text: str) -> bool:
    return path.suffix == ".conf" and is_unit(path, text) and not _UNIT_HEADING.match(text)


def file_or_template(path: Path) -> Path:
    """The file itself, or ``chat@.service`` for a ``chat@a.service`` that is no file."""
    if "@" not in path.name or os.path.lexists(path):
        return path
    template = path.with_name(_template_of(path.name))
    return template if os.path.lexists(template) else path


def _template_of(name: str) -> str:
    return re.sub(r"@.*\.service$", "@.service", name)


def load_service(path: Path, given: Mapping[Path, str]) -> ServiceFiles:
    """Reads one of the given files with its drop-ins. Raises ``ValueError`` with the place."""
    file = file_or_template(path)
    text = bounded_text(file, given[path])
    directory = Path(os.path.normpath(file.absolute())).parent
    if directory.suffix in {".wants", ".requires"}:
        directory = directory.parent
    is_installed = _is_installed(file, directory)
    searched = [Path(each) for each in SYSTEM_DIRECTORIES] if is_installed else [directory]
    # In a file that systemd reads itself, such a heading is only a comment.
    heading = None if is_installed or is_for_users(directory) else _UNIT_HEADING.match(text)
    assignments = list(_parse_listing(str(file), text)) if heading else parse(str(file), text)
    original = Path(heading[1]) if heading else searched[0] / path.name
    name = _name(path, original, assignments)

    drop_ins = _drop_ins([name, path.name], searched) | _given_drop_ins(name, given)
    if len(drop_ins) > MAX_NAMED_FILES:
        raise ValueError(f"{file}: it has more than {MAX_NAMED_FILES} drop-ins")
    unmasked = [each for _, each in sorted(drop_ins.items()) if os.path.realpath(each) != os.devnull]
    for drop_in in unmasked:
        drop_in_text = given[drop_in] if drop_in in given else read_named(drop_in, file)
        if drop_in_text is None:
            raise ValueError(f"{drop_in}: this drop-in cannot be read as UTF-8 text by the owner of {file}")
        assignments += parse(str(drop_in), bounded_text(drop_in, drop_in_text))
        if len(assignments) > MAX_UNIT_LINES:
            break
    if len(assignments) > MAX_UNIT_LINES:
        raise ValueError(f"{file}: it has more than {MAX_UNIT_LINES:,} directives")

    remarks = [f"{file} is read with its drop-in {drop_in}" for drop_in in unmasked]
    for entry, installed in _drop_ins([name], [Path(each) for each in SYSTEM_DIRECTORIES]).items():
        if entry not in drop_ins and f"# {installed}" not in text:
            remarks.append(
                f"{installed} is not read, since {file} is not the installed unit; give it too if it applies"
            )
    # Sections such as [X-Container] are for other programs.
    for_systemd = tuple(each for each in assignments if not each.section.startswith("X-"))
    unit = Unit(str(file), tuple(map(str, unmasked)), for_systemd)
    return ServiceFiles(unit, name, original.parent, remarks)


def bounded_text(file: Path, text: str) -> str:
    """The text of a unit, a drop-in or an environment file. Raises ``ValueError`` if it is too long for one."""
    if len(text) > MAX_UNIT_CHARS:
        raise ValueError(f"{file}: it has more than {MAX_UNIT_CHARS:,} characters")
    return text


def is_for_users(directory: Path) -> bool:
    """Whether its units are run by ``systemctl --user``."""
    return directory.match("systemd/user") or directory.is_relative_to("/run/user")


def _is_installed(file: Path, directory: Path) -> bool:
    """Whether this host's systemd loads this very file, perhaps through a link."""
    for system_directory in SYSTEM_DIRECTORIES:
        loaded = Path(system_directory, file.name)
        if os.path.lexists(loaded):
            is_same = os.path.realpath(loaded) == os.path.realpath(file)
            if not is_same and str(directory) in SYSTEM_DIRECTORIES:
                raise ValueError(f"{file}: systemd reads {loaded} in its place; import that")
            return is_same
    return str(directory) in SYSTEM_DIRECTORIES


def _parse_listing(file: str, text: str) -> Iterator[Assignment]:
    """Each drop-in in the output of ``systemctl cat`` begins outside any section."""
    first_line = 1
    for part in _DROP_IN_HEADING.split(text):
        yield from parse(file, part, first_line)
        first_line += part.count("\n")


def _name(path: Path, original: Path, assignments: Sequence[Assignment]) -> str:
    # For an instance, systemctl cat names only the template.
    name = path.name if _template_of(path.name) == original.name else original.name
    if name.endswith("@.service"):
        default = Unit(None, (), tuple(assignments)).last("DefaultInstance")
        if default is None:
            raise ValueError(
                f"{path}: this is a template; name each instance, as {name.replace('@', '@INSTANCE')}"
            )
        name = name.replace("@", f"@{default.value}")
    return name if re.fullmatch(r"[\w:.\\@-]{1,247}\.service", name, re.ASCII) else ""


def _drop_in_directories(name: str) -> list[str]:
    """Of ``a-b@c.service``: its own, and those of ``a-b@.service``, ``a-@c.service`` and so on."""
    prefix, at, instance = name.removesuffix(".service").partition("@")
    prefixes = [prefix[: dash.end()] for dash in re.finditer("-", prefix)][::-1]
    stems = [prefix + at + instance, prefix + at, *prefixes]
    stems += [shorter + ending for shorter in prefixes for ending in (at + instance, at)]
    return [f"{stem}.service.d" for stem in dict.fromkeys(stems)]


def _drop_ins(names: Sequence[str], searched: Sequence[Path]) -> dict[str, Path]:
    """By their file names. Of two with one name, the first that is found hides the other."""
    own = [each for name in names if name.endswith(".service") for each in _drop_in_directories(name)]
    directories = [directory / each for directory in searched for each in own]
    directories += [directory / "service.d" for directory in searched]
    drop_ins: dict[str, Path] = {}
    for directory in directories:
        for entry in entries_of(directory):
            if entry.suffix == ".conf":
                drop_ins.setdefault(entry.name, entry)
    return drop_ins


def _given_drop_ins(name: str, given: Mapping[Path, str]) -> dict[str, Path]:
    """A given drop-in belongs to the unit that its directory names, or else to the only unit."""
    drop_ins = [path for path, text in given.items() if is_drop_in(path, text)]
    unit_count = sum(is_unit(path, text) for path, text in given.items()) - len(drop_ins)
    own = {}
    for path in drop_ins:
        directory = path.absolute().parent.name
        is_loose = not directory.endswith(".service.d")
        if directory in _drop_in_directories(name) or (is_loose and unit_count == 1):
            own[path.name] = path
    return own


def entries_of(directory: Path) -> list[Path]:
    """Its entries other than hidden ones, in order; none if it is missing. Raises ``ValueError`` if it is closed."""
    try:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            return sorted(entry for entry in directory.iterdir() if not entry.name.startswith("."))
    except OSError as error:
        raise ValueError(f"{directory}: {error.strerror}") from None
    return []
