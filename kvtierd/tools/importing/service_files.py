"""Puts a systemd service together from its file and drop-ins, or from the output of ``systemctl cat``. Blocking."""

import contextlib
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvtierd.command_lines.unit_file import Assignment, Unit, parse
from kvtierd.doctor.unit_files import UNIT_DIRECTORIES
from kvtierd.tools.importing.found_engine import read_referenced_file

MAX_NAMED_FILES: Final = 32
MAX_UNIT_LINES: Final = 2000
MAX_UNIT_CHARS: Final = 128 * 1024
# systemctl set-property writes into the first two.
SYSTEM_DIRECTORIES: Final = ("/etc/systemd/system.control", "/run/systemd/system.control", *UNIT_DIRECTORIES)
_UNIT_LINE: Final = re.compile(r"^[ \t]*+(\[(Unit|Service)\][ \t]*$|ExecStart=)", re.MULTILINE)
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
    """Returns whether the file is a systemd unit or drop-in, and not a script that writes one."""
    if path.suffix == ".service":
        return True
    if sign := _UNIT_LINE.search(text):
        before = re.sub(r"(?m)^[ \t]*+[#;].*", "", text[: sign.start()])
        return re.search(r"""<<|['"]|\|\n""", before) is None
    return False


def has_unit_text(script: str) -> bool:
    """Returns whether a line of the script is ``[Unit]`` or ``[Service]``, or begins with ``ExecStart=``."""
    return _UNIT_LINE.search(script) is not None


def is_drop_in(path: Path, text: str) -> bool:
    """Returns whether this is a ``.conf`` file with unit text, other than the output of ``systemctl cat``."""
    return path.suffix == ".conf" and is_unit(path, text) and not _UNIT_HEADING.match(text)


def file_or_template(path: Path) -> Path:
    """Returns the path, or the existing template ``chat@.service`` for a ``chat@a.service`` that is no file."""
    if "@" not in path.name or os.path.lexists(path):
        return path
    template = path.with_name(_template_name(path.name))
    return template if os.path.lexists(template) else path


def _template_name(name: str) -> str:
    return re.sub(r"@.*\.service$", "@.service", name)


def load_service(path: Path, given: Mapping[Path, str]) -> ServiceFiles:
    """Reads one of the given files with its drop-ins, both given ones and those found on disk.

    Masked drop-ins and ``X-`` sections are left out. Raises ``ValueError``, with the place, for a unit that is too
    large, overridden or a template without an instance, or for an unreadable drop-in.
    """
    file = file_or_template(path)
    text = check_text_length(file, given[path])
    directory = Path(os.path.normpath(file.absolute())).parent
    if directory.suffix in {".wants", ".requires"}:
        directory = directory.parent
    is_installed = _is_installed(file, directory)
    searched = [Path(each) for each in SYSTEM_DIRECTORIES] if is_installed else [directory]
    # In a file that systemd reads itself, such a heading is only a comment.
    heading = None if is_installed or is_user_unit_directory(directory) else _UNIT_HEADING.match(text)
    assignments = list(_parse_systemctl_cat(str(file), text)) if heading else parse(str(file), text)
    original = Path(heading[1]) if heading else searched[0] / path.name
    name = _service_name(path, original, assignments)

    drop_ins = _find_drop_ins([name, path.name], searched) | _given_drop_ins(name, given)
    if len(drop_ins) > MAX_NAMED_FILES:
        raise ValueError(f"{file}: it has more than {MAX_NAMED_FILES} drop-ins")
    unmasked = [each for _, each in sorted(drop_ins.items()) if os.path.realpath(each) != os.devnull]
    for drop_in in unmasked:
        drop_in_text = given[drop_in] if drop_in in given else read_referenced_file(drop_in, file)
        if drop_in_text is None:
            raise ValueError(f"{drop_in}: this drop-in cannot be read as UTF-8 text by the owner of {file}")
        assignments += parse(str(drop_in), check_text_length(drop_in, drop_in_text))
        if len(assignments) > MAX_UNIT_LINES:
            break
    if len(assignments) > MAX_UNIT_LINES:
        raise ValueError(f"{file}: it has more than {MAX_UNIT_LINES:,} directives")

    remarks = [f"{file} is read with its drop-in {drop_in}" for drop_in in unmasked]
    for entry, installed in _find_drop_ins([name], [Path(each) for each in SYSTEM_DIRECTORIES]).items():
        if entry not in drop_ins and f"# {installed}" not in text:
            remarks.append(
                f"{installed} is not read, since {file} is not the installed unit; give it too if it applies"
            )
    # Sections such as [X-Container] are for other programs.
    for_systemd = tuple(each for each in assignments if not each.section.startswith("X-"))
    unit = Unit(str(file), tuple(map(str, unmasked)), for_systemd)
    return ServiceFiles(unit, name, original.parent, remarks)


