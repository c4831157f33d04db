"""Parses systemd's unit files and environment files. Pure.

Errors are ``ValueError``s that begin with ``FILE:LINE``. They quote no value, since any may be a secret.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

BLANKS: Final = " \t\n\r"
TRUE_VALUES: Final = frozenset({"1", "yes", "y", "true", "t", "on"})
VARIABLE_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# Quotes count only at the start of a value. After any other character they are text.
_QUOTED: Final = re.compile(r"""'([^']*+)'[ \t]*+|"((?:[^"\\]++|\\.)*+)"[ \t]*+""", re.DOTALL)
_UNQUOTED: Final = re.compile(r"(?:[ \t]*+(?:[^ \t\n\\]++|\\.?))*+", re.DOTALL)
_ENTRY: Final = re.compile(
    r"[#;][^\n]*+"
    rf"|(?P<name>[^= \t\n][^=\n]*+|(?==))(?:=[ \t]*+(?P<quoted>(?:{_QUOTED.pattern})*)(?P<rest>{_UNQUOTED.pattern}))?",
    re.DOTALL,
)
_NO_COMMENT: Final = re.compile(r"\n[ \t]*[^#; \t\n]")


class Assignment(NamedTuple):
    """One ``key=value`` line of a unit file. The key is empty for a line that has none."""

    file: str
    section: str
    key: str
    value: str
    line: int

    @property
    def where(self) -> str:
        """``FILE:LINE``."""
        return f"{self.file}:{self.line}"


class Unit(NamedTuple):
    """A unit's own file (``None``: there is none), and everything that it and its drop-ins set."""

    file: str | None
    drop_ins: tuple[str, ...]
    assignments: tuple[Assignment, ...]

    def last(self, key: str) -> Assignment | None:
        """Returns the last assignment of a single-valued directive; ``None`` if absent or reset by an empty value."""
        matching = [a for a in self.assignments if a.key == key]
        return matching[-1] if matching and matching[-1].value else None

    def all(self, key: str) -> tuple[Assignment, ...]:
        """Returns the effective assignments of a list-valued directive: those after the last empty one."""
        matching = [a for a in self.assignments if a.key == key]
        empty = max((i for i, a in enumerate(matching) if not a.value), default=-1)
        return tuple(matching[empty + 1 :])


def is_on(assignment: Assignment | None) -> bool:
    """Returns whether a boolean directive is present and true."""
    return assignment is not None and assignment.value.lower() in TRUE_VALUES


def parse(file: str, text: str, first_line: int = 1) -> list[Assignment]:
    """Returns an assignment for each line of a unit file, other than blank lines, comments and section headings.

    Continued lines are joined, and a line without ``=`` gets an empty key. ``file`` only labels the assignments.
    """
    section = ""
    assignments = []
    for number, line in _join_continued_lines(text, first_line):
        key, has_value, value = line.partition("=")
        if heading := re.fullmatch(r"\[([^\]]+)\]", line):
            section = heading[1]
        elif has_value:
            assignments.append(Assignment(file, section, key.strip(BLANKS), value.strip(BLANKS), number))
        elif line:
            assignments.append(Assignment(file, section, "", line, number))
    return assignments


def _join_continued_lines(text: str, first_line: int) -> Iterator[tuple[int, str]]:
    """Yields each logical line after the number of its first line. Comments are skipped, also within one."""
    parts: list[str] = []
    start = first_line
    for number, line in enumerate([*re.split(r"\r\n?|\n", text), ""], first_line):
        if line.lstrip(BLANKS).startswith(("#", ";")):
            continue
        if not parts:
            start = number
        if ends_with_backslash(line):
            parts.append(line[:-1])
        else:
            yield start, " ".join([*parts, line]).strip(BLANKS)
            parts = []


def ends_with_backslash(text: str) -> bool:
    """Returns whether the last character is a backslash that is not itself escaped."""
    return (len(text) - len(text.rstrip("\\"))) % 2 == 1


def parse_environment_file(file: str, text: str) -> Iterator[Assignment]:
    """Yields the variables of an ``EnvironmentFile``. Raises ``ValueError`` where systemd misreads a line."""
    text = re.sub(r"\r\n?", "\n", text)
    line = 1
    counted_to = 0
    for entry in _ENTRY.finditer(text):
        line += text.count("\n", counted_to, entry.start())
        counted_to = entry.start()
        if mistake := _describe_mistake(entry):
            raise ValueError(f"{file}:{line}: {mistake}")
        if entry["name"]:
            value = _QUOTED.sub(_unquote, entry["quoted"]) + re.sub(r"\\\n|\\(.?)", r"\1", entry["rest"])
            yield Assignment(file, "", entry["name"].rstrip(BLANKS), value, line)


def _unquote(quoted: re.Match[str]) -> str:
    """Returns the text between the quotes; within double quotes, escapes and line continuations are resolved."""
    if quoted[2] is None:
        return quoted[1]
    return re.sub(r'\\\n|\\(["\\`$])', r"\1", quoted[2])


def _describe_mistake(entry: re.Match[str]) -> str:
    """Returns why systemd does not read an environment file's entry as it was meant; "" if the entry is fine."""
    if entry["name"] is None:
        if ends_with_backslash(entry[0]) and _NO_COMMENT.match(entry.string, entry.end()):
            return "systemd before 254 takes the next line for a part of this comment; remove the backslash"
        return ""
    name = entry["name"].rstrip(BLANKS)
    rest = entry["rest"]
    if re.match(r"export[ \t]", name):
        return "systemd ignores a line that begins with export; remove that word, or the line"
    if rest is None or not VARIABLE_NAME.fullmatch(name):
        return "systemd ignores this line, which is not NAME=VALUE; correct or remove it"
    if rest.startswith(("'", '"')):
        return f"the quote of {name} is not closed"
    value_begins_with_sign = f"={rest}" in entry[0] and not entry["quoted"]
    if re.search(r"[ \t][#;]", rest) or (rest.startswith(("#", ";")) and not value_begins_with_sign):
        return f"systemd takes the comment for a part of {name}; move it to a line of its own, or quote the value"
    return ""