def check_text_length(file: Path, text: str) -> str:
    """Returns the text of a unit, drop-in or environment file. Raises ``ValueError`` if it is too long."""
    if len(text) > MAX_UNIT_CHARS:
        raise ValueError(f"{file}: it has more than {MAX_UNIT_CHARS:,} characters")
    return text


def is_user_unit_directory(directory: Path) -> bool:
    """Returns whether the directory's units are run by ``systemctl --user``."""
    return directory.match("systemd/user") or directory.is_relative_to("/run/user")


def _is_installed(file: Path, directory: Path) -> bool:
    """Returns whether this host's systemd loads this very file, perhaps through a link.

    Raises ``ValueError`` if the file is in one of systemd's directories, but another file overrides it.
    """
    for system_directory in SYSTEM_DIRECTORIES:
        loaded = Path(system_directory, file.name)
        if os.path.lexists(loaded):
            is_same = os.path.realpath(loaded) == os.path.realpath(file)
            if not is_same and str(directory) in SYSTEM_DIRECTORIES:
                raise ValueError(f"{file}: systemd reads {loaded} in its place; import that")
            return is_same
    return str(directory) in SYSTEM_DIRECTORIES


def _parse_systemctl_cat(file: str, text: str) -> Iterator[Assignment]:
    """Yields the directives in the output of ``systemctl cat``, where each drop-in begins outside any section."""
    first_line = 1
    for part in _DROP_IN_HEADING.split(text):
        yield from parse(file, part, first_line)
        first_line += part.count("\n")


def _service_name(path: Path, original: Path, assignments: Sequence[Assignment]) -> str:
    """Returns the service's name, such as ``chat@a.service``; "" if the file's name is not a valid one.

    The name is that of ``original``, unless ``path`` names an instance of that template. A template gets its
    ``DefaultInstance``, and raises ``ValueError`` without one.
    """
    # For an instance, systemctl cat names only the template.
    name = path.name if _template_name(path.name) == original.name else original.name
    if name.endswith("@.service"):
        default = Unit(None, (), tuple(assignments)).last("DefaultInstance")
        if default is None:
            raise ValueError(
                f"{path}: this is a template; name each instance, as {name.replace('@', '@INSTANCE')}"
            )
        name = name.replace("@", f"@{default.value}")
    return name if re.fullmatch(r"[\w:.\\@-]{1,247}\.service", name, re.ASCII) else ""


def _drop_in_directories(name: str) -> list[str]:
    """Returns the names of a service's drop-in directories, its own first.

    Those of ``a-b@c.service`` include the ones for ``a-b@.service``, ``a-@c.service`` and so on.
    """
    prefix, at, instance = name.removesuffix(".service").partition("@")
    prefixes = [prefix[: dash.end()] for dash in re.finditer("-", prefix)][::-1]
    stems = [prefix + at + instance, prefix + at, *prefixes]
    stems += [shorter + ending for shorter in prefixes for ending in (at + instance, at)]
    return [f"{stem}.service.d" for stem in dict.fromkeys(stems)]


def _find_drop_ins(names: Sequence[str], searched: Sequence[Path]) -> dict[str, Path]:
    """Returns the drop-ins of these services by file name. Of two with one name, the first found wins."""
    own = [each for name in names if name.endswith(".service") for each in _drop_in_directories(name)]
    directories = [directory / each for directory in searched for each in own]
    directories += [directory / "service.d" for directory in searched]
    drop_ins: dict[str, Path] = {}
    for directory in directories:
        for entry in list_visible_entries(directory):
            if entry.suffix == ".conf":
                drop_ins.setdefault(entry.name, entry)
    return drop_ins


def _given_drop_ins(name: str, given: Mapping[Path, str]) -> dict[str, Path]:
    """Returns the given drop-ins that belong to this service, by file name.

    A drop-in belongs to the unit that its directory names, or else to the only unit.
    """
    drop_ins = [path for path, text in given.items() if is_drop_in(path, text)]
    unit_count = sum(is_unit(path, text) for path, text in given.items()) - len(drop_ins)
    own = {}
    for path in drop_ins:
        directory = path.absolute().parent.name
        is_loose = not directory.endswith(".service.d")
        if directory in _drop_in_directories(name) or (is_loose and unit_count == 1):
            own[path.name] = path
    return own


def list_visible_entries(directory: Path) -> list[Path]:
    """Returns a directory's sorted entries without hidden ones; empty if the directory is missing.

    Raises ``ValueError`` if it cannot be listed.
    """
    try:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            return sorted(entry for entry in directory.iterdir() if not entry.name.startswith("."))
    except OSError as error:
        raise ValueError(f"{directory}: {error.strerror}") from None
    return []
